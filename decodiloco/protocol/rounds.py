"""Event handlers for rounds: opened, closed, merged or abandoned.

`apply_penalties` updates the penalty points of a learner's incarnation from the result of a merge:

- A delta that was left out because of its contents adds 4 points, which are one strike.
- A merged delta whose direction was suspect adds 1 point; any other merged delta removes 1.
- With `one_strike_per_stretch`, a stretch of work adds at most 4 points over all its offers.
- With `discounts_stale_deltas`, direction adds none if the delta or most of its window is stale.
- From 8 points on, deltas with a suspect direction are left out.
- After `gates.strikes` strikes the incarnation is quarantined.
- A new incarnation starts without points.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from decodiloco.merge.gates import DIRECTION, STORE_REASONS
from decodiloco.protocol import bandwidth, offers
from decodiloco.protocol.pace import awaited_learners, moving_average, next_timeout_points
from decodiloco.protocol.shares import participation_of
from decodiloco.protocol.state import FragmentVersion, Learner, PendingOffer, Round, RunState
from decodiloco.protocol.token_accounts import TokenOutcome
from decodiloco.rules_versions import rules_of
from streams.event_parts import LeftOut
from streams.events import FragmentMerged, MergeAbandoned, RoundOpened, WindowClosed
from streams.value import replace

# A strike weighs four suspect deltas, since a healthy learner also has a suspect one now and then.
STRIKE_POINTS = 4
# This lies above the 5 points that healthy learners reached (docs/explanation/gates.md), and below
# the default quarantine at 12.
DISTRUST_POINTS = 2 * STRIKE_POINTS
# With `gates.strikes = 0` nobody is quarantined, and the points would grow without a limit.
PENALTY_POINTS_MAX = 1000
# Deltas count as equally old while their training times differ by at most this factor. It lies
# halfway to a delta that has missed a merge, which spans twice the time.
EVEN_SPAN_RATIO = 1.5
# A stretch ends after this many times H steps. Otherwise a learner that carries its bad steps along
# forever would get only one strike.
STRETCH_CYCLES_MAX = 8


def on_round_opened(state: RunState, event: RoundOpened) -> RunState:
    """Starts collecting offers for a round."""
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
    """Fixes the offers of a round. The event also reports superseded offers."""
    round_ = state.rounds[event.round]
    assert round_.is_open, "a window closes once"
    held = state.offers.of_fragment(round_.fragment)
    assert all(position in held for position in event.offers), "offers are of this fragment"
    window = [held[position] for position in event.offers]
    distrusted = tuple(
        [each.position for each in window if _points_of(state, each) >= DISTRUST_POINTS]
    )
    present = {each.learner for each in window}
    reported = frozenset(event.superseded)
    absent = _newly_absent(state, round_)
    return replace(
        state,
        learners={**state.learners, **absent} if absent else state.learners,
        rounds={
            **state.rounds,
            event.round: replace(
                round_,
                offers=event.offers,
                distrusted=distrusted,
                unlike=_unlike_offers(state, window),
                attendance=participation_of(state, round_.fragment, present),
                closed_at=state.position,
                # 0 stands for the quorum at run creation, which `RunState.merge_quorum` then uses.
                lowered_quorum=0 if state.quorum == state.opening.run.quorum else state.quorum,
            ),
        },
        superseded=tuple(pair for pair in state.superseded if pair[0] not in reported),
        timings=replace(
            state.timings,
            quorum_seconds=moving_average(state.timings.quorum_seconds, event.quorum_seconds),
            vain_points=next_timeout_points(state, bool(absent)),
        ),
    )


def _unlike_offers(state: RunState, window: Sequence[PendingOffer]) -> tuple[int, ...]:
    """The offers that are too old to be compared in direction with the rest of their window.

    A learner with a strike gets no such exemption: its next delta still contains the excluded
    steps, and must be judged again.
    """
    sound = [each for each in window if _points_of(state, each) < STRIKE_POINTS]
    old = [x for x in sound if x.is_carried or x.base_version < state.fragments[x.fragment].version]
    if not (old and rules_of(state.rules).compares_like_ages):
        return ()
    # On slow connections all are equally old, unless one spans more versions than another.
    spans = [x.inner_steps * (state.learners[x.learner].step_seconds or 0.0) for x in sound]
    ages = frozenset((each.base_version, each.is_carried) for each in sound)
    is_even = len(ages) == 1 and max(spans) <= EVEN_SPAN_RATIO * min(spans)
    return () if is_even else tuple(each.position for each in old)


def _newly_absent(state: RunState, round_: Round) -> dict[str, Learner]:
    """The learners for which this window timed out.

    They are probably paused, so later windows do not wait until they have submitted a delta again.
    """
    answered = {offer.learner for offer in offers_for_round(state, round_)}
    if len(answered) == len(state.learners) or not rules_of(state.rules).fits_bandwidth:
        return {}
    return {
        learner.id: replace(learner, is_absent=True)
        for learner in awaited_learners(state)
        if learner.id not in answered
    }


def on_fragment_merged(state: RunState, event: FragmentMerged) -> RunState:
    """Sets the new version of a fragment and settles the round's offers."""
    round_ = state.rounds[event.round]
    assert not round_.is_open, "only a closed round is merged"
    assert event.version == state.fragments[event.fragment].version + 1
    assert event.step == state.step + 1
    assert frozenset(event.doubted) <= frozenset(event.contributions)
    # Penalties look up the offers, which settling removes.
    state = apply_penalties(state, round_, event.contributions, event.doubted, event.left_out)
    state = offers.settle_offers(state, _offer_outcomes(event.contributions, event.left_out))
    fragments = list(state.fragments)
    fragments[event.fragment] = version_made_by(event)
    return replace(
        state,
        step=event.step,
        fragments=tuple(fragments),
        rounds=_without_round(state.rounds, event.round),
        timings=replace(
            state.timings,
            merge_seconds=moving_average(state.timings.merge_seconds, event.merge_seconds),
        ),
    )


def version_made_by(merge: FragmentMerged) -> FragmentVersion:
    return FragmentVersion(
        version=merge.version,
        parameters=merge.parameters,
        momentum=merge.momentum,
        report=merge.report,
        round=merge.round,
        residual=merge.residual,
    )


def on_merge_abandoned(state: RunState, event: MergeAbandoned) -> RunState:
    """Reopens a round in which too few offers passed the checks.

    Offers that passed still count, unless their learner has made a newer one.
    """
    round_ = state.rounds[event.round]
    assert not round_.is_open, "only a closed round is abandoned"
    state = apply_penalties(state, round_, (), (), event.left_out)
    state = offers.settle_offers(state, _offer_outcomes((), event.left_out))
    again = replace(
        round_,
        offers=(),
        distrusted=(),
        unlike=(),
        closed_at=0,
        lowered_quorum=0,
        since=state.position,
    )
    state = replace(state, rounds={**state.rounds, event.round: again})
    # While the window was closed, its offers were exempt from superseding and from quarantine.
    return offers.drop_quarantined_offers(offers.keep_newest_offers(state, round_.fragment))


def offers_for_round(state: RunState, round_: Round) -> tuple[PendingOffer, ...]:
    """The waiting offers made for this round; they count for its quorum."""
    return tuple(
        offer for offer in state.waiting_offers(round_.fragment) if offer.round == round_.number
    )


def _offer_outcomes(
    merged: Iterable[int], left_out: Iterable[LeftOut]
) -> Iterator[tuple[int, TokenOutcome]]:
    """The outcome of each offer of a merge."""
    for position in merged:
        yield position, "merged"
    for each in left_out:
        yield each.position, "left_out"


def _without_round(open_rounds: Mapping[int, Round], number: int) -> dict[int, Round]:
    return {key: round_ for key, round_ in open_rounds.items() if key != number}


def apply_penalties(
    state: RunState,
    round_: Round,
    merged: Iterable[int],
    doubted: Iterable[int],
    left_out: Iterable[LeftOut],
) -> RunState:
    """Updates the points after a merge of the round's offers, which are not settled yet."""
    suspects, left_out = frozenset(doubted), tuple(left_out)
    if not (suspects or left_out or any(each.marks for each in state.learners.values())):
        return state  # the common case: nobody has points
    stale = [position for position in round_.offers if state.versions_behind(position)]
    # Healthy stale and fresh deltas can oppose each other. So a stale one earns no points for its
    # direction, and neither does a fresh one that a stale majority outvotes.
    excused = round_.offers if 2 * len(stale) > len(round_.offers) else stale
    for position in merged:
        if position not in suspects:
            state = _add_points(state, position, -1, "")
        elif position not in excused:
            state = _add_points(state, position, 1, "direction: doubted")
    for each in left_out:
        is_excused = each.reason.startswith(DIRECTION) and each.position in excused
        # A blob that is missing, unreachable or corrupt may be the fault of the store.
        if not (each.reason.startswith(STORE_REASONS) or is_excused):
            state = _add_points(state, each.position, STRIKE_POINTS, each.reason)
    return state


def _points_of(state: RunState, offer: PendingOffer) -> int:
    """The penalty points of the offer's incarnation; 0 if a newer one has replaced it."""
    learner = state.learners[offer.learner]
    return learner.marks if learner.incarnation == offer.incarnation else 0


def is_due_for_quarantine(state: RunState, learner: Learner) -> bool:
    """Whether the incarnation has as many strikes as the run allows."""
    strikes = state.config.gates.strikes
    return strikes > 0 and learner.marks >= STRIKE_POINTS * strikes


def _add_points(state: RunState, position: int, points: int, why: str) -> RunState:
    """Adds points if the offer is from the learner's newest incarnation."""
    offer = state.offers[position]
    learner = state.learners[offer.learner]
    # An offer can outlive its incarnation, and the restarted learner begins without points.
    if learner.incarnation != offer.incarnation or not (points > 0 or learner.marks):
        return state
    # One bad step is in the delta of every fragment, and would otherwise earn a strike for each.
    if rules_of(state.rules).one_strike_per_stretch and points > 0:
        if _is_new_stretch(learner, offer, state.config.inner_steps):
            marks_max = learner.marks + STRIKE_POINTS
            learner = replace(learner, marked_step=offer.learner_step, marks_max=marks_max)
        points = min(points, learner.marks_max - learner.marks)
    learner = replace(
        learner,
        marks=min(PENALTY_POINTS_MAX, max(0, learner.marks + points)),
        marked_for=why or learner.marked_for,
    )
    return state.with_learner(learner)


def _is_new_stretch(learner: Learner, offer: PendingOffer, inner_steps: int) -> bool:
    """Whether an offer ends `inner_steps` after the last penalized stretch and has none of it."""
    later_steps = offer.learner_step - learner.marked_step
    if not learner.marks_max or later_steps >= STRETCH_CYCLES_MAX * inner_steps:
        return True
    return later_steps >= max(inner_steps, offer.inner_steps)


def cycle_steps_of(state: RunState, round_: Round) -> int:
    """H if deltas are weighted by their tokens, or 0 for the paper's weights.

    A divided batch never uses the paper's weights. They are quadratic in the tokens, so a learner
    with a third of another's batch would get a ninth of its weight.
    """
    settings = state.settings_of(round_.number)
    return settings.inner_steps if settings.outer.weighs_by_length or settings.divides_batch else 0
