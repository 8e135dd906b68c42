"""The time-outs of the log and of NATS that depend on one another, or that several modules share.

All others stand where they are used. docs/contributing/times.md is generated from their comments.
"""

from __future__ import annotations

from collections.abc import Iterator


def nanoseconds(seconds: float) -> int:
    """The unit of JetStream."""
    return round(seconds * 1_000_000_000)


def doubling_pauses(first_seconds: float, seconds_max: float) -> Iterator[float]:
    """The pauses of an exponential back-off, without end: each twice the last, up to a limit."""
    pause_seconds = first_seconds
    while True:
        yield pause_seconds
        pause_seconds = min(2 * pause_seconds, seconds_max)


# Links:
CONNECT_SECONDS = 2.0  # for a NATS server to accept a link; then: the next attempt, or an error
REFUSED_PAUSE_SECONDS = 0.1  # for a server that starts or reloads; then: the next attempt
PING_SECONDS = 0.5  # for the time between two pings; then: the server is pinged
HEALTHY_SECONDS = 1.5  # for the reply to a ping; then: the silence of others is ignored
PONG_SECONDS_MAX = 3.0  # for the reply to a ping; then: the link is replaced
# For a server that does not accept a link; doubled from 0.02 s; then: the next attempt.
RECONNECT_PAUSE_SECONDS_MAX = 1.0

# Requests:
API_SECONDS = 5.0  # for a reply of JetStream, or a live link; then: server unreachable
API_RETRY_SECONDS = 0.5  # for the reply to an idempotent request; then: the request is repeated
# For the reply to an append, plus the time to send its bytes at 1 MB/s; then: the outcome is
# unknown, and is read from the tape.
APPEND_SECONDS = 3.0  # less than a cluster needs to elect a leader, so that read adds no time
APPEND_CONFIRM_SECONDS = 60.0  # for the outcome of an append; then: an error: check the server
# For a leader that knows the end of the tape; then: another check; the last one raises an error.
END_CHECK_PAUSE_SECONDS = 0.3
STREAM_SECONDS = 10.0  # for a stream to be created or deleted; then: server unreachable
CALL_SECONDS = 2.0  # for the reply of another process to a call; then: the call returns no reply

# Inboxes:
SEND_SECONDS = 10.0  # for an inbox to store a message; then: an error; it may be sent again
SEND_ATTEMPT_SECONDS = 3.0  # for the reply to one attempt to send a message; then: the next attempt
INBOX_SECONDS_MAX = 7 * 24 * 3600.0  # for a syncer to read a message; then: the message is deleted
# For the same message to arrive again; then: it is stored again, but admitted only once.
INBOX_DUPLICATE_WINDOW_SECONDS = 600.0
# For nothing, as the tape uses no message ids; then: nothing; this is the server's default.
TAPE_DUPLICATE_WINDOW_SECONDS = 120.0

# Followers:
PULL_EXPIRES_SECONDS = 30.0  # for the records of one pull request; then: the request is repeated
HEARTBEAT_SECONDS = 1.0  # for a record; then: the server reports that the consumer exists
# For a record or a heartbeat of a consumer; then: the consumer is created again.
CONSUMER_SILENCE_SECONDS_MAX = 3.5
INACTIVE_SECONDS = 30.0  # for a request on a consumer; then: the server deletes the consumer
