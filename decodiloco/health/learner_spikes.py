"""Finds spikes in each learner's training loss, and the last merge before them. Pure and bounded.

A delta carries the loss of its last step: one batch, not a mean. So a single high loss proves
nothing, but the first delta that reaches into bad data shows it at full height.
docs/reference/operations.md states the rule.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median

from decodiloco.health.loss_spikes import SPIKES_KEPT_MAX
from decodiloco.protocol.state import Learner, PendingDelta
from streams.events import DeltaOffered, LearnerJoined

RISE_SHARE = 0.5
RISE_MIN = 0.25  # nats; near zero, one hard example multiplies a batch's loss
NOISE_FACTOR = 2.5
SUSPECT_SHARE = 0.4  # of the rise that makes a spike; a fork too early costs less than one too late
HIGH_SAMPLES = 3
# A loss whose noise is well above its level has outliers, and a few in a row occur by chance.
ERRATIC_FACTOR = 1.5
ERRATIC_HIGH_SAMPLES = 5
CALM_SAMPLES = 8
ONSET_SAMPLES = 8
LEVEL_SAMPLES = 16
NOISE_SAMPLES = 48

_ACCELERATOR = re.compile(r", device (?!cpu)")


@dataclass(slots=True)
class LossSample:
    """The loss of one step. `clean_step` is the last merge without any later step of the learner;
    None while no later step is merged. `global_step` is 0 unless a script has reported it.
    """

    incarnation: int
    learner_step: int
    loss: float
    clean_step: int | None = None
    global_step: int = 0

    def precedes(self, delta: DeltaOffered | PendingDelta) -> bool:
        return (self.incarnation, self.learner_step) < (delta.incarnation, delta.learner_step)


@dataclass(slots=True)
class LearnerSpike:
    """A rise of one learner's loss, which is over once the loss stays at or below `calm_loss`."""

    last_good: LossSample
    usual_loss: float
    calm_loss: float
    peak_loss: float
    high_step: int  # the newest merge when the loss was last high
    calm_steps: list[int] = field(default_factory=list)  # the same for each calm loss since
    recovered_step: int | None = None

    def follow(self, loss: float, step: int) -> None:
        """Takes the learner's next loss, submitted after merge `step`."""
        if loss > self.calm_loss:
            self.peak_loss = max(self.peak_loss, loss)
            self.high_step = step
            self.calm_steps = []
            self.recovered_step = None
            return
        self.calm_steps.append(step)
        if len(self.calm_steps) >= CALM_SAMPLES:
            # The first merge whose data cursor is past the high losses, if it exists yet.
            self.recovered_step = min(step, self.calm_steps[0] + 1)


SpikeGroup = dict[str, LearnerSpike]


@dataclass(slots=True)
class LearnerSpikeDetector:
    """Follows the learners' training losses. `samples` are the newest ones outside spikes.

    One learner's bad deltas raise the others' losses too, so spikes that are at most
    `related_merges` apart form one of the `groups`, which are oldest first. `is_late` says who
    trains on an accelerator, and so reports the loss of an earlier step (`LossReader`).
    """

    related_merges: int = 0
    samples: dict[str, list[LossSample]] = field(default_factory=dict)
    groups: list[SpikeGroup] = field(default_factory=list)
    is_late: dict[str, bool] = field(default_factory=dict)

    def add_join(self, join: LearnerJoined) -> None:
        """Notes the learner's device. Its samples stay, as a restart may bring the bad data."""
        self.is_late[join.learner] = _ACCELERATOR.search(join.fingerprint) is not None

    def add_delta(self, delta: DeltaOffered, step: int) -> None:
        """Takes the loss of a delta submitted after merge `step`, and looks for a spike."""
        if not math.isfinite(delta.loss):
            return
        spike = self._newest_group().get(delta.learner)
        if spike and spike.recovered_step is None:
            spike.follow(delta.loss, step)
            return
        samples = self.samples.setdefault(delta.learner, [])
        if samples and not samples[-1].precedes(delta):  # fragments of one step share its loss
            return
        sample = LossSample(delta.incarnation, delta.learner_step, delta.loss)
        sample.global_step = delta.work.global_step if delta.work else 0
        samples.append(sample)
        del samples[: -NOISE_SAMPLES - HIGH_SAMPLES]
        spike = _spike_at_end(samples, HIGH_SAMPLES, step)
        if spike is None:
            spike = _spike_at_end(samples, ERRATIC_HIGH_SAMPLES, step)
        if spike is None:
            return
        del samples[samples.index(spike.last_good) + 1 :]
        if self.is_late.get(delta.learner):  # the last normal loss may hide a bad step
            spike.last_good = samples[-2]
        self._add_spike(delta.learner, spike, step)

    def add_merge(self, step: int, deltas: Iterable[PendingDelta]) -> None:
        """Takes a merge. The one before it is the last clean one for samples before its deltas."""
        for delta in deltas:
            spikes = [group[delta.learner] for group in self.groups if delta.learner in group]
            samples = [*self.samples.get(delta.learner, ()), *(spike.last_good for spike in spikes)]
            for sample in samples:
                if sample.clean_step is None and sample.precedes(delta):
                    sample.clean_step = step - 1

    def end_absent(self, step: int, learners: Mapping[str, Learner]) -> None:
        """Ends the spike of a learner that the run goes on without: no calm loss would end it."""
        for learner, spike in self._newest_group().items():
            is_stale = spike.recovered_step is None and step > spike.high_step + self.related_merges
            if is_stale and learners[learner].status != "live":
                spike.recovered_step = spike.high_step + 1

    def _newest_group(self) -> SpikeGroup:
        return self.groups[-1] if self.groups else {}

    def _add_spike(self, learner: str, spike: LearnerSpike, merge: int) -> None:
        """Adds a spike to the newest group, or begins a new group if that one is long over."""
        group = self._newest_group()
        if not is_recent(group, merge - self.related_merges):
            self.groups = [*self.groups[1 - SPIKES_KEPT_MAX :], {learner: spike}]
        elif learner in group:  # a relapse keeps the first start
            group[learner].follow(spike.peak_loss, merge)
        else:
            group[learner] = spike


def is_recent(group: SpikeGroup, step: int) -> bool:
    """Whether any of these spikes lasted until this merge."""
    ends = (spike.recovered_step for spike in group.values())
    return any(end is None or end >= step for end in ends)


def _spike_at_end(samples: Sequence[LossSample], count: int, merge: int) -> LearnerSpike | None:
    """The spike that the last `count` samples prove, if any."""
    if len(samples) < LEVEL_SAMPLES + count:
        return None
    losses = [sample.loss for sample in samples]
    before = losses[:-count]
    usual = median(before[-LEVEL_SAMPLES:])
    if usual == 0 or min(before) < 0:  # a placeholder or a policy's objective measures no quality
        return None
    # A mean, because a model adapts to wrong labels within a few deltas.
    rise = sum(losses[-count:]) / count - usual
    if rise <= RISE_MIN:  # the usual case, which needs no sorting
        return None
    # The largest rise is left out, because it may be the start of this spike.
    noise = sorted(new - old for old, new in pairwise(before))[-2]
    rise_max = max(RISE_MIN, RISE_SHARE * usual, NOISE_FACTOR * noise)
    needed = ERRATIC_HIGH_SAMPLES if rise_max > ERRATIC_FACTOR * usual else HIGH_SAMPLES
    if rise <= rise_max or count < needed:
        return None
    calm = usual + SUSPECT_SHARE * rise_max
    if min(losses[-count:]) <= calm:
        return None
    start = _onset(before, calm)
    return LearnerSpike(samples[start - 1], usual, calm, max(losses[start:]), merge)


def _onset(losses: Sequence[float], calm: float) -> int:
    """Where the suspect losses at the end begin: the start with the largest sum over `calm`.

    A sum reaches back past one lucky batch, where a search for the last calm loss would stop.
    """
    starts = range(len(losses) - ONSET_SAMPLES, len(losses) + 1)
    return max(starts, key=lambda start: sum(loss - calm for loss in losses[start:]))
