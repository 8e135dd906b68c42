"""Counts the bytes of blobs that a learner id transfers, and estimates its bandwidth.

Deltas report both to the syncer, which adapts the run to slow connections. `state.moved` has the
bytes of this process, and `moved_earlier` those of earlier incarnations. `LineRates` is the stored
name for bandwidths and latencies.
"""

from __future__ import annotations

import math
from statistics import median

from decodiloco.learner.machine.state import LearnerState
from decodiloco.rules_versions import rules_of
from streams.event_parts import LineRates, Traffic
from streams.value import replace

# For round trips in the upload of a delta; then: the rest counts as transfer time, by which a
# leaving learner judges if a checkpoint fits.
UPLOAD_OVERHEAD_SECONDS = 0.4
# The bandwidth is the median of this many transfers. That ignores a stall which hits the few
# transfers under way, and still follows a lasting change soon.
RATES_KEPT = 7
# In bytes per second. A transfer that takes almost no time must still give a number for an event.
RATE_MAX = 2**40


def add(state: LearnerState, **counts: int) -> LearnerState:
    """Counts bytes that this process has moved, by field of `Traffic`."""
    return replace(state, moved=plus(state.moved, **counts))


def total(state: LearnerState) -> Traffic:
    """The traffic of this incarnation and all earlier ones."""
    return plus(state.moved_earlier, **state.moved.__dict__)


def to_report(state: LearnerState) -> Traffic | None:
    """The traffic to report in a message. A checkpoint counts after its `CheckpointStored`.

    So the next incarnation can add those that follow the last report, and none counts twice.
    """
    if not rules_of(state.rules).spares_the_line:
        return None
    unsent = (draft.record for draft in state.drafted_checkpoints if not draft.is_on_disk)
    return plus(total(state), checkpoints_up=-sum(record.bytes for record in unsent))


def with_bandwidth_sample(
    samples: tuple[float, ...], size_bytes: int, busy_seconds: float
) -> tuple[float, ...]:
    """The recent bandwidth samples, in bytes per second, after one more transfer."""
    if not (size_bytes and busy_seconds > 0.0):
        return samples
    return (*samples, size_bytes / busy_seconds)[-RATES_KEPT:]


def bandwidth_to_report(state: LearnerState) -> LineRates | None:
    """The median bandwidths and the latencies; None before an upload has been measured."""
    if not (state.up_bandwidths and rules_of(state.rules).fits_bandwidth):
        return None
    up, down = (
        math.ceil(min(RATE_MAX, median(samples))) if samples else 0
        for samples in (state.up_bandwidths, state.down_bandwidths)
    )
    up_seconds, down_seconds = state.latencies
    return LineRates(
        up=up, down=down, up_latency_seconds=up_seconds, down_latency_seconds=down_seconds
    )


def upload_seconds(state: LearnerState, size_bytes: int) -> float:
    """How long an upload takes at the bandwidth of the last deltas; 0 if that is unknown.

    A checkpoint is as large as hundreds of deltas. If their encoding or round trips counted as
    transfer time, none would ever fit into a preemption notice, even on a fast connection.
    """
    if not (state.upload_bytes and state.up_bandwidths):
        return 0.0
    busy_seconds = max(
        0.0, state.upload_bytes / median(state.up_bandwidths) - UPLOAD_OVERHEAD_SECONDS
    )
    return size_bytes * busy_seconds / state.upload_bytes


def plus(traffic: Traffic, **counts: int) -> Traffic:
    """These counts added to their fields."""
    sums = {kind: getattr(traffic, kind) + count for kind, count in counts.items()}
    return traffic.model_copy(update=sums)
