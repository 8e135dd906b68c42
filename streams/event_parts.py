"""Constrained field types of events, and models that several events share."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from pydantic import BaseModel, ConfigDict, Field, StringConstraints

CURSOR_BYTES_MAX = 1024
FRAGMENTS_MAX = 1024
JOURNAL_BYTES_MAX = 2048  # in one message
PARTICIPATION_MIN = 0.001
LOW_RATE_MIN = 1e-6
RESIDUALS_MAX = 64  # in one delta; usually there is one
PARTS_MAX = 128  # blobs of a checkpoint besides that of rank 0
SHARE_MAX = 10_000  # that of the fastest learner
SPEED_MAX = 1e15  # tokens per second
RATE_SECTIONS = 40  # of a run; see ScriptWork
SCHEDULES_MAX = 8  # of a script, in ScriptCounts
KEPT_MAX = 1700  # positions; more do not fit into one event

Name = Annotated[str, StringConstraints(pattern=r"^[a-z0-9][a-z0-9-]{0,47}$")]
Count = Annotated[int, Field(ge=0, le=2**53)]
# Signed, so that a false count is decoded and refused by name.
Integer = Annotated[int, Field(ge=-(2**63), le=2**63 - 1)]
Duration = Annotated[float, Field(ge=0, allow_inf_nan=False)]
Finite = Annotated[float, Field(allow_inf_nan=False)]
Reason = Annotated[str, StringConstraints(min_length=1, max_length=200)]
METRIC_NAME_LENGTH_MAX = 64
MetricName = Annotated[str, StringConstraints(max_length=METRIC_NAME_LENGTH_MAX)]
Remark = Annotated[str, StringConstraints(max_length=200)]
Cursor = Annotated[bytes, Field(max_length=CURSOR_BYTES_MAX)]
JournalPiece = Annotated[bytes, Field(max_length=JOURNAL_BYTES_MAX)]
# Relative speeds by slot; 0 for a learner that is absent.
Shares = Annotated[tuple[Annotated[int, Field(ge=0, le=SHARE_MAX)], ...], Field(max_length=1024)]
# Of length, order, split, and each item of the samples; 0 where it is unknown.
DataFingerprint = Annotated[tuple[Finite, ...], Field(max_length=8)]
# Of a script that has made its last step, or has stopped before. 0 stands for an unknown speed.
IDLE_SPEED = 2.0**-30
STOPPED_SPEED = 2.0**-31
CountValues = tuple[int, int, int, tuple[float, ...]]  # the fields of ScriptCounts
NO_COUNTS: CountValues = (0, 0, 0, ())
PartLimit = Literal["script", "setting", "data", "groups", "rows", "norm", "device"]


class EventPart(BaseModel):
    """Base of events and their parts: frozen, strict, without unknown fields."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True)


class EventBase(EventPart):
    """The base class of all events; `kind` is the stored name."""

    kind: ClassVar[str]


class Adoption(EventPart):
    """A merged version was blended into the live parameters at this step of the learner."""

    fragment: Count
    version: Count
    learner_step: Count
    tokens_trained: Count
    fetch_seconds: Duration


class LeftOut(EventPart):
    """A delta, by its position, that the merge excluded, and why."""

    position: Count
    reason: Reason


class PassedOver(EventPart):
    """A checkpoint that a joining learner could not take its moments from, and why."""

    learner: Name
    learner_step: Count
    reason: Reason


class Traffic(EventPart):
    """Bytes of blobs that a learner id has moved to and from the store, over all incarnations."""

    deltas_up: Count
    checkpoints_up: Count
    patches_down: Count
    versions_down: Count
    checkpoints_down: Count


class LineRates(EventPart):
    """Bytes per second from a learner to the store, and back; 0 while not measured.

    A latency is the time of a request without bytes. While it is 0, the bandwidth includes it.
    """

    up: Count
    down: Count
    up_latency_seconds: Duration = 0.0
    down_latency_seconds: Duration = 0.0


class BatchPart(EventPart):
    """What a learner with this `share` of the run's speed takes of each step of its script.

    Both counts of rows are 0 if batches stay whole. `limit` is why it cannot take less.
    `pooled_norms` counts the BatchNorm layers that also use the statistics of recent steps; it is
    None if the learner cannot do that, or has no need to. A loader `is_in_order` if it does not
    shuffle.
    """

    share: Annotated[float, Field(ge=1e-9, le=1)]
    batches: Annotated[Finite, Field(ge=1)]
    rows: Count
    script_batches: Annotated[Count, Field(ge=1)]
    script_rows: Count
    limit: PartLimit
    lr_factor: Finite = 1.0
    momentum_power: Finite = 1.0
    decay_factor: Finite = 1.0
    pooled_norms: Count | None = None
    is_in_order: bool = False

    @property
    def steps(self) -> float:
        """The learner's steps as a fraction of those that the script would make alone."""
        rows = self.script_rows / self.rows if self.rows else 1
        return self.share * rows * self.script_batches / self.batches

    @property
    def divides_steps(self) -> bool:
        """Whether it makes fewer steps than the script alone, by more than rounding explains."""
        return self.steps < 0.7


class ScriptCounts(EventPart):
    """How a plain loop has counted so far, for a learner that joins later. From rules 7 on.

    Of its batches, `stepless` have made no optimizer step, and `left_out` were cut from their
    epochs. `accumulation` is the batches of a step, if the script has declared another number.
    `schedules` has how often the whole script steps each scheduler, or 0 for once in each epoch.
    """

    stepless: Integer = 0
    left_out: Count = 0
    accumulation: Count = 0
    schedules: Annotated[tuple[Finite, ...], Field(max_length=SCHEDULES_MAX)] = ()

    @property
    def values(self) -> CountValues:
        return self.stepless, self.left_out, self.accumulation, self.schedules


class ScriptWork(EventPart):
    """A learner's tokens per second, and its estimate for all steps of its script alone.

    Both are 0 until they are measured, and it has no `part` until it has chosen one. The rest is
    to compare learners: checksums of its `data` or of the first batches that it `draws`, and the
    range of its script's learning rate in the current `section`, a fortieth of the run.

    From rules 6 on, `step` and `epoch` count what is done of the script, and `split_speedup` is the
    time of a step with twice its rows over that of its own (0 if unknown). A speed of 2^-30 says
    that the script has made its last step, and one of 2^-31 that it has stopped early.

    `step` counts a plain loop's batches. From rules 7 on, `global_step` and `rate` are the
    optimizer step and the learning rate as the script sees them; both are only shown.
    """

    speed: Annotated[float, Field(ge=0, le=SPEED_MAX)]
    alone_seconds: Duration
    part: BatchPart | None = None
    data: DataFingerprint = ()
    draws: Count = 0
    section: Annotated[int, Field(ge=0, le=RATE_SECTIONS)] = 0
    rate_min: Finite = 0.0
    rate_max: Finite = 0.0
    step: Count = 0
    epoch: Count = 0
    split_speedup: Duration = 0.0
    counts: ScriptCounts | None = None
    global_step: Count = 0
    rate: Finite = 0.0

    @property
    def is_idle(self) -> bool:
        return self.speed in (IDLE_SPEED, STOPPED_SPEED)


class ChangedSetting(EventPart):
    """A key of `[run]`, such as `codecs.delta`, and its new value as text, or `none`."""

    key: Annotated[str, StringConstraints(pattern=r"^[a-z_.]{1,64}$")]
    value: Annotated[str, StringConstraints(min_length=1, max_length=300)]


class Moments(EventPart):
    """Where a joining learner took its optimizer moments from, and their age in merges.

    `passed_over` lists better checkpoints that could not be used, best first. Where checkpoints
    are kept on disks, `position` is that of the event that names the one used, and `place` says
    where it was read.
    """

    source: Literal["own", "borrowed", "zero"]
    age_steps: Count
    passed_over: Annotated[tuple[PassedOver, ...], Field(max_length=8)] = ()
    position: Count = 0
    place: Literal["disk", "store"] | None = None
