"""Decides from the tape which step of the merged model to evaluate next. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TypeVar

from streams.envelope import Envelope
from streams.events import EvaluationReported, FragmentMerged, RoundOpened, RunClosed
from streams.manifest import Manifest

Value = TypeVar("Value")


@dataclass(frozen=True, slots=True)
class MergedModel:
    """One state of the merged model: every fragment at its newest version after `step` merges."""

    step: int
    versions: tuple[int, ...]
    tokens: int
    parameters: tuple[Manifest, ...]

    def after_merge(self, event: FragmentMerged) -> MergedModel:
        """The model after one more merge."""
        return replace(
            self,
            step=event.step,
            versions=_with(self.versions, event.fragment, event.version),
            parameters=_with(self.parameters, event.fragment, event.parameters),
        )


@dataclass(slots=True)
class EvaluationSchedule:
    """The newest merged model, and the steps that were evaluated on this dataset.

    `admitted` has the steps on the tape; `reported` also has those that this evaluator has sent.
    """

    every_merges: int
    dataset_digest: bytes
    opening: MergedModel
    newest: MergedModel
    reported: set[int] = field(default_factory=set)
    admitted: set[int] = field(default_factory=set)
    closed: RunClosed | None = None

    def fold(self, envelope: Envelope) -> None:
        """Applies the next record."""
        match envelope.event:
            case FragmentMerged() as event:
                self.newest = self.newest.after_merge(event)
            case RoundOpened(tokens=tokens):
                self.newest = replace(self.newest, tokens=tokens)
            case EvaluationReported() as event if event.dataset_digest == self.dataset_digest:
                self.reported.add(event.step)
                self.admitted.add(event.step)
            case RunClosed() as event:
                self.newest = replace(self.newest, tokens=event.tokens)
                self.closed = event

    def next_to_evaluate(self, is_caught_up: bool) -> MergedModel | None:
        """The initial model once, then always the newest: a slow evaluator skips steps.

        Returns None until the evaluator has caught up with the tape.
        """
        if not is_caught_up:
            return None
        if 0 not in self.reported:
            return self.opening
        if self.newest.step in self.reported:
            return None
        is_due = self.newest.step >= max(self.reported) + self.every_merges
        return self.newest if is_due or self.closed is not None else None

    @property
    def is_all_evaluated(self) -> bool:
        """Whether the run is closed and the final model's evaluation was sent."""
        return self.closed is not None and self.newest.step in self.reported

    @property
    def is_finished(self) -> bool:
        """Whether the run is closed and the final model's evaluation is on the tape."""
        return self.closed is not None and self.newest.step in self.admitted


def _with(values: tuple[Value, ...], index: int, value: Value) -> tuple[Value, ...]:
    return (*values[:index], value, *values[index + 1 :])
