"""Constraints between fixed and derived time-outs, which tests/tidy checks and the docs list.

Constraints between the settings themselves are in `decodiloco.config.run_times`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from decodiloco.config import times as run_waits
from decodiloco.config.run_times import SETTING_ORDER, TimesConfig
from decodiloco.config.times import close_seconds, own_heartbeat_seconds_max
from streams import times as stream_waits


@dataclass(frozen=True, slots=True)
class ConstraintSide:
    """One side of a constraint: its name in messages, and its value in seconds."""

    name: str
    seconds: Callable[[TimesConfig], float]


@dataclass(frozen=True, slots=True)
class TimeConstraint:
    """`shorter` must not exceed `longer`."""

    shorter: ConstraintSide
    longer: ConstraintSide
    why: str

    def violation(self, times: TimesConfig) -> str | None:
        """The violated rule with both values, or None."""
        shorter, longer = self.shorter.seconds(times), self.longer.seconds(times)
        if shorter <= longer:
            return None
        return (
            f"{self.longer.name} must be at least {self.shorter.name}: {longer:g} s is less than "
            f"{shorter:g} s; {self.why}"
        )


def setting(name: str, factor: int = 1) -> ConstraintSide:
    """A setting of `[run.times]`, times `factor`."""
    label = name if factor == 1 else f"{factor} x {name}"
    return ConstraintSide(label, lambda times: factor * float(getattr(times, name)))


SETTING_CONSTRAINTS = tuple(
    TimeConstraint(setting(shorter, factor), setting(longer), why)
    for factor, shorter, longer, why in SETTING_ORDER
)


TIMEOUTS = vars(stream_waits) | vars(run_waits)


def _fixed(*names: str, factor: int = 1) -> ConstraintSide:
    """The sum of fixed time-outs, times `factor`."""
    label = " + ".join(names) if factor == 1 else f"{factor} x {names[0]}"
    return ConstraintSide(label, lambda _: factor * sum(TIMEOUTS[name] for name in names))


def _constraint(
    shorter: str | ConstraintSide, longer: str | ConstraintSide, why: str
) -> TimeConstraint:
    """A constraint whose sides are names of fixed time-outs, or computed."""
    return TimeConstraint(
        _fixed(shorter) if isinstance(shorter, str) else shorter,
        _fixed(longer) if isinstance(longer, str) else longer,
        why,
    )


_OWN_HEARTBEAT = ConstraintSide("own_heartbeat_seconds_max", own_heartbeat_seconds_max)

FIXED_CONSTRAINTS = (
    _constraint(
        _fixed("PING_SECONDS", factor=2), "HEALTHY_SECONDS", "a healthy link has time for two pings"
    ),
    _constraint(
        "HEALTHY_SECONDS", "PONG_SECONDS_MAX", "a link is reported unhealthy before it is closed"
    ),
    _constraint(
        _fixed("HEARTBEAT_SECONDS", factor=3),
        "CONSUMER_SILENCE_SECONDS_MAX",
        "a consumer may miss two heartbeats of the server",
    ),
    _constraint(
        "PULL_EXPIRES_SECONDS",
        "INACTIVE_SECONDS",
        "the server keeps a consumer while a request on it may be open",
    ),
    _constraint("API_RETRY_SECONDS", "API_SECONDS", "a read is retried before it fails"),
    _constraint(
        "SEND_ATTEMPT_SECONDS", "SEND_SECONDS", "sending a message allows more than one attempt"
    ),
    _constraint(
        "SEND_SECONDS",
        "INBOX_DUPLICATE_WINDOW_SECONDS",
        "the server recognises duplicates from all attempts",
    ),
    _constraint(
        "APPEND_SECONDS",
        "APPEND_CONFIRM_SECONDS",
        "the outcome of an unconfirmed append is looked up",
    ),
    _constraint(
        "APPEND_CONFIRM_SECONDS",
        "TAPE_APPEND_SECONDS_MAX",
        "the leader retries an append longer than anyone else",
    ),
    _constraint(
        "SYNCER_WAIT_LOG_SECONDS",
        "RESEND_SECONDS",
        "a wait is logged before the message is sent again",
    ),
    _constraint(
        "LAST_MESSAGE_SECONDS",
        "LEAVE_SECONDS_MAX",
        "a leaving learner has time for its last message",
    ),
    _constraint(
        _fixed("LEAVE_SECONDS_MAX", "STOP_NOTICE_MARGIN_SECONDS"),
        "STOP_NOTICE_SECONDS",
        "a learner that gets SIGTERM has time to leave",
    ),
    _constraint(
        _fixed("CONNECTIONS_CLOSE_SECONDS", "NETWORK_STOP_SECONDS"),
        "STOP_NOTICE_MARGIN_SECONDS",
        "connections and their thread are closed before the process exits",
    ),
    _constraint(
        _fixed("STOP_STEP_SECONDS", "LEAVE_SECONDS_MAX"),
        "SIGTERM_SECONDS",
        "a script that is interrupted in a validation leaves before it is killed",
    ),
    _constraint(
        _fixed("INTERRUPT_SECONDS", "LEAVE_SECONDS_MAX"),
        "SIGTERM_SECONDS",
        "a script that ignores Ctrl-C leaves before it is killed",
    ),
    _constraint(
        "STOP_NOTICE_SECONDS",
        "SIGTERM_SECONDS",
        "a learner that gets SIGTERM exits before it is killed",
    ),
    _constraint(
        "LEAVE_RECORDED_SECONDS_MAX",
        "LEAVE_SECONDS_MAX",
        "a leaving learner has time to see LearnerLeft on the tape",
    ),
    _constraint(
        "ARCHIVE_STOP_SECONDS_MAX",
        "SIGTERM_SECONDS",
        "a stopping archive stores its last segment before it is killed",
    ),
    _constraint(
        "S3_CONNECT_SECONDS_MAX",
        "S3_SILENCE_SECONDS_MAX",
        "connecting takes less time than answering",
    ),
    _constraint(
        "S3_SILENCE_SECONDS_MAX", "S3_TOTAL_SECONDS_MAX", "an attempt without an answer is retried"
    ),
    _constraint(
        "TRANSFER_WAIT_LOG_SECONDS",
        "S3_SILENCE_SECONDS_MAX",
        "a silent request is reported before its next attempt moves bytes",
    ),
    _constraint(
        "TRAINER_STEP_LOG_SECONDS", "GPU_COLLECTIVE_SECONDS_MAX", "a hung GPU is reported first"
    ),
    _constraint(
        "LEARNERS_LEAVE_SECONDS_MAX",
        "TAPE_IDLE_SECONDS_MAX",
        "a closed run times out sooner than one that trains",
    ),
    _constraint(
        _OWN_HEARTBEAT,
        setting("takeover_seconds"),
        "a standby that does not hear itself does not take over",
    ),
    _constraint(
        setting("heartbeat_seconds"), _OWN_HEARTBEAT, "own heartbeats return in time to count"
    ),
    _constraint(
        setting("takeover_seconds"),
        ConstraintSide("close_seconds", close_seconds),
        "a run can be closed during a takeover",
    ),
)
"""Between fixed and derived time-outs: these hold for every valid config."""
