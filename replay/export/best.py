"""Finds the merge with the lowest held-out loss on a tape."""

from __future__ import annotations

from contextlib import closing

from decodiloco.store.run.kept_states import KeptStates
from replay.errors import BeyondHorizon, NotReached
from replay.progress import Notify
from replay.state.rebuild import opening_event, read_opening
from replay.tape.source import TapeSource
from streams.events import EvaluationReported


def best_evaluation(source: TapeSource, note: Notify) -> EvaluationReported:
    """The first evaluation with the lowest loss on the held-out text that was used last.

    Raises NotReached if there is none, and BeyondHorizon if retention deleted its state.
    """
    envelopes = source.envelopes()
    opened = opening_event(next(envelopes, None), source)
    with closing(source.open_store(opened)) as store:
        kept = KeptStates(read_opening(store, opened).step)
    run, evaluations = opened.run, []
    for envelope in envelopes:
        kept.add(envelope)
        if type(envelope.event) is EvaluationReported:
            evaluations.append(envelope.event)
    if not evaluations:
        raise NotReached(
            f"run {run} has no evaluation on its tape, so no merge is the best. Export the newest "
            f"without --best, or a kept state with --merge ({kept.describe()})"
        )
    text = evaluations[-1].dataset_digest
    comparable = [each for each in evaluations if each.dataset_digest == text]
    if len(comparable) < len(evaluations):
        note("the run was evaluated on several texts; only losses on the last one are compared")
    best, *others = sorted(comparable, key=lambda each: each.loss)
    if kept.has(best.step):
        return best
    second = next((each for each in others if kept.has(each.step)), None)
    advice = (
        f"The best kept one is --merge {second.step}, with loss {second.loss:.4f}"
        if second
        else f"No evaluated state is kept; choose one with --merge ({kept.describe()})"
    )
    raise BeyondHorizon(
        f"run {run}: merge {best.step} has the lowest held-out loss, {best.loss:.4f}, but "
        f"retention deleted its state. {advice}"
    )
