"""All fixed time-outs of a run, and those derived from `[run.times]`.

Time-outs of the tape and of NATS are in `streams.times`. docs/reference/times.md is generated from
all of them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from streams.times import Timeout

if TYPE_CHECKING:
    from decodiloco.config.run_times import TimesConfig

# The start of any process:
OPEN_WAIT_SECONDS = Timeout(900.0, "the run to be opened", "the command fails")
OPEN_POLL_SECONDS = Timeout(0.1, "the run to be opened, between looks at the tape", "another look")
OPEN_LOG_SECONDS = Timeout(30.0, "the run to be opened", "a line in the log, a look at the store")
HOST_WAIT_SECONDS = Timeout(12 * 3600.0, "an invitation's host to answer", "the guest fails")
HOST_POLL_SECONDS = Timeout(1.0, "that host, between requests", "another request")
HOST_LOG_SECONDS = Timeout(300.0, "that host", "another line in the log")
TAPE_RECHECK_SECONDS = Timeout(0.2, "a tape that is behind the store", "it is read again")

# The syncer:
TAPE_APPEND_SECONDS_MAX = Timeout(
    600.0, "the tape to accept a batch of the leader", "the syncer exits, and a standby takes over"
)
STORE_RETRY_SECONDS_MAX = Timeout(
    10.0, "a store that does not answer; doubled from 0.2 s", "the command is retried"
)
INVALID_MESSAGES_SECONDS = Timeout(
    10.0, "further invalid messages on one inbox subject", "one event records their count"
)
MERGE_FETCH_PAUSE_SECONDS = Timeout(0.05, "a delta's missing blob, first pause", "another read")
MERGE_FETCH_PAUSE_SECONDS_MAX = Timeout(
    1.0, "a delta's missing blob, longest pause; run.times.fetch_seconds_max in all", "another read"
)
MERGER_POLL_SECONDS = Timeout(0.02, "a merger's result, first pause", "the merger is asked again")
MERGER_POLL_SECONDS_MAX = Timeout(
    0.5,
    "a merger's result, longest pause",
    "the merger is asked again, for up to run.times.takeover_seconds",
)

# The learner:
HOLD_SECONDS = Timeout(
    10.0,
    "a merge, while a learner holds back; doubled each time that none comes",
    "it trains one step",
)
HOLD_POLL_SECONDS = Timeout(0.5, "the same, between looks at signals and ranks", "another look")
REPORT_SECONDS_MAX = Timeout(
    60.0,
    "the versions of a merge to evaluate, or the transfer of a held-out loss or of statistics",
    "a warning; the learner goes on without",
)
RESEND_SECONDS = Timeout(
    5.0, "a message to appear on the tape", "it is sent again with the same number"
)
LAST_MESSAGE_SECONDS = Timeout(
    2.0,
    "a leaving learner's first message that is in the inbox but not on the tape",
    "the learner does not wait for the later ones either",
)
SYNCER_WAIT_LOG_SECONDS = Timeout(
    2.0,
    "a syncer to admit a message",
    "log and heartbeat report that the learner waits for the syncer",
)
TRANSFER_WAIT_LOG_SECONDS = Timeout(
    10.0,
    "a transfer from or to the store, or the network",
    "log and heartbeat report a slow transfer, or a wait if it has been silent that long",
)
RETRY_SECONDS_MIN = Timeout(0.25, "a store or inbox that failed, first pause", "another attempt")
RETRY_SECONDS_MAX = Timeout(8.0, "a store or inbox that failed, longest pause", "another attempt")
JOIN_FETCH_SECONDS_MAX = Timeout(
    60.0,
    "any download of a joining learner to make progress, once one has failed",
    "the learner fails to join",
)
DISK_SILENCE_SECONDS_MAX = Timeout(
    30.0,
    "a read or write of a learner's disk to make progress",
    "the disk counts as unwritable until it answers",
)
LEAVE_SECONDS_MAX = Timeout(
    12.0,
    "a leaving learner's last messages to be sent",
    "it exits without them; LearnerLost is recorded later",
)
LATENCY_PROBE_SECONDS_MAX = Timeout(
    2.0,
    "a learner's probe of the store's latency, on top of the time of six requests",
    "its transfers go on, with the latency that it knew",
)
UPLOAD_OVERHEAD_SECONDS = Timeout(
    0.4,
    "encoding and round trips in the upload of a delta",
    "the rest counts as the line's time, by which a leaving learner judges if a checkpoint fits",
)
LEAVE_RECORDED_SECONDS_MAX = Timeout(
    4.0, "LearnerLeft to appear on the tape after the inbox has it", "the learner exits anyway"
)
STOP_NOTICE_SECONDS = Timeout(
    25.0,  # of the 30 that the shortest spot notice gives
    "a learner that got SIGTERM",
    "it exits, whatever is still running",
)
STOP_NOTICE_MARGIN_SECONDS = Timeout(
    9.0,
    "connections that do not close, part of STOP_NOTICE_SECONDS",
    "the rest is for leaving the run",
)
CONNECTIONS_CLOSE_SECONDS = Timeout(3.0, "a learner's connections to close", "they are dropped")
NETWORK_CALL_MARGIN_SECONDS = Timeout(
    1.0, "the network thread, beyond the time-out of the call itself", "the caller continues"
)
NETWORK_STOP_SECONDS = Timeout(5.0, "the network thread to stop", "the process exits without it")
TRAINER_LOG_SECONDS = Timeout(15.0, "the next log line with step and loss", "a line in the log")
TRAINER_STEP_LOG_SECONDS = Timeout(
    300.0, "a step of the built-in trainer, or twice its longest one", "a warning names the device"
)

# The ranks of one learner:
RANKS_MEET_SECONDS_MAX = Timeout(
    1800.0, "the other ranks of a learner to build their model and call `join`", "`join` fails"
)
RANKS_JOIN_SECONDS_MAX = Timeout(
    45.0,
    "a second rank with the id of an unwrapped model; ranks that have met to connect",
    "the process joins alone; `join` fails",
)
GPU_COLLECTIVE_SECONDS_MAX = Timeout(
    600.0, "a collective of the built-in trainer on GPUs", "NCCL ends the rank"
)
SIZING_CPU_SECONDS = Timeout(3.0, "further timings of a fragment in `doctor`", "their median")
DEVICE_CHECK_SECONDS_MAX = Timeout(300.0, "one check of `doctor --device`", "the check fails")
DEVICE_STEP_SECONDS = Timeout(0.03, "merges to keep up in `doctor --device`", "the next step")
DEVICE_KILL_PAUSE_SECONDS = Timeout(1.0, "a checkpoint in `doctor --device`", "the kill")
RANK_POLL_SECONDS = Timeout(0.05, "the other ranks in `join`, between looks", "another look")
RANK_CLOSE_SECONDS = Timeout(0.001, "a message that no rank sends", "gloo closes its connections")
RANK_WAIT_LOG_SECONDS = Timeout(30.0, "another rank", "the log names that rank")
RANK_WATCH_SECONDS = Timeout(0.5, "another rank", "the wait is compared with its limit")
RANK_LOAD_SECONDS_MAX = Timeout(21600.0, "rank 0 to open or join the run", "the other ranks fail")

# The store:
S3_TOTAL_SECONDS_MAX = Timeout(
    20.0,
    "an S3 server that fails or throttles, over all attempts, from the last progress of the first",
    "the store counts as unreachable",
)
S3_CONNECT_SECONDS_MAX = Timeout(5.0, "an S3 server to accept a connection", "the next attempt")
S3_SILENCE_SECONDS_MAX = Timeout(
    15.0, "the next bytes of an S3 request or response to arrive", "the next attempt"
)
S3_PROGRESS_SECONDS = Timeout(0.25, "an S3 request, between looks at its bytes", "another look")
S3_BUFFERED_SECONDS_MAX = Timeout(
    120.0,
    "a proxy to pass on an upload, at 2 KiB a second, while the S3 server answers probes",
    "the request counts as silent",
)
S3_PAUSE_SECONDS_MIN = Timeout(0.05, "an S3 server that failed, first pause", "the next attempt")
S3_PAUSE_SECONDS_MAX = Timeout(2.0, "an S3 server that failed, longest pause", "the next attempt")
S3_CREDENTIALS_SECONDS = Timeout(
    2.0, "new credentials while access is denied", "they are read again"
)
S3_CLOCK_SKEW_SECONDS = Timeout(
    300.0, "nothing: the offset from the store's clock", "a denial is blamed on the clocks"
)
UPLOAD_IDLE_SECONDS_MAX = Timeout(
    900.0, "the next part of an unfinished upload", "the leader or the gateway aborts it"
)
STAGED_IDLE_SECONDS_MAX = Timeout(
    60.0, "a merge to write its file in the store", "the fragment's next merge deletes the file"
)
UPLOADS_ABORT_SECONDS_MAX = Timeout(
    5.0, "unfinished uploads to be aborted", "the process continues without waiting"
)

# Processes that follow the tape:
EVALUATOR_RETRY_SECONDS = Timeout(
    1.0, "a store that failed during an evaluation", "another attempt"
)
EVALUATION_RECORDED_SECONDS_MAX = Timeout(
    60.0, "the last evaluation to be admitted", "the evaluator fails: no syncer is running"
)
ARCHIVE_AGE_SECONDS = Timeout(
    10.0, "more events for a segment", "the archive stores a shorter segment"
)
START_DENIED_SECONDS_MAX = Timeout(30.0, "a store that denies access at the start", "exit code 3")
START_DENIED_RETRY_SECONDS = Timeout(1.0, "that store, between requests", "another request")
ARCHIVE_DENIED_SECONDS_MAX = Timeout(600.0, "a store that denies access", "the archive fails")
ARCHIVE_POLL_SECONDS = Timeout(1.0, "new events to archive", "another look")
ARCHIVE_COMPLETE_SECONDS = Timeout(
    5.0, "LearnerLeft events after RunClosed", "the archive is complete"
)
ARCHIVE_STOP_SECONDS_MAX = Timeout(
    20.0,
    "the last segment to be stored after a stop signal",
    "the archive fails: some events are not archived",
)
TRACK_POLL_SECONDS = Timeout(1.0, "more events for a tracker", "`track` reads the tape again")
TRACK_LOG_SECONDS = Timeout(10.0, "the next progress line of `track`", "it is logged")
TRACK_EVALUATION_SECONDS = Timeout(600.0, "the evaluation of a closed run", "`track` exits")
TRACKER_FINISH_SECONDS = Timeout(300.0, "W&B to upload its last rows", "`track` exits with 3")
METRICS_REFRESH_SECONDS = Timeout(1.0, "the next update of the metrics", "a new page")
METRICS_SIZES_REFRESH_SECONDS = Timeout(5.0, "the next query of stream sizes", "a new page")
STATUS_REFRESH_SECONDS = Timeout(1.0, "the next update of `status --watch`", "a new screen")
STATUS_STORE_SECONDS = Timeout(
    1.4, "a sign of the store or a disk for `status`; see --wait", "it reports what NATS knows"
)
STATUS_SLOW_STORE_SECONDS = Timeout(
    5.0, "a sign of the store for `status --watch` and the page", "the report stays incomplete"
)
STATUS_CHECK_SECONDS = Timeout(
    10.0,
    "a store that has answered `status` to be compared with the tape",
    "it reports that the store hangs",
)
LINE_PROBE_SECONDS_MAX = Timeout(
    8.0, "more transfers of `doctor` in one direction", "it takes the rate from those so far"
)
DOCTOR_READ_SECONDS_MAX = Timeout(
    3.0, "the events from which `doctor` takes the step time", "it uses those that it has read"
)
DIAGNOSIS_SECONDS = Timeout(2.0, "the next diagnosis by the leader", "new problems are logged")
MERGED_SHARES_SECONDS = Timeout(
    30.0, "the leader's next look at all token accounts", "a low merged share is logged"
)
PROBLEM_RECENT_SECONDS = Timeout(
    300.0, "another refusal or replaced incarnation", "the problem is no longer reported"
)
ROUND_STALLED_SECONDS = Timeout(
    30.0, "a round to be merged, or ten times its pace if that is longer", "a problem is reported"
)
RATE_WINDOW_SECONDS = Timeout(
    10.0, "more steps for the token rate of a learner", "older steps no longer count"
)
TRAFFIC_WINDOW_SECONDS = Timeout(
    300.0, "more reports for the traffic rate of a learner", "the window before no longer counts"
)
GROWTH_WINDOW_SECONDS = Timeout(
    3600.0, "more events for the growth of store and log", "older events no longer count"
)
DISK_PROBE_SECONDS = Timeout(
    3.0, "a disk or NATS monitoring port to answer the exporter", "its size is left out"
)

# `demo` and `up`, on one machine:
SUPERVISOR_POLL_SECONDS = Timeout(0.25, "a change of the supervised processes", "another look")
DOZE_AFTER_SECONDS = Timeout(0.01, "more work for the launcher", "it sleeps until its next look")
FIRST_STEP_POLL_SECONDS = Timeout(
    0.05, "the first step of a script that has joined", "another look"
)
HEAD_START_SECONDS = Timeout(0.5, "the syncer to load", "further learners begin their imports")
LAST_LINES_SECONDS_MAX = Timeout(300.0, "another script of this machine to end", "a warning")
SAVE_SECONDS_MAX = Timeout(10.0, "another script of this machine to save", "both go on")
TURN_POLL_SECONDS = Timeout(0.01, "a turn at the script's files", "another look")
RANKS_START_POLL_SECONDS = Timeout(1.0, "new processes of a script that starts", "another look")
RANKS_POLL_SECONDS = Timeout(30.0, "new processes of a script that trains", "another look")
LOG_POLL_SECONDS = Timeout(2.0, "a log to grow, or to name missing text", "another look")
TAPE_IDLE_SECONDS_MAX = Timeout(180.0, "any event on the tape of an open run", "the command fails")
SLOW_TAPE_IDLE_SECONDS_MAX = Timeout(
    1800.0, "any event of a run with model.from or training.compile", "the command fails"
)
LEARNERS_LEAVE_SECONDS_MAX = Timeout(
    90.0, "the next LearnerLeft after RunClosed", "the command fails"
)
LEARNERS_JOIN_SECONDS_MAX = Timeout(
    60.0, "all learners to join before the first round", "the run starts without the others"
)
LEARNER_EXIT_SECONDS_MAX = Timeout(10.0, "a learner that has left to exit", "it gets SIGTERM")
RESTART_PAUSE_SECONDS = Timeout(1.0, "a process that failed, first pause", "it is restarted")
RESTART_PAUSE_SECONDS_MAX = Timeout(15.0, "a process that failed, longest pause", "it is restarted")
REJOINS_RESET_SECONDS = Timeout(3600.0, "a guest that keeps training", "its rejoin count is reset")
RESTARTS_RESET_SECONDS = Timeout(
    60.0, "a restarted process that keeps running", "its restart count is reset"
)
SCRIPT_BAR_SECONDS = Timeout(
    10.0, "the end of a line of a script, such as a progress bar", "its newest state is shown"
)
SIGTERM_SECONDS = Timeout(30.0, "a process to exit after SIGTERM", "it gets SIGKILL")
PAGE_EXIT_SECONDS = Timeout(6.0, "the page to exit after SIGTERM", "it gets SIGKILL")
SIGKILL_SECONDS = Timeout(5.0, "a process to exit after SIGKILL", "it is abandoned")
LAST_EVENTS_SECONDS_MAX = Timeout(
    20.0, "the last events of a run that `up` has stopped", "it names the last merge that it saw"
)
RELOAD_POLL_SECONDS = Timeout(0.1, "a NATS server to reload its accounts", "the key is tried")
RELOAD_SECONDS_MAX = Timeout(15.0, "a NATS server to accept or refuse a key", "the command fails")
GATEWAY_IDLE_SECONDS = Timeout(60.0, "the next request on a gateway's connection", "it is closed")
GATEWAY_NAME_SECONDS = Timeout(5.0, "a gateway to name its run", "the invitation's run is used")
GATEWAY_STOP_SECONDS = Timeout(1.0, "the requests of a gateway that stops", "they are cancelled")
GATEWAY_PROOF_SECONDS = Timeout(10.0, "a new connection to prove an invitation", "it is closed")
GATEWAY_ACCEPT_PAUSE_SECONDS = Timeout(
    0.1, "a gateway without free descriptors", "it accepts again"
)
GATEWAY_SWEEP_SECONDS = Timeout(1.0, "an upload to expire or be revoked", "another look")
TOKENS_POLL_SECONDS = Timeout(1.0, "the run's host to store a block of text", "another look")
SOURCE_RETRY_SECONDS = Timeout(5.0, "a server with training text to recover", "another attempt")
DOWNLOAD_LOCK_SECONDS = Timeout(
    30.0, "another process to download a part of a file of text", "this one downloads it too"
)
DOWNLOAD_LOG_SECONDS = Timeout(2.0, "the first download of a learner", "its progress is logged")
CONFIG_STORE_SECONDS_MAX = Timeout(
    3.0, "the store, in `config` or for a finished run's summary", "the opening is not read"
)
PORT_CHECK_SECONDS = Timeout(1.0, "a local port to answer", "the port counts as free")
FADED_SECONDS = Timeout(2.0, "a heartbeat, on the demo's screen", "the lane is dimmed")
PROGRESS_LOG_SECONDS = Timeout(4.0, "the next progress line without a terminal", "a line")
KILL_POLL_SECONDS = Timeout(0.02, "the merge of a planned kill", "another look")
KILL_TARGET_SECONDS_MAX = Timeout(
    20.0, "a process to kill", "the request is invalid: there is none"
)
KILL_TAPE_SECONDS_MAX = Timeout(
    20.0, "an injected fault to be recorded", "the command fails; see the logs"
)


def own_heartbeat_seconds_max(times: TimesConfig) -> float:
    """Maximum age of a process's own last heartbeat for the silence of others to count."""
    return min(3 * times.heartbeat_seconds, 0.75 * times.takeover_seconds)


def silent_seconds(times: TimesConfig) -> float:
    """Time without a heartbeat after which `status` reports a process as silent."""
    return max(3.0, 6 * times.heartbeat_seconds)


def faded_seconds(times: TimesConfig) -> float:
    """Time without a heartbeat after which the demo's screen dims a lane."""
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
