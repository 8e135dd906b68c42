"""Compares the learners of a script: their data, learning rates and validation losses. Pure.

The incarnation that joined first is the reference.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from streams import events
from streams.event_parts import RATE_SECTIONS, DataFingerprint, ScriptWork

DATA_TOLERANCE = 0.005
RATE_FACTOR = 1.25
RATE_MARGIN = 0.05  # a fraction of the peak
DRIFT_SECTIONS = 2  # sound learners are up to 2 H steps apart, and in a short run H is a section
LOSS_SHARE = 0.25  # a script may evaluate on random batches
LOSS_MARGIN = 0.05
KEPT_MAX = 32  # incarnations, and merges
SAME_DATA = "give all learners the same files, and seed any random split or sampler"


def data_difference(own: DataFingerprint, other: DataFingerprint) -> str:
    """What both have measured and differs; empty if nothing does."""
    field_names = "length", "order", "split", "inputs", *["labels"] * 4
    differing = []
    for name, own_value, other_value in zip(field_names, own, other, strict=False):
        is_measured = own_value and other_value
        if is_measured and abs(own_value - other_value) > DATA_TOLERANCE:
            differing.append(name)
    return ", ".join(dict.fromkeys(differing))


@dataclass(slots=True)
class _Reports:
    """What one incarnation has reported of its data and its learning rates."""

    learner: str
    data: tuple[float, ...]
    draws: int = 0
    rates: dict[int, tuple[float, float]] = field(default_factory=dict)  # extremes, by section


@dataclass(slots=True)
class ScriptDifferences:
    """Collects the differences between a script's learners.

    `found` has one text for each learner and subject. It stays, as the harm does.
    """

    found: dict[str, str] = field(default_factory=dict)
    incarnations: dict[int, _Reports] = field(default_factory=dict)
    losses: dict[int, tuple[str, float]] = field(default_factory=dict)  # the first, by merge
    has_own_statistics: bool = False  # of BatchNorm; they differ until the run has ended
    is_sampled: bool = False  # its trainer evaluates by generating

    def apply(self, event: events.Event, final_step: int | None) -> None:
        """Takes the next event. `final_step` is the last merge of a closed run."""
        match event:
            case events.DeltaOffered(work=ScriptWork() as work):
                self._on_work(event.learner, event.incarnation, work)
            case events.BuffersStored():
                self.has_own_statistics = True
            case events.EvaluationReported() if self.incarnations:
                if event.step == final_step or not self.has_own_statistics:
                    self._on_loss(event)
            case events.SettingsChanged() if any(
                value.key.startswith("end.") for value in event.values
            ):
                self.incarnations.clear()  # the progress means something else
        for kept in (self.incarnations, self.losses):
            if len(kept) > KEPT_MAX:
                del kept[min(kept)]

    def _on_work(self, learner: str, number: int, work: ScriptWork) -> None:
        """Compares a delta's data, batches and learning rates with those of earlier incarnations.

        It does so once in each of the `RATE_SECTIONS` of the run.
        """
        own = self.incarnations.setdefault(number, _Reports(learner, work.data))
        by_join = sorted(self.incarnations.items())
        earlier = [reports for incarnation, reports in by_join if incarnation < number]
        self.is_sampled = bool(work.part and work.part.limit == "groups")
        own.draws = work.draws
        is_new = work.section not in own.rates
        if work.section:  # it is also 0 until a scheduler has found its place
            own.rates[work.section] = work.rate_min, work.rate_max
        if not (earlier and is_new):
            return
        if what := data_difference(own.data, earlier[0].data):
            first = earlier[0].learner
            self._note(learner, "has other data", f"than {first} had ({what}); {SAME_DATA}")
        if same := [other.learner for other in earlier if own.draws and own.draws == other.draws]:
            advice = "seed the script's own generator or loader with session.incarnation"
            self._note(learner, "repeats the batches", f"that {same[0]} began with; {advice}")
        for section in own.rates:
            if section < work.section - DRIFT_SECTIONS:
                self._compare_rates(own, earlier, section)

    def _compare_rates(self, own: _Reports, earlier: list[_Reports], section: int) -> None:
        """Notes learning rates in this section that earlier incarnations had nowhere near it."""
        known = [item for reports in earlier for item in reports.rates.items()]
        sections = [other for other, _ in known]
        before = max((other for other in sections if other <= section - DRIFT_SECTIONS), default=0)
        if not before:
            return
        later = (other for other in sections if other >= section + DRIFT_SECTIONS)
        after = min(later, default=RATE_SECTIONS)
        near = [rate for other, rates in known if before <= other <= after for rate in rates]
        low, high = own.rates[section]
        peak = max(highest for _, (_, highest) in known)
        is_high = low > RATE_FACTOR * max(near) + RATE_MARGIN * peak
        is_low = min(near) > RATE_FACTOR * high + RATE_MARGIN * peak
        if after == RATE_SECTIONS:  # nobody else came further: it shows only a decay that is undone
            starts_after_decay = section == min(own.rates) and max(near) < peak
            is_high = is_high and starts_after_decay
            is_low = False
        if is_high or is_low:
            self._note(
                own.learner,
                "has a learning rate",
                f"of {high:.3g} at {section / RATE_SECTIONS:.0%} of the run, not {min(near):.3g} "
                f"to {max(near):.3g}; give all the same arguments, and pass the scheduler to join "
                "or compute it from session.progress",
            )

    def _on_loss(self, report: events.EvaluationReported) -> None:
        """Compares a validation loss with the first one that was reported for the same merge."""
        first, loss = self.losses.setdefault(report.step, (report.speaker, report.loss))
        limit = LOSS_SHARE * min(abs(loss), abs(report.loss)) + LOSS_MARGIN
        if abs(loss - report.loss) > limit and not self.is_sampled:
            sign = -1 if report.is_score else 1
            own = f"{sign * report.loss:.4g} for merge {report.step}"
            values = f"{own}, and {first} got {sign * loss:.4g}"
            self._note(report.speaker, "has validated", f"{values}; {SAME_DATA}")

    def _note(self, learner: str, subject: str, rest: str) -> None:
        self.found.setdefault(f"{learner} {subject}", f"learner {learner} {subject} {rest}")
