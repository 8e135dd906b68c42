"""What the position is told: what the script has done, and what the learner knows of the run."""

from __future__ import annotations

from decodiloco.session.machine.parts import ScriptBatch
from streams.value import Value


class RunView(Value, kw_only=True):
    """What a learner has heard of its run. The defaults are those of the script alone."""

    learners: int = 1  # that share the script's work
    stripe: tuple[float, float] = (0.0, 1.0)  # as wide as this learner's share of their speed
    tokens: int = 0  # of all learners
    progress: float = 0.0  # from 0 to 1
    end_tokens: int | None = None
    merges_left: int | None = None  # if the run ends after a number of merges
    fragments: int = 1
    inner_steps: int = 1
    steps_per_second: int = 0  # of this learner
    reports: int = 0  # the steps that this incarnation has reported
    is_closing: bool = False
    is_finished: bool = False


class Origin(Value, kw_only=True):
    """What the tape says of the script when a learner joins, in the script's own batches.

    The first two fields are this learner's last report. The others are those of the learner that
    has come furthest, and tell what the script has done with the batches so far; see `Position`.
    """

    batch: int = 0
    epoch: int = 0
    stepless: int = 0
    left_out: int = 0
    accumulation: int = 0  # 0 if it is as declared


class Divided(Value):
    """A loop that draws its own batches has told their size, or has shown that it will not."""

    batch: ScriptBatch
    run: RunView


class Resumed(Value):
    """A trainer is about to begin. It evaluates or saves at the multiples of these steps."""

    periods: tuple[int, ...]
    run: RunView


class Marked(Value):
    """From now on, skip no multiple of these periods, and no number just before one."""

    periods: tuple[int, ...]


class Grouped(Value):
    """A loop over `session.steps()` takes so many numbers for one optimizer step."""

    size: int


class EpochBegun(Value):
    """A plain loop has asked for its next epoch."""


class BatchTaken(Value):
    """A plain loop has got a batch of its loader, or a number of `session.steps()`."""


class EpochRestarted(Value):
    """A plain loop iterates anew before its epoch's first step: it has only looked at batches."""


class LastBatchTaken(Value):
    """A plain loop has got the last batch or number that this learner takes."""


class LoaderEnded(Value):
    """A plain loop has asked for a batch after the last one of its epoch."""


class EpochEnded(Value):
    """A plain loop has come back from an epoch. If that `is_cut`, it has left batches unread."""

    is_cut: bool


class AccumulationBegun(Value):
    """A trainer is about to accumulate so many batches, of which this learner trains its part."""

    batches: int


class Stepped(Value):
    """The script has made an optimizer step on the batches that it has taken, if any."""


class RunHeard(Value):
    """The run has been told of that step, and has answered with its news."""

    run: RunView


Event = (
    Divided
    | Resumed
    | Marked
    | Grouped
    | EpochBegun
    | BatchTaken
    | EpochRestarted
    | LastBatchTaken
    | LoaderEnded
    | EpochEnded
    | AccumulationBegun
    | Stepped
    | RunHeard
)
