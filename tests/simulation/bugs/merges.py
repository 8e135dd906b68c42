"""Bugs in merges, their gates and the quarantine."""

from dataclasses import replace
from itertools import count

import numpy as np

from decodiloco.merge import direction, gates, merge_pass, tensor_compiled
from decodiloco.merge.order import MergedFragment
from decodiloco.merge.outer_steps import warmup
from decodiloco.merger import request as merge_request
from decodiloco.merger import service as jobs
from decodiloco.protocol import commands, draft_events, machine, merge_input, rounds
from decodiloco.protocol.penalties import STRIKE_POINTS
from tests.simulation.bugs.registry import after, around, bug, constant, given

WRONG_RESULT = "merged from these bytes"


@bug(WRONG_RESULT)
def weight_of_steps():
    """A weight comes from the learner's step, not from its tokens."""

    def wrong(contribution, state, round_, offer):
        return replace(contribution(state, round_, offer), tokens=offer.learner_step)

    yield around(merge_input, "_contribution", wrong)


@bug(WRONG_RESULT)
def no_momentum():
    """Each outer step starts without momentum."""
    yield around(tensor_compiled, "_step_tile", lambda step, before: step((before[0], None)))


@bug(WRONG_RESULT)
def warmup_never_ends():
    """The steps of earlier merges are not counted."""
    yield constant(rounds, "_merged_steps_after", {})


@bug(WRONG_RESULT)
def momentum_at_any_step():
    """The momentum comes although the steps are large for the weights."""
    yield constant(warmup, "_calm_fraction", 1.0)


@bug("no machine stumbles")
def not_finite_passes():
    """Deltas are added up without any check."""
    yield constant(gates, "check_header", None)
    yield constant(gates, "check_squares", None)
    yield constant(gates, "check_norm", None)


@bug(WRONG_RESULT)
def no_clip():
    """No delta's norm is clipped."""
    yield given(merge_pass, "plan_merge", "clipping", lambda old: replace(old, norm_clip=None))


@bug("bytes before words")
def event_before_blobs():
    """A merge is recorded before its momentum and report are stored."""
    yield after(MergedFragment, "blobs", lambda blobs: blobs[:1])


@bug("same bytes from all")
def merge_by_chance():
    """A repeated merge gives different bytes."""
    calls = count()

    def wrong(step, *arguments):
        *arrays, (lr, mu) = arguments
        return step(*arrays, (np.float32(lr * (1 + 1e-6 * (next(calls) % 7))), mu))

    yield around(tensor_compiled, "_step_tile", wrong)


@bug(WRONG_RESULT)
def gate_skipped():
    """No delta is compared with the others: whatever is finite is merged."""
    yield constant(direction, "find_outlier", None)
    yield constant(gates, "check_norm", None)


@bug("state as told")
def strikes_not_reset():
    """A new incarnation inherits the penalty points of the last."""

    def wrong(fold, state, event):
        before = state.learners.get(event.learner)
        state = fold(state, event)
        learner = replace(state.learners[event.learner], marks=before.marks if before else 0)
        return replace(state, learners={**state.learners, event.learner: learner})

    yield around(machine, "_on_learner_joined", wrong)


@bug("quarantined for strikes")
def struck_too_early():
    """A learner is quarantined at its first strike."""
    yield commands, "is_due_for_quarantine", lambda _, learner, *__: learner.marks >= STRIKE_POINTS


@bug("no machine stumbles")
def answer_of_another_order():
    """A merger identifies a job by its fragment alone, and the leader records any answer."""

    def wrong(digest, request):
        return digest(str(merge_request.decode_order(request).fragment).encode())

    yield around(jobs, "blake3", wrong)
    yield constant(merge_request, "result_error", None)


@bug(WRONG_RESULT)
def settings_of_its_own():
    """A merger ignores the outer learning rate of the request."""
    yield after(
        jobs, "decode_order", lambda order: replace(order, settings=replace(order.settings, lr=1.0))
    )


@bug("honest norms pass", faults=(), rules_min=4)
def every_norm_is_extreme():
    """The norm gate takes a delta for a thousand times as long as it is."""
    yield around(gates, "check_norm", lambda check, norm: check(1000 * norm))


@bug("participation as reported", faults=(), rules_min=4)
def absence_counts_twice():
    """A window that lacks a learner has too low an attendance, and so too short an outer step."""
    yield after(rounds, "participation_of", lambda share: max(0.1, share * share))


@bug("participation as reported", faults=(), rules_min=5)
def one_takes_the_batch():
    """A round gives the whole batch to the first learner."""
    yield constant(draft_events, "shares_of", (10_000,))


@bug("stale verdicts are rare", faults=(), rules_min=5)
def ages_are_ignored():
    """The direction gate lets deltas outvote one of another age."""
    yield constant(rounds, "_unlike_deltas", ())
