"""What a script has declared of its length, or what was measured of its data."""

from __future__ import annotations

import math
from typing import NamedTuple

from decodiloco.session.machine.parts import ScriptBatch
from streams.event_parts import DataFingerprint

SAME_LENGTH_FRACTION = 0.05  # estimates differ, and so does the padding of other batch sizes


class ScriptLength(NamedTuple):
    """How long a script would train alone. An epoch is usually a pass over its data."""

    batches: float = 0  # over all epochs; 0 for a script without an end
    epochs: float = 1
    pass_batches: int = 0  # 0 for a stream
    batch_tokens: float = 0  # the mean of a batch
    pass_rows: int = 0  # on this rank; 0 unless the loader can give batches of any size
    batch: ScriptBatch = ScriptBatch()  # how the batch of one step may be divided
    trainer_steps: int = 0  # the optimizer steps of a trainer; 0 for a plain loop
    resumed_epochs: int = 0  # that the script had left out, as after loading its own checkpoint
    accumulation_steps: int = 1  # of a plain loop, as declared
    optimizers: int = 1  # that a plain loop has passed to `join`
    has_epochs: bool = False  # it loops over `session.epochs()`
    draws_batches: bool = False  # it loops over `session.steps()`, whose numbers are its batches
    seed: int = 0  # with which the script shuffles its data
    data: DataFingerprint = ()  # to notice a learner with other data
    counts_samples: bool = False  # its batches have no token ids, so each sample counts as one

    @property
    def steps(self) -> int:
        """What a learner counts: a trainer's optimizer steps, or a plain loop's batches."""
        return self.trainer_steps or math.ceil(round(self.batches, 6))  # 1.1 * 10 is not 12

    @property
    def is_plain_loop(self) -> bool:
        """Whether the session hands out its batches or numbers."""
        return self.draws_batches or self.has_epochs

    @property
    def has_leftovers(self) -> bool:
        """Whether an epoch of a plain loop ends with batches that fill no optimizer step."""
        return bool(self.pass_batches % self.accumulation_steps)

    @property
    def tokens(self) -> int:
        return round(self.batches * self.batch_tokens)

    @property
    def step_batches(self) -> float:
        """The mean number of batches in one of `steps`."""
        return self.batches / self.steps if self.steps else 1.0

    def in_loop_of(self, stated: ScriptLength) -> ScriptLength:
        """Returns this length of some data, for the plain loop that `stated` describes."""
        return self._replace(
            accumulation_steps=stated.accumulation_steps,
            optimizers=stated.optimizers,
            has_epochs=True,
        )

    def for_steps(self, steps: int, accumulated: int, epoch_batches: int) -> ScriptLength:
        """Returns the length of a trainer that makes `steps` of `accumulated` batches on this data.

        The last step of an epoch may have fewer batches. `epoch_batches` is 0 for a stream.
        """
        own = self._replace(trainer_steps=steps, batch=self.batch._replace(batches=accumulated))
        if not epoch_batches:
            return own._replace(batches=steps * accumulated, epochs=1)
        epochs = steps / math.ceil(epoch_batches / accumulated)
        return own._replace(batches=epochs * epoch_batches, epochs=epochs)
