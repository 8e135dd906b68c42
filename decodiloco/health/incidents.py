"""Joins spikes of the training and validation losses that have one cause into incidents. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from decodiloco.health.learner_spikes import LearnerSpikeDetector, SpikeGroup, is_recent
from decodiloco.health.loss_spikes import LossSpike


@dataclass(slots=True)
class Incident:
    """Loss spikes with one cause.

    `clean_step` is the merge to roll back to; `learners` are in the order of their spikes.
    """

    clean_step: int
    learners: SpikeGroup = field(default_factory=dict)
    validation: list[LossSpike] = field(default_factory=list)

    @property
    def recovered_step(self) -> int | None:
        """The merge at which the last of its losses was back to normal."""
        ends = [spike.recovered_step for spike in self.learners.values()]
        return _latest([*ends, *(spike.recovered_step for spike in self.validation)])

    @property
    def data_step(self) -> int | None:
        """The merge by which the suspect data was read.

        A learner's loss also falls when it has learned wrong labels, so validation must agree.
        """
        ends = [spike.recovered_step for spike in self.learners.values()]
        ends += [spike.recovered_step or spike.turned_step for spike in self.validation]
        return _latest(ends)


def find_incidents(training: LearnerSpikeDetector, spikes: Sequence[LossSpike]) -> list[Incident]:
    """The incidents, oldest first. Each of the validation loss's `spikes` is in exactly one."""
    incidents = [incident for group in training.groups if (incident := _incident_of(group))]
    for spike in spikes:
        related = (
            known for known in incidents if _is_related(known, spike, training.related_merges)
        )
        incident = next(related, None)
        if incident is None:
            incidents.append(Incident(spike.good_step, validation=[spike]))
            continue
        incident.validation.append(spike)
        if spike.risen_step <= incident.clean_step:  # the model was bad before a learner showed it
            incident.clean_step = spike.good_step
    return sorted(incidents, key=lambda incident: incident.clean_step)


def _incident_of(group: SpikeGroup) -> Incident | None:
    """The incident of these spikes, with the earliest first.

    None while no suspect delta is merged, since there is nothing to undo.
    """
    merged = sorted(
        (spike.last_good.clean_step, -spike.peak_loss, learner)
        for learner, spike in group.items()
        if spike.last_good.clean_step is not None
    )
    if not merged:
        return None
    clean_merge, _, _ = merged[0]
    return Incident(clean_merge, {learner: group[learner] for _, _, learner in merged})


def _is_related(incident: Incident, spike: LossSpike, related_merges: int) -> bool:
    has_begun = incident.clean_step <= spike.risen_step + related_merges
    return has_begun and is_recent(incident.learners, spike.good_step - related_merges)


def _latest(steps: Sequence[int | None]) -> int | None:
    return None if None in steps else max(step for step in steps if step is not None)
