"""Event handlers for offers, and how offers and adoptions are settled in the state."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from operator import attrgetter

from decodiloco.protocol.pace import moving_average
from decodiloco.protocol.state import Learner, PendingOffer, RunState
from decodiloco.protocol.token_accounts import FragmentAccount, TokenOutcome
from decodiloco.rules_versions import rules_of
from streams.event_parts import Adoption
from streams.events import DeltaOffered, DeltaRefused
from streams.value import replace

# Bounds the superseded offers that wait to be named in a WindowClosed, which pile up while no
# window closes. Older ones are never reported.
UNREPORTED_MAX = 4096
# Reasons of DeltaRefused events whose token counters are not reliable.
UNTRUSTED_COUNTER_REASONS = ("counters", "old incarnation", "adopted")


def on_delta_offered(state: RunState, event: DeltaOffered) -> RunState:
    """Adds an admitted offer, which waits for the next window of its fragment.

    Adoptions made before the offer's step are applied before the offer, later ones after it. An
    older waiting offer of the same learner and fragment is superseded.
    """
    before, carry = state.learners[event.learner], state.config.adoption.carry
    step, end, fragment = event.learner_step, event.tokens_trained, event.fragment
    earlier: list[Adoption] = []
    later: list[Adoption] = []
    fetch_seconds = before.fetch_seconds
    for each in event.adopted:
        (earlier if each.learner_step < step else later).append(each)
        fetch_seconds = moving_average(fetch_seconds, each.fetch_seconds)
    learner = with_adoptions(before, earlier, carry)
    accounts = list(learner.accounts)
    # Under carry an offer contains all unmerged work of its learner. So whatever precedes it and is
    # still open was overwritten, as by a healing.
    if carry:
        accounts[fragment] = accounts[fragment].with_adoption(end - event.tokens)
    accounts[fragment] = accounts[fragment].with_offer(end - event.tokens, end, state.position)
    learner = replace(
        learner,
        status="live",
        said=event.said,
        learner_step=max(learner.learner_step, step),
        tokens_trained=max(learner.tokens_trained, end),
        # Uploads of different fragments finish in any order; the cursor must not go back.
        cursor=event.cursor if step >= before.learner_step else before.cursor,
        loss=event.loss if math.isfinite(event.loss) else None,
        step_seconds=moving_average(before.step_seconds, event.step_seconds),
        upload_seconds=moving_average(before.upload_seconds, event.upload_seconds),
        fetch_seconds=fetch_seconds,
        accounts=tuple(accounts),
        traffic=event.traffic or before.traffic,
        line=event.line or before.line,
        is_absent=False,
        work=event.work,
    )
    older = _older_offers(state, fragment, event.learner)
    state = replace(
        state,
        learners={**state.learners, event.learner: with_adoptions(learner, later, carry)},
        liveness_changed=state.liveness_changed if before.status == "live" else state.position,
        offers=state.offers.with_offer(
            _pending_offer(state, event, learner.anchor_steps[fragment])
        ),
    )
    return supersede_offers(state, fragment, older) if older else state


def _older_offers(state: RunState, fragment: int, learner: str) -> list[int]:
    """Positions of this learner's earlier offers for the fragment that still wait."""
    held = state.offers.of_fragment(fragment).values()
    ours = [offer.position for offer in held if offer.learner == learner]
    # An offer in a closed window is being merged and cannot be superseded.
    if ours and (round_ := state.round_of(fragment)):
        return [position for position in ours if position not in round_.offers]
    return ours


def _pending_offer(state: RunState, event: DeltaOffered, base_step: int) -> PendingOffer:
    # True if more than half of the steps were trained before the base version was applied.
    is_carried = 2 * (event.learner_step - base_step) < event.inner_steps
    return PendingOffer(
        position=state.position,
        learner=event.learner,
        incarnation=event.incarnation,
        round=event.round,
        fragment=event.fragment,
        base_version=event.base_version,
        learner_step=event.learner_step,
        inner_steps=event.inner_steps,
        tokens=event.tokens,
        manifest=event.manifest,
        cooldown=event.cooldown,
        low_rate=event.low_rate,
        is_carried=is_carried and rules_of(state.rules).compares_like_ages,
    )


def on_delta_refused(state: RunState, event: DeltaRefused) -> RunState:
    """Records a refused offer: its sequence number is used, and its tokens count as submitted.

    Like any message, it makes a lost learner live again.
    """
    before = state.learners.get(event.learner)
    # The offer of a replaced process says nothing about the incarnation that runs now.
    if before is None or event.incarnation != before.incarnation:
        return state
    revived = before.status == "lost"
    learner = replace(
        before, said=max(before.said, event.said), status="live" if revived else before.status
    )
    is_trusted = not event.reason.startswith(UNTRUSTED_COUNTER_REASONS)
    # An offer may have been refused for naming a fragment that does not exist.
    if is_trusted and event.fragment < len(learner.accounts):
        account = learner.accounts[event.fragment].with_refusal(
            event.tokens_trained - event.tokens, event.tokens_trained, state.position
        )
        learner = _with_account(learner, event.fragment, account)
    return state.with_learner(learner, changes_liveness=revived)


def with_adoptions(learner: Learner, adoptions: Sequence[Adoption], carry: bool) -> Learner:
    """The learner after it applied merged versions.

    With `carry` unmerged work is not overwritten; the next offer contains it.
    """
    if not adoptions:
        return learner
    versions, steps = list(learner.adopted), list(learner.anchor_steps)
    accounts, tokens = list(learner.accounts), learner.tokens_trained
    for each in sorted(adoptions, key=_adoption_order) if len(adoptions) > 1 else adoptions:
        fragment, tokens = each.fragment, max(tokens, each.tokens_trained)
        versions[fragment], steps[fragment] = each.version, each.learner_step
        if not carry:
            accounts[fragment] = accounts[fragment].with_adoption(each.tokens_trained)
    return replace(
        learner,
        adopted=tuple(versions),
        anchor_steps=tuple(steps),
        accounts=tuple(accounts),
        learner_step=max(learner.learner_step, steps[fragment]),  # the last adoption is the newest
        tokens_trained=tokens,
    )


_adoption_order = attrgetter("learner_step", "fragment", "version")


def supersede_offers(state: RunState, fragment: int, positions: Iterable[int]) -> RunState:
    """Discards waiting offers; the fragment's next WindowClosed event reports them."""
    removed = tuple(positions)
    state = settle_offers(state, ((position, "superseded") for position in removed))
    unreported = (*state.superseded, *((position, fragment) for position in removed))
    return replace(state, superseded=unreported[-UNREPORTED_MAX:])


def drop_quarantined_offers(state: RunState) -> RunState:
    """Leaves out the waiting offers of quarantined learners.

    Offers in a closed window stay: its merge is under way and will name each of them.
    """
    inside = frozenset(position for each in state.rounds.values() for position in each.offers)
    removed = [
        position
        for position, offer in state.offers.items()
        if position not in inside and state.learners[offer.learner].status == "quarantined"
    ]
    return settle_offers(state, ((position, "left_out") for position in removed))


def keep_newest_offers(state: RunState, fragment: int) -> RunState:
    """Keeps only the newest waiting offer of each learner, as a window requires."""
    waiting = state.waiting_offers(fragment)
    newest: dict[str, int] = {}
    for offer in waiting:
        newest[offer.learner] = max(offer.position, newest.get(offer.learner, 0))
    older = sorted(o.position for o in waiting if o.position < newest[o.learner])
    return supersede_offers(state, fragment, older)


def settle_offers(state: RunState, ends: Iterable[tuple[int, TokenOutcome]]) -> RunState:
    """Removes pending offers, given with their outcomes, and settles their tokens."""
    learners, removed = dict(state.learners), []
    for position, outcome in ends:
        offer = state.offers[position]
        learner = learners[offer.learner]
        account = learner.accounts[offer.fragment].settle(position, outcome, offer.learner_step)
        learners[offer.learner] = _with_account(learner, offer.fragment, account)
        removed.append(offer)
    return replace(state, learners=learners, offers=state.offers.without(removed))


def _with_account(learner: Learner, fragment: int, account: FragmentAccount) -> Learner:
    accounts = list(learner.accounts)
    accounts[fragment] = account
    return replace(learner, accounts=tuple(accounts))
