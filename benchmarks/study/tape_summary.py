"""Derives duration, merges, merged tokens and goodput from a tape. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.state import RunState
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.events import FragmentMerged, LearnerJoined, RoundOpened, RunClosing


@dataclass(frozen=True, slots=True)
class TapeSummary:
    """Covers the first round to `RunClosing`; `merged_share` and `tokens` cover the whole tape.

    `steps_between` is the mean number of steps between two versions of a fragment, and
    `goodput_share` the share of time spent training. Both count base learners only.
    """

    elapsed_seconds: float
    merges: int
    per_merge: float
    steps_between: float
    goodput_share: float
    merged_share: float
    tokens: int
    incarnations: int


def summarize_tape(
    records: Sequence[Envelope], opening: Opening, step_seconds: Sequence[float]
) -> TapeSummary:
    """`step_seconds` has the step times of the base learners `l00`, `l01`, ..."""
    state = initial_state(opening)
    closing: RunState | None = None
    first = last = 0.0
    contributors: list[int] = []
    incarnations = 0
    for envelope in records:
        state = fold(state, envelope)
        match envelope.event:
            case RoundOpened(round=1):
                first = envelope.time_seconds
            case RunClosing():
                closing, last = state, envelope.time_seconds
            case FragmentMerged(contributions=offers):
                contributors.append(len(offers))
            case LearnerJoined():
                incarnations += 1
            case _:
                pass
    assert closing is not None, "a synthetic tape must contain RunClosing"
    base = [closing.learners[f"l{number:02}"] for number in range(len(step_seconds))]
    steps = math.fsum(learner.learner_step for learner in base) / len(base)
    versions = math.fsum(closing.versions) / len(closing.versions)
    return TapeSummary(
        elapsed_seconds=last - first,
        merges=len(contributors),
        per_merge=sum(contributors) / max(1, len(contributors)),
        steps_between=steps / max(1.0, versions),
        goodput_share=_training_seconds(closing, step_seconds) / (len(base) * (last - first)),
        merged_share=_merged_share(state),
        tokens=state.tokens,
        incarnations=incarnations,
    )


def _training_seconds(state: RunState, step_seconds: Sequence[float]) -> float:
    """The total training time of the base learners, with each step weighted by its batch size."""
    run = state.config
    step_tokens = run.training.batch_sequences * run.model.context
    return math.fsum(
        state.learners[f"l{number:02}"].tokens_trained / step_tokens * seconds
        for number, seconds in enumerate(step_seconds)
    )


def _merged_share(state: RunState) -> float:
    fragments = range(len(state.fragments))
    merged = sum(
        learner.token_fates(fragment)["merged"]
        for learner in state.learners.values()
        for fragment in fragments
    )
    return merged / max(1, state.tokens * len(fragments))
