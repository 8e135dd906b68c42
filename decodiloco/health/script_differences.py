"""Compares the learners of a script: their data, learning rates and validation losses. Pure.

The incarnation that joined first is the reference.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from streams import events
from streams.event_parts import RATE_SECTIONS, DataFingerprint, ScriptWork

DATA_TOLERANCE = 0.005
RATE_FACTOR, RATE_SLACK = 1.25, 0.05  # the slack is a fraction of the peak
DRIFT_SECTIONS = 2  # sound learners are up to 2 H steps apart, and in a short run H is a section
LOSS_SHARE, LOSS_SLACK = 0.25, 0.05  # a script may evaluate on random batches
KEPT_MAX = 32  # incarnations, and merges
SAME_DATA = "give all learners the same files, and seed any random split or sampler"


def data_difference(own: DataFingerprint, other: DataFingerprint) -> str:
    """What both have measured and differs; empty if nothing does."""
    marks = zip(("length", "order", "split", "inputs", *["labels"] * 4), own, other, strict=False)
    names = (name for name, a, b in marks if a and b and abs(a - b) > DATA_TOLERANCE)
    return ", ".join(dict.fromkeys(names))


@dataclass(slots=True)
class _Reports:
    learner: str
    data: tuple[float, ...]
    draws: int = 0
    rates: dict[int, tuple[float, float]] = field(default_factory=dict)  # extremes, by section


@dataclass(slots=True)
class ScriptDifferences:
    """`found` has one text for each learner and subject. It stays, as the harm does."""

    found: dict[str, str] = field(default_factory=dict)
    incarnations: dict[int, _Reports] = field(default_factory=dict)
    losses: dict[int, tuple[str, float]] = field(default_factory=dict)  # the first, by merge
    has_own_statistics: bool = False  # of BatchNorm; they differ until the run has ended
    is_sampled: bool = False  # its trainer evaluates by generating

    def apply(self, event: events.Event, final_step: int | None) -> None:
        match event:
            case events.DeltaOffered(work=ScriptWork() as work):
                self._on_work(event.learner, event.incarnation, work)
            case events.BuffersStored():
                self.has_own_statistics = True
            case events.EvaluationReported() if self.incarnations:
                if event.step == final_step or not self.has_own_statistics:
                    self._on_loss(event)
            case events.SettingsChanged() if any(x.key.startswith("end.") for x in event.values):
                self.incarnations.clear()  # the progress means something else
        for kept in (self.incarnations, self.losses):
            if len(kept) > KEPT_MAX:
                del kept[min(kept)]

    def _on_work(self, learner: str, number: int, work: ScriptWork) -> None:
        own = self.incarnations.setdefault(number, _Reports(learner, work.data))
        earlier = [each for at, each in sorted(self.incarnations.items()) if at < number]
        self.is_sampled = bool(work.part and work.part.limit == "groups")
        own.draws, is_new = work.draws, work.section not in own.rates
        if work.section:  # it is also 0 until a scheduler has found its place
            own.rates[work.section] = work.rate_min, work.rate_max
        if not (earlier and is_new):
            return
        if what := data_difference(own.data, earlier[0].data):
            first = earlier[0].learner
            self._note(learner, "has other data", f"than {first} had ({what}); {SAME_DATA}")
        if same := [each.learner for each in earlier if own.draws == each.draws != 0]:
            advice = "seed the script's own generator or loader with session.incarnation"
            self._note(learner, "repeats the batches", f"that {same[0]} began with; {advice}")
        for section in (each for each in own.rates if each < work.section - DRIFT_SECTIONS):
            self._compare_rates(own, earlier, section)

    def _compare_rates(self, own: _Reports, earlier: list[_Reports], at: int) -> None:
        known = [item for each in earlier for item in each.rates.items()]
        if not (before := max((x for x, _ in known if x <= at - DRIFT_SECTIONS), default=0)):
            return
        after = min((x for x, _ in known if x >= at + DRIFT_SECTIONS), default=RATE_SECTIONS)
        near = [rate for section, rates in known if before <= section <= after for rate in rates]
        (low, high), peak = own.rates[at], max(rates[1] for _, rates in known)
        is_high = low > RATE_FACTOR * max(near) + RATE_SLACK * peak
        is_low = min(near) > RATE_FACTOR * high + RATE_SLACK * peak
        if after == RATE_SECTIONS:  # nobody else came further: it shows only a decay that is undone
            is_high, is_low = is_high and at == min(own.rates) and max(near) < peak, False
        if is_high or is_low:
            self._note(
                own.learner,
                "has a learning rate",
                f"of {high:.3g} at {at / RATE_SECTIONS:.0%} of the run, not {min(near):.3g} to "
                f"{max(near):.3g}; give all the same arguments, and pass the scheduler to join or "
                "compute it from session.progress",
            )

    def _on_loss(self, report: events.EvaluationReported) -> None:
        first, loss = self.losses.setdefault(report.step, (report.speaker, report.loss))
        limit = LOSS_SHARE * min(abs(loss), abs(report.loss)) + LOSS_SLACK
        if abs(loss - report.loss) > limit and not self.is_sampled:
            sign = -1 if report.is_score else 1
            own = f"{sign * report.loss:.4g} for merge {report.step}"
            values = f"{own}, and {first} got {sign * loss:.4g}"
            self._note(report.speaker, "has validated", f"{values}; {SAME_DATA}")

    def _note(self, learner: str, subject: str, rest: str) -> None:
        self.found.setdefault(f"{learner} {subject}", f"learner {learner} {subject} {rest}")
