"""The table of all metrics that `decodiloco exporter` serves.

All have the label `run`, then their own. No label is unbounded: no position, key or version.
Durations are in seconds, timestamps are Unix time.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

PREFIX = "decodiloco_"

Kind = Literal["counter", "gauge", "histogram"]

SHORT_SECONDS = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
LONG_SECONDS = (0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 900.0)


@dataclass(frozen=True, slots=True)
class Family:
    """One metric: its name without prefix and suffix, its kind, and its labels beside `run`."""

    name: str
    kind: Kind
    help: str
    labels: tuple[str, ...] = ()
    bounds: tuple[float, ...] = ()

    @property
    def full_name(self) -> str:
        """The name in a query; series of a histogram add `_bucket`, `_sum` or `_count`."""
        return f"{PREFIX}{self.name}" + ("_total" if self.kind == "counter" else "")


def _counter(name: str, help_: str, *labels: str) -> Family:
    return Family(name, "counter", help_, labels)


def _gauge(name: str, help_: str, *labels: str) -> Family:
    return Family(name, "gauge", help_, labels)


def _duration(name: str, help_: str, bounds: tuple[float, ...]) -> Family:
    return Family(f"{name}_seconds", "histogram", help_, (), bounds)


FAMILIES: tuple[Family, ...] = (
    # Tokens, steps and bytes
    _counter("tokens_trained", "Tokens trained, as counted by the learner.", "learner"),
    _counter(
        "tokens_settled",
        "Tokens by outcome (merged, lost, ...), as a mean over the fragments.",
        "learner",
        "fate",
    ),
    _counter("inner_steps", "Inner steps over all incarnations of the learner.", "learner"),
    _counter(
        "traffic_bytes",
        "Bytes of blobs that the learner reports, without protocol headers. Up: deltas, "
        "checkpoints. Down: patches, versions, checkpoints. Absent in runs of rules 1 and 2.",
        "learner",
        "direction",
        "kind",
    ),
    # Events
    _counter("facts", "Events on the tape, by kind.", "kind"),
    _counter("offers", "Submitted deltas that were accepted.", "learner"),
    _counter("offers_refused", "Submitted deltas that were rejected.", "learner", "reason"),
    _counter("offers_left_out", "Deltas excluded from their merge, by reason.", "reason"),
    _counter("messages_refused", "Inbox messages that were unreadable or not allowed.", "reason"),
    _counter("merges", "Merges, each of which makes a new version.", "fragment"),
    _counter("merger_merges", "Merges done by the merger since its start.", "merger"),
    _counter(
        "merges_abandoned", "Merges abandoned because fewer than a quorum of deltas were valid."
    ),
    _counter("windows_closed", "Grace windows closed, by reason.", "reason"),
    _counter(
        "learners_lost", "Learners declared lost: silent or quarantined.", "learner", "reason"
    ),
    _counter("learners_joined", "Joins of the learner, one for each incarnation.", "learner"),
    _counter("syncer_takeovers", "Times that a syncer became the leader."),
    _counter("checkpoints_stored", "Checkpoints stored by the learner.", "learner"),
    _counter("hardships_injected", "Faults injected on purpose.", "hardship"),
    # Current state
    _gauge("problem", "1 while tape, heartbeats or disks show a problem of this kind.", "kind"),
    _gauge("learners", "Learners by state: live, left, lost or quarantined.", "state"),
    _gauge("learners_needed", "Learners that must join before the first round opens."),
    _gauge("quorum_size", "The quorum: how many learners a merge needs."),
    _gauge("step", "Merges so far."),
    _gauge("fragment_version", "The fragment's version: its merges so far.", "fragment"),
    _gauge("last_merge_timestamp_seconds", "Time of the newest merge."),
    _gauge("rounds_open", "Rounds that are open or being merged."),
    _gauge("rounds_below_quorum", "Open rounds that have not reached the quorum."),
    _gauge("oldest_round_timestamp_seconds", "Time at which the oldest unmerged round opened."),
    _gauge("participation_ratio", "The fraction of live learners that the newest merge used."),
    _gauge("goodput_ratio", "The fraction of all learner time spent in steps that were merged."),
    _gauge("merged_ratio", "The merged fraction of settled and overdue tokens."),
    _gauge("learner_lag_versions", "Merged versions that the learner has yet to apply.", "learner"),
    _gauge("learner_heard", "1 while the learner sends heartbeats.", "learner"),
    _gauge("learner_waiting", "1 while the learner reports that it waits.", "learner"),
    _gauge("learner_last_fact_timestamp_seconds", "Time of its last event.", "learner"),
    _gauge("learner_step_seconds", "Duration of an inner step of the learner.", "learner"),
    _gauge("learner_upload_seconds", "Duration of its last delta upload.", "learner"),
    _gauge("digests_differ", "1 if a finished learner's model differs from the run's.", "learner"),
    _gauge("closed", "1 once the run is closed."),
    # Learning
    _gauge("loss", "The learner's last training loss, in nats per token.", "learner"),
    _gauge("evaluation_loss", "Validation loss of the merged model, in nats per token."),
    _gauge(
        "evaluation_score", "Its validation score, if the run has one; the loss is its negative."
    ),
    _gauge("evaluation_loss_best", "The lowest validation loss so far, on the newest data."),
    _gauge("outer_gradient_norm", "Norm of the fragment's last outer gradient.", "fragment"),
    # Tape and streams
    _gauge("connected", "1 while the exporter is connected to NATS."),
    _gauge("tape_position", "The last tape position that the exporter has read."),
    _gauge("tape_last_fact_timestamp_seconds", "Time of the newest event."),
    _gauge("tape_fence", "The current fencing token: takeovers so far."),
    _gauge("tape_lag_facts", "Events on the tape that this process has not read yet.", "component"),
    _gauge("syncer_heard", "1 while the syncer sends heartbeats.", "syncer"),
    _gauge("syncer_is_leader", "1 for a syncer that reports that it leads.", "syncer"),
    _gauge("mergers", "Mergers that send heartbeats."),
    _gauge("merger_working", "Merges in progress on the merger.", "merger"),
    _gauge("inbox_pending_messages", "Inbox messages that the tape does not have yet.", "region"),
    _gauge("stream_bytes", "Bytes in the stream.", "stream"),
    _gauge("stream_messages", "Messages in the stream.", "stream"),
    _gauge("stream_bytes_max", "The size limit of the stream or its account.", "stream"),
    _gauge("stream_replicas_behind", "Replicas that are offline or out of date.", "stream"),
    _gauge("disk_used_bytes", "Used space on a disk of the store or the log.", "holds", "disk"),
    _gauge("disk_free_bytes", "Free space on that disk, or below its limit.", "holds", "disk"),
    _gauge("store_bytes", "Bytes of the blobs that the tape names and that are not deleted."),
    # Durations
    _duration("inner_step", "Duration of an inner step, as learners report it.", SHORT_SECONDS),
    _duration("upload", "Duration of a delta upload, as learners report it.", LONG_SECONDS),
    _duration("quorum_wait", "From the start of a round to its quorum.", LONG_SECONDS),
    _duration("window", "From the start of a round to the end of its window.", LONG_SECONDS),
    _duration("merge", "Fetching, merging and storing one fragment.", LONG_SECONDS),
    _duration("offer_to_merge", "From the submission of a delta to its merge.", LONG_SECONDS),
    # Build
    _gauge("build_info", "Always 1; the labels have the versions.", "version", "python"),
)

FAMILY_BY_NAME: dict[str, Family] = {family.name: family for family in FAMILIES}
