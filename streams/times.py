"""All time-outs of the log and of NATS, each with what it waits for and what happens next.

Time-outs of a run are in `decodiloco.config.times`. docs/reference/times.md is generated from all.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping


class Timeout(float):
    """A number of seconds, with what it waits for and what happens when it is over."""

    __slots__ = ("then", "waits_for")

    waits_for: str
    then: str

    def __new__(cls, seconds: float, waits_for: str, then: str) -> Timeout:
        """`waits_for` and `then` are parts of a sentence: no capital letter, no full stop."""
        timeout = super().__new__(cls, seconds)
        timeout.waits_for = waits_for
        timeout.then = then
        return timeout

    @property
    def nanoseconds(self) -> int:
        """The unit of JetStream."""
        return round(self * 1_000_000_000)


def doubling_pauses(first_seconds: float, seconds_max: float) -> Iterator[float]:
    """The pauses of an exponential back-off, without end: each twice the last, up to a limit."""
    pause_seconds = float(first_seconds)
    while True:
        yield pause_seconds
        pause_seconds = min(2 * pause_seconds, float(seconds_max))


def timeouts_in(names: Mapping[str, object]) -> dict[str, Timeout]:
    """The time-outs among a module's names, in the order of their definition."""
    return {name: value for name, value in names.items() if isinstance(value, Timeout)}


# Links:
CONNECT_SECONDS = Timeout(2.0, "a NATS server to accept a link", "the next attempt, or an error")
WEBSOCKET_CONNECT_SECONDS = Timeout(
    8.0, "a link over a WebSocket, which takes seven round trips", "the next attempt, or an error"
)
FIRST_CONNECT_SECONDS = Timeout(2.0, "the first link, with retries", "server unreachable: exit 3")
REFUSED_PAUSE_SECONDS = Timeout(0.1, "a server that starts or reloads", "the next attempt")
CLOSE_SECONDS = Timeout(1.0, "a link to close", "its socket is dropped")
PING_SECONDS = Timeout(0.5, "the time between two pings", "the server is pinged")
HEALTHY_SECONDS = Timeout(1.5, "the reply to a ping", "the silence of others is ignored")
PONG_SECONDS_MAX = Timeout(3.0, "the reply to a ping", "the link is replaced")
RECONNECT_PAUSE_SECONDS_MAX = Timeout(
    1.0, "a server that does not accept a link; doubled from 0.02 s", "the next attempt"
)

# Requests:
API_SECONDS = Timeout(5.0, "a reply of JetStream, or a live link", "server unreachable")
API_RETRY_SECONDS = Timeout(0.5, "the reply to an idempotent request", "the request is repeated")
APPEND_SECONDS = Timeout(
    3.0,  # less than a cluster needs to elect a leader, so reading the outcome costs no extra time
    "the reply to an append, plus the time to send its bytes at 1 MB/s",
    "the outcome is unknown, and is read from the tape",
)
LINK_SECONDS = Timeout(5.0, "a live link to append on", "the outcome is unknown: nothing was sent")
APPEND_CONFIRM_SECONDS = Timeout(60.0, "the outcome of an append", "trouble: check the server")
END_CHECK_PAUSE_SECONDS = Timeout(
    0.3, "a leader that knows the end of the tape", "another check; the last one raises an error"
)
STREAM_SECONDS = Timeout(10.0, "a stream to be created or deleted", "server unreachable")
STREAM_RETRY_SECONDS = Timeout(2.0, "the reply to a stream's creation", "the request is repeated")
ELECTION_SECONDS = Timeout(30.0, "a cluster that started to elect a leader", "server unreachable")
PEERS_SECONDS = Timeout(10.0, "enough servers for a new stream", "trouble: too few servers")
CALL_SECONDS = Timeout(2.0, "the reply of another process to a call", "the call returns no reply")

# Inboxes:
SEND_SECONDS = Timeout(10.0, "an inbox to store a message", "trouble; it may be sent again")
SEND_ATTEMPT_SECONDS = Timeout(
    3.0, "the reply to one attempt to send a message", "the next attempt"
)
INBOX_SECONDS_MAX = Timeout(7 * 24 * 3600.0, "a syncer to read a message", "the message is deleted")
INBOX_DUPLICATE_WINDOW_SECONDS = Timeout(
    600.0, "the same message to arrive again", "it is stored again, but admitted only once"
)
TAPE_DUPLICATE_WINDOW_SECONDS = Timeout(
    120.0, "nothing, as the tape uses no message ids", "nothing; this is the server's default"
)

# Followers:
PULL_EXPIRES_SECONDS = Timeout(30.0, "the records of one pull request", "the request is repeated")
HEARTBEAT_SECONDS = Timeout(1.0, "a record", "the server reports that the consumer exists")
CONSUMER_SILENCE_SECONDS_MAX = Timeout(
    3.5, "a record or a heartbeat of a consumer", "the consumer is created again"
)
INACTIVE_SECONDS = Timeout(30.0, "a request on a consumer", "the server deletes the consumer")
PULL_PAUSE_SECONDS_MAX = Timeout(
    1.0, "a server that fails to create a consumer; doubled from 0.02 s", "the next attempt"
)
RESET_SECONDS = Timeout(1.0, "a durable consumer to be reset", "a check whether it exists")
FOLLOW_SECONDS = Timeout(5.0, "the records of a learner's request", "the request is repeated")
READ_SECONDS = Timeout(2.0, "each record that a durable consumer has", "the read is repeated")
SHARED_CONSUMER_PAUSE_SECONDS_MAX = Timeout(
    0.3, "another incarnation on the same consumer; random from 0 s", "the next request"
)
POLL_SECONDS = Timeout(0.2, "a record on a polled tape", "the next poll")

# Local nats-server:
START_SECONDS_MAX = Timeout(
    15.0, "a local nats-server to start", "trouble, with the end of its log"
)
STOP_SECONDS_MAX = Timeout(10.0, "a local nats-server to stop", "it is killed")
PROBE_SECONDS = Timeout(1.0, "a local nats-server to answer a probe", "it is probed again")
