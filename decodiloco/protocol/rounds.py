"""Event handlers for rounds: opened, closed, merged or abandoned.

The merge of a closed window's deltas gives the fragment's next version. If too few of them pass the
gates, the merge is abandoned and the round collects again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from decodiloco.protocol import bandwidth, pending_deltas
from decodiloco.protocol.pace import awaited_learners, moving_average, next_timeout_points
from decodiloco.protocol.penalties import DISTRUST_POINTS, STRIKE_POINTS, apply_penalties, points_of
from decodiloco.protocol.shares import participation_of
from decodiloco.protocol.state import (
    TOKENS_MAX,
    FragmentVersion,
    Learner,
    PendingDelta,
    Round,
    RunState,
)
from decodiloco.protocol.token_accounts import TokenOutcome
from decodiloco.rules_versions import rules_of
from streams.event_parts import LeftOut
from streams.events import FragmentMerged, MergeAbandoned, RoundOpened, WindowClosed
from streams.value import replace

# Deltas count as equally old while their training times differ by at most this factor. It lies
# halfway to a delta that has missed a merge, which spans twice the time.
EVEN_SPAN_RATIO = 1.5


def on_round_opened(state: RunState, event: RoundOpened) -> RunState:
    """Starts collecting deltas for a round."""
    assert event.round == state.next_round, "rounds open in order"
    assert state.round_of(event.fragment) is None, "a fragment has one round at a time"
    assert event.version == state.fragments[event.fragment].version + 1
    round_ = Round(
        number=event.round,
        fragment=event.fragment,
        version=event.version,
        since=state.position,
        grace_seconds_max=event.grace_seconds_max,
    )
    return replace(
        bandwidth.review_bandwidth(state, event.round),
        rounds={**state.rounds, event.round: round_},
        next_round=event.round + 1,
        last_opened=state.position,
    )


def on_window_closed(state: RunState, event: WindowClosed) -> RunState:
    """Fixes which deltas take part in a round's merge, and all else that the merge depends on.

    It also marks the learners that failed to answer, and forgets the superseded deltas that the
    event has reported.
    """
    round_ = state.rounds[event.round]
    assert round_.is_open, "a window closes once"
    pending = state.offers.of_fragment(round_.fragment)
    assert all(position in pending for position in event.offers), "offers are of this fragment"
    window = [pending[position] for position in event.offers]
    distrusted = [delta.position for delta in window if points_of(state, delta) >= DISTRUST_POINTS]
    present = {delta.learner for delta in window}
    closed_round = replace(
        round_,
        offers=event.offers,
        distrusted=tuple(distrusted),
        unlike=_unlike_deltas(state, window),
        attendance=participation_of(state, round_.fragment, present),
        closed_at=state.position,
        # 0 stands for the quorum at run creation, which `RunState.merge_quorum` then uses.
        lowered_quorum=0 if state.quorum == state.opening.run.quorum else state.quorum,
    )
    reported = frozenset(event.superseded)
    absent = _newly_absent(state, round_)
    return replace(
        state,
        learners={**state.learners, **absent} if absent else state.learners,
        rounds={**state.rounds, event.round: closed_round},
        superseded=tuple(pair for pair in state.superseded if pair[0] not in reported),
        timings=replace(
            state.timings,
            quorum_seconds=moving_average(state.timings.quorum_seconds, event.quorum_seconds),
            vain_points=next_timeout_points(state, bool(absent)),
        ),
    )


def _unlike_deltas(state: RunState, window: Sequence[PendingDelta]) -> tuple[int, ...]:
    """The deltas that are too old to be compared in direction with the rest of their window.

    A learner with a strike gets no such exemption: its next delta still contains the excluded
    steps, and must be judged again.
    """
    sound = [delta for delta in window if points_of(state, delta) < STRIKE_POINTS]
    old = [
        delta
        for delta in sound
        if delta.is_carried or delta.base_version < state.fragments[delta.fragment].version
    ]
    if not (old and rules_of(state.rules).compares_like_ages):
        return ()
    # On slow connections all are equally old, unless one spans more versions than another.
    trained_seconds = [
        delta.inner_steps * (state.learners[delta.learner].step_seconds or 0.0) for delta in sound
    ]
    ages = frozenset((delta.base_version, delta.is_carried) for delta in sound)
    is_even = len(ages) == 1 and max(trained_seconds) <= EVEN_SPAN_RATIO * min(trained_seconds)
    return () if is_even else tuple(delta.position for delta in old)


def _newly_absent(state: RunState, round_: Round) -> dict[str, Learner]:
    """The learners for which this window timed out, by id and marked as absent.

    They are probably paused, so later windows do not wait until they have submitted a delta again.
    """
    answered = {delta.learner for delta in deltas_for_round(state, round_)}
    if len(answered) == len(state.learners) or not rules_of(state.rules).fits_bandwidth:
        return {}
    return {
        learner.id: replace(learner, is_absent=True)
        for learner in awaited_learners(state)
        if learner.id not in answered
    }


def on_fragment_merged(state: RunState, event: FragmentMerged) -> RunState:
    """Sets the new version of a fragment and settles the round's deltas."""
    round_ = state.rounds[event.round]
    assert not round_.is_open, "only a closed round is merged"
    assert event.version == state.fragments[event.fragment].version + 1
    assert event.step == state.step + 1
    assert frozenset(event.doubted) <= frozenset(event.contributions)
    # The count and the penalties look up the deltas, which settling removes.
    merged_steps = _merged_steps_after(state, round_, event.contributions)
    state = apply_penalties(state, round_, event.contributions, event.doubted, event.left_out)
    state = pending_deltas.settle_deltas(
        state, _delta_outcomes(event.contributions, event.left_out)
    )
    fragments = list(state.fragments)
    fragments[event.fragment] = version_made_by(event)
    return replace(
        state,
        step=event.step,
        fragments=tuple(fragments),
        merged_steps=merged_steps,
        rounds=_without_round(state.rounds, event.round),
        timings=replace(
            state.timings,
            merge_seconds=moving_average(state.timings.merge_seconds, event.merge_seconds),
        ),
    )


def _merged_steps_after(
    state: RunState, round_: Round, contributions: Sequence[int]
) -> Mapping[int, int]:
    """`RunState.merged_steps` with the steps of this merge.

    They are the deltas' mean by tokens, so a straggler hardly counts, times the participation, so
    learners that are merged in turns count their steps once.
    """
    if not rules_of(state.rules).counts_merged_steps:
        return state.merged_steps
    deltas = [state.offers[position] for position in contributions]
    tokens = sum(delta.tokens for delta in deltas)
    mean_steps = sum(delta.tokens * delta.inner_steps for delta in deltas) / tokens
    steps = state.merged_steps.get(round_.fragment, 0) + round(round_.attendance * mean_steps)
    return {**state.merged_steps, round_.fragment: min(TOKENS_MAX, steps)}


def version_made_by(merge: FragmentMerged) -> FragmentVersion:
    """The state's entry for the version that this merge has made."""
    return FragmentVersion(
        version=merge.version,
        parameters=merge.parameters,
        momentum=merge.momentum,
        report=merge.report,
        round=merge.round,
        residual=merge.residual,
    )


def on_merge_abandoned(state: RunState, event: MergeAbandoned) -> RunState:
    """Reopens a round in which too few deltas passed the checks.

    Deltas that passed still count, unless their learner has made a newer one.
    """
    round_ = state.rounds[event.round]
    assert not round_.is_open, "only a closed round is abandoned"
    state = apply_penalties(state, round_, (), (), event.left_out)
    state = pending_deltas.settle_deltas(state, _delta_outcomes((), event.left_out))
    reopened = replace(
        round_,
        offers=(),
        distrusted=(),
        unlike=(),
        closed_at=0,
        lowered_quorum=0,
        since=state.position,
    )
    state = replace(state, rounds={**state.rounds, event.round: reopened})
    # While the window was closed, its deltas were exempt from superseding and from quarantine.
    state = pending_deltas.keep_newest_deltas(state, round_.fragment)
    return pending_deltas.drop_quarantined_deltas(state)


def deltas_for_round(state: RunState, round_: Round) -> tuple[PendingDelta, ...]:
    """The waiting deltas made for this round; they count for its quorum."""
    return tuple(
        delta for delta in state.waiting_offers(round_.fragment) if delta.round == round_.number
    )


def _delta_outcomes(
    merged: Iterable[int], left_out: Iterable[LeftOut]
) -> Iterator[tuple[int, TokenOutcome]]:
    """The outcome of each delta of a merge."""
    for position in merged:
        yield position, "merged"
    for excluded in left_out:
        yield excluded.position, "left_out"


def _without_round(open_rounds: Mapping[int, Round], number: int) -> dict[int, Round]:
    return {key: round_ for key, round_ in open_rounds.items() if key != number}


def cycle_steps_of(state: RunState, round_: Round) -> int:
    """H if deltas are weighted by their tokens, or 0 for the paper's weights.

    A divided batch never uses the paper's weights. They are quadratic in the tokens, so a learner
    with a third of another's batch would get a ninth of its weight.
    """
    settings = state.settings_of(round_.number)
    weighs_by_tokens = settings.outer.weighs_by_length or settings.divides_batch
    return settings.inner_steps if weighs_by_tokens else 0
