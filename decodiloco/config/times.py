"""The time-outs of a run that depend on one another or on `[run.times]`, or that modules share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from decodiloco.config.run_times import TimesConfig

# The start of any process:
OPEN_WAIT_SECONDS = 900.0  # for the run to be created; then: the command fails
OPEN_POLL_SECONDS = 0.1  # for the run to be created, between looks at the tape; then: another look
HOST_WAIT_SECONDS = 12 * 3600.0  # for an invitation's host to answer; then: the guest fails

# The syncer:
# For the tape to accept a batch of the leader; then: the syncer exits, and a standby takes over.
TAPE_APPEND_SECONDS_MAX = 600.0

# The learner:
# For the versions of a merge to evaluate, or the transfer of a validation loss or of statistics;
# then: a warning; the learner goes on without.
REPORT_SECONDS_MAX = 60.0
# For a message to appear on the tape; then: it is sent again with the same number.
RESEND_SECONDS = 5.0
# For a leaving learner's first message that is in the inbox but not on the tape; then: the learner
# does not wait for the later ones either.
LAST_MESSAGE_SECONDS = 2.0
# For a syncer to admit a message; then: log and heartbeat report that the learner waits for the
# syncer.
SYNCER_WAIT_LOG_SECONDS = 2.0
# For a transfer from or to the store, or the network; then: log and heartbeat report a slow
# transfer, or a wait if it has been silent that long.
TRANSFER_WAIT_LOG_SECONDS = 10.0
# For a leaving learner's last messages to be sent; then: it exits without them; LearnerLost is
# recorded later.
LEAVE_SECONDS_MAX = 12.0
# For LearnerLeft to appear on the tape after the inbox has it; then: the learner exits anyway.
LEAVE_RECORDED_SECONDS_MAX = 4.0
# For a learner that got SIGTERM; then: it exits, whatever is still running.
STOP_NOTICE_SECONDS = 25.0  # of the 30 that the shortest spot notice gives
# For connections that do not close, part of STOP_NOTICE_SECONDS; then: the rest is for leaving the
# run.
STOP_NOTICE_MARGIN_SECONDS = 9.0
# For a script's next step after a stop signal, or twice its last step; then: it is interrupted
# where it is.
STOP_STEP_SECONDS = 10.0
# For the same stop to arrive again, as from a scheduler and from a launcher; then: a further signal
# counts as a second request.
REPEATED_SIGNAL_SECONDS = 1.0
HANG_SECONDS = 600.0  # the default of `here.hang_seconds`
CONNECTIONS_CLOSE_SECONDS = 3.0  # for a learner's connections to close; then: they are dropped
NETWORK_STOP_SECONDS = 5.0  # for the network thread to stop; then: the process exits without it
TRAINER_LOG_SECONDS = 15.0  # for the next log line with step and loss; then: a line in the log
# For a step of the built-in trainer, or twice its longest one; then: a warning names the device.
TRAINER_STEP_LOG_SECONDS = 300.0

# The ranks of one learner:
# For a collective of the built-in trainer on GPUs; then: NCCL ends the rank.
GPU_COLLECTIVE_SECONDS_MAX = 600.0
DEVICE_CHECK_SECONDS_MAX = 300.0  # for one check of `doctor --device`; then: the check fails
RANK_POLL_SECONDS = 0.05  # for the other ranks in `join`, between looks; then: another look
RANK_WATCH_SECONDS = 0.5  # for another rank; then: the wait is compared with its limit
RANK_LOAD_SECONDS_MAX = 21600.0  # for rank 0 to open or join the run; then: the other ranks fail

# The store:
# For an S3 server that fails or throttles, over all attempts, from the last progress of the first;
# then: the store counts as unreachable.
S3_TOTAL_SECONDS_MAX = 20.0
S3_CONNECT_SECONDS_MAX = 5.0  # for an S3 server to accept a connection; then: the next attempt
# For the next bytes of an S3 request or response to arrive; then: the next attempt.
S3_SILENCE_SECONDS_MAX = 15.0
# For the next part of an unfinished upload; then: the leader or the gateway aborts it.
UPLOAD_IDLE_SECONDS_MAX = 900.0

# Processes that follow the tape:
# For more events for a segment; then: the archive stores a shorter segment.
ARCHIVE_AGE_SECONDS = 10.0
# For the last segment to be stored after a stop signal; then: the archive fails: some events are
# not archived.
ARCHIVE_STOP_SECONDS_MAX = 20.0
# For a sign of the store or a disk for `status`; see --wait; then: it reports what NATS knows.
STATUS_STORE_SECONDS = 1.4
# For a sign of the store for `status --watch` and the dashboard; then: the report stays incomplete.
STATUS_SLOW_STORE_SECONDS = 5.0
# For a store that has answered `status` to be compared with the tape; then: it reports that the
# store hangs.
STATUS_CHECK_SECONDS = 10.0
DIAGNOSIS_SECONDS = 2.0  # for the next diagnosis by the leader; then: new problems are logged
# For another refusal or replaced incarnation; then: the problem is no longer reported.
PROBLEM_RECENT_SECONDS = 300.0
# For a round to be merged, or ten times its pace if that is longer; then: a problem is reported.
ROUND_STALLED_SECONDS = 30.0
# For more steps for the throughput of a learner; then: older steps no longer count.
RATE_WINDOW_SECONDS = 10.0
# For a disk or NATS monitoring port to answer the exporter; then: its size is left out.
DISK_PROBE_SECONDS = 3.0

# `demo` and `up`, on one machine:
SUPERVISOR_POLL_SECONDS = 0.25  # for a change of the supervised processes; then: another look
TAPE_IDLE_SECONDS_MAX = 180.0  # for any event on the tape of an open run; then: the command fails
# For the next LearnerLeft after RunClosed; then: the command fails.
LEARNERS_LEAVE_SECONDS_MAX = 90.0
# For the end of a line of a script, such as a progress bar; then: its newest state is shown.
SCRIPT_BAR_SECONDS = 10.0
INTERRUPT_SECONDS = 15.0  # for a script to leave after Ctrl-C; then: it gets SIGTERM
SIGTERM_SECONDS = 30.0  # for a process to exit after SIGTERM; then: it gets SIGKILL
SIGKILL_SECONDS = 5.0  # for a process to exit after SIGKILL; then: it is abandoned
GATEWAY_NAME_SECONDS = 5.0  # for a gateway to name its run; then: the invitation's run is used
GATEWAY_PROOF_SECONDS = 10.0  # for a new connection to prove an invitation; then: it is closed
TOKENS_POLL_SECONDS = 1.0  # for the run's host to store a block of text; then: another look
# For the store, in `config` or for a finished run's summary; then: its manifest is not read.
CONFIG_STORE_SECONDS_MAX = 3.0
FADED_SECONDS = 2.0  # for a heartbeat, on the demo's screen; then: it shows `silent`


def own_heartbeat_seconds_max(times: TimesConfig) -> float:
    """Maximum age of a process's own last heartbeat for the silence of others to count."""
    return min(3 * times.heartbeat_seconds, 0.75 * times.takeover_seconds)


def silent_seconds(times: TimesConfig) -> float:
    """Time without a heartbeat after which `status` reports a process as silent."""
    return max(3.0, 6 * times.heartbeat_seconds)


def faded_seconds(times: TimesConfig) -> float:
    """Time without a heartbeat after which the demo's screen shows a learner as silent."""
    return max(FADED_SECONDS, 4 * times.heartbeat_seconds)


def listen_seconds(times: TimesConfig) -> float:
    """How long `status` collects heartbeats before it prints."""
    return max(1.0, 2 * times.heartbeat_seconds)


def close_seconds(times: TimesConfig) -> float:
    """How long `close` waits for a syncer to admit its message; long enough for a takeover."""
    return max(30.0, 3 * times.takeover_seconds)


@dataclass(frozen=True, slots=True)
class DerivedTimeout:
    """A time-out computed from `[run.times]`, with its formula for the docs."""

    seconds: Callable[[TimesConfig], float]
    formula: str


DERIVED_TIMEOUTS = (
    DerivedTimeout(own_heartbeat_seconds_max, "min(3 heartbeat, 0.75 takeover)"),
    DerivedTimeout(silent_seconds, "max(3, 6 heartbeat)"),
    DerivedTimeout(faded_seconds, "max(FADED_SECONDS, 4 heartbeat)"),
    DerivedTimeout(listen_seconds, "max(1, 2 heartbeat)"),
    DerivedTimeout(close_seconds, "max(30, 3 takeover)"),
)
