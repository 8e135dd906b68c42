"""Finds spikes in the validation loss, one evaluation at a time. Pure, and of bounded size.

A spike is a rise that is sudden, large, and unlike the rises before it. docs/how-to/status.md
states the rule.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import pairwise

from decodiloco.store.run.opening import Opening

RISE_SHARE = 0.1
UNSETTLED_RISE_SHARE = 0.25
RISE_MIN = 0.05  # nats; near zero a fraction says nothing
NOISE_FACTOR = 3
RECOVERED_SHARE = 0.02
SUDDEN_VERSIONS = 4  # bad deltas reach the model one fragment at a time
FIRST_EVALUATIONS = 3
NOISE_EVALUATIONS = 8
RECENT_MAX = 64
SPIKES_KEPT_MAX = 4


@dataclass(slots=True)
class LossSpike:
    """A rise of the validation loss.

    `good_step` is the last evaluated merge before it, and `risen_step` revealed it. `turned_step`
    is the first at which the loss was halfway back from its peak.
    """

    good_step: int
    good_loss: float
    peak_step: int
    peak_loss: float
    turned_step: int | None = None
    recovered_step: int | None = None
    risen_step: int = field(default=0, compare=False)

    def follow(self, step: int, loss: float) -> None:
        """Takes the next evaluation, and notes a new peak, the turn or the recovery."""
        if loss > self.peak_loss:
            self.peak_step = step
            self.peak_loss = loss
            self.turned_step = None
        elif loss <= self.good_loss + RECOVERED_SHARE * abs(self.good_loss):
            self.recovered_step = step
        elif loss > self.good_loss / 2 + self.peak_loss / 2:
            self.turned_step = None
        elif self.turned_step is None:
            self.turned_step = step


@dataclass(slots=True)
class SpikeDetector:
    """Follows the validation loss, and keeps its newest spikes.

    `recent` are merge and loss of the newest evaluations outside spikes, all on one text.
    `unsettled` counts the evaluations for which a larger rise is still normal.
    """

    sudden_merges: int = 0
    first_step: int = 0
    spikes: list[LossSpike] = field(default_factory=list)
    recent: list[tuple[int, float]] = field(default_factory=list)
    unsettled: int = FIRST_EVALUATIONS
    newest_step: int = -1
    dataset: bytes = b""
    is_reward: bool = False

    @classmethod
    def of(cls, opening: Opening) -> SpikeDetector:
        """A detector for a new run. A fork knows its parent's losses, but not its spikes."""
        detector = cls(SUDDEN_VERSIONS * len(opening.fragments), opening.step)
        detector.is_reward = opening.run.evaluates_reward
        if opening.parent:
            detector.recent = [(step, loss) for step, _, loss in opening.parent.losses]
            detector.expect_rise()  # its learning rate may be warmed up again
        return detector

    def expect_rise(self) -> None:
        """Allows a larger rise for a while, since a learning rate may have gone up."""
        self.unsettled = NOISE_EVALUATIONS

    def add(self, step: int, loss: float, dataset: bytes = b"") -> None:
        """Takes an evaluation. One that is late or repeated is ignored."""
        if self.dataset not in (b"", dataset):  # losses on two texts cannot be compared
            self.recent = []
            self.spikes = [spike for spike in self.spikes if spike.recovered_step]
            self.unsettled = FIRST_EVALUATIONS
        elif step <= self.newest_step:
            return
        self.dataset = dataset
        self.newest_step = step
        if self.spikes and self.spikes[-1].recovered_step is None:
            self.spikes[-1].follow(step, loss)
            if self.spikes[-1].recovered_step is None:
                return
        elif step > self.first_step and (good := self._start_of_spike(step, loss)):
            spike = LossSpike(*good, step, loss, risen_step=step)
            self.spikes = [*self.spikes[1 - SPIKES_KEPT_MAX :], spike]
            return
        self.recent = [*self.recent[1 - RECENT_MAX :], (step, loss)]
        self.unsettled = max(0, self.unsettled - 1)

    def _start_of_spike(self, merge: int, loss: float) -> tuple[int, float] | None:
        """If this loss is a spike, the merge and the loss from which it has risen."""
        merges = [earlier for earlier, _ in self.recent]
        losses = [earlier for _, earlier in self.recent]
        if not losses or loss <= losses[-1]:
            return None
        start = len(losses) - 1
        while start:  # go back for as long as the loss was rising, and recently
            was_rising = losses[start - 1] < losses[start]
            if not was_rising or merge - merges[start - 1] > self.sudden_merges:
                break
            start -= 1
        good_loss = losses[start]
        if self.is_reward or min(losses) <= 0:  # only its noise gives such a value a scale
            moves = [abs(new - old) for old, new in pairwise(losses[: start + 1])]
            if len(moves) < NOISE_EVALUATIONS:
                return None
            noise = max(moves)
        else:
            before = losses[max(0, start - NOISE_EVALUATIONS) : start + 1]
            noise = max((new - old for old, new in pairwise(before)), default=0.0)
        share = UNSETTLED_RISE_SHARE if self.unsettled else RISE_SHARE
        rise_max = max(RISE_MIN, share * abs(good_loss), NOISE_FACTOR * noise)
        return self.recent[start] if loss - good_loss > rise_max else None
