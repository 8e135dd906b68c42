"""Event handlers for offers, and how offers and adoptions are settled in the state."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from operator import attrgetter

from decodiloco.protocol.pace import moving_average
from decodiloco.protocol.state import Learner, PendingOffer, RunState
from decodiloco.protocol.token_accounts import FragmentAccount, TokenFate
from streams.event_parts import Adoption
from streams.events import DeltaOffered, DeltaRefused
from streams.fast_dataclass import construct, replace

UNREPORTED_MAX = 4096  # superseded offers not yet in a WindowClosed event; older ones are dropped
# Reasons of DeltaRefused events whose token counters are not reliable.
UNTRUSTED_COUNTER_REASONS = ("counters", "old incarnation", "adopted")


def on_delta_offered(state: RunState, event: DeltaOffered) -> RunState:
    """Adds an admitted offer, which waits for the next window of its fragment.

    Adoptions made before the offer's step are applied before the offer, later ones after it. An
    older waiting offer of the same learner and fragment is superseded.
    """
    before, carry = state.learners[event.learner], state.config.adoption.carry
    adoptions = _sort_adoptions(event.adopted)
    versions, anchor_steps = _adopted_versions(before, adoptions)
    step = event.learner_step
    learner = replace(
        before,
        status="live",
        said=event.said,
        learner_step=max(before.learner_step, step, _last_step(adoptions)),
        tokens_trained=max(
            before.tokens_trained, event.tokens_trained, _tokens_trained_max(adoptions)
        ),
        # Uploads of different fragments finish in any order; the cursor must not go back.
        cursor=event.cursor if step >= before.learner_step else before.cursor,
        loss=event.loss if math.isfinite(event.loss) else None,
        step_seconds=moving_average(before.step_seconds, event.step_seconds),
        upload_seconds=moving_average(before.upload_seconds, event.upload_seconds),
        fetch_seconds=_fetch_average(before.fetch_seconds, event.adopted),
        adopted=versions,
        anchor_steps=anchor_steps,
        accounts=_updated_accounts(before, event, adoptions, state.position, carry),
        traffic=event.traffic or before.traffic,
        line=event.line or before.line,
        is_absent=False,
        work=event.work,
    )
    older = _older_offers(state, event)
    state = replace(
        state,
        learners={**state.learners, event.learner: learner},
        liveness_changed=state.liveness_changed if before.status == "live" else state.position,
        offers=state.offers.with_offer(_pending_offer(event, state.position)),
    )
    return supersede_offers(state, event.fragment, older) if older else state


def _updated_accounts(
    learner: Learner, event: DeltaOffered, adoptions: Sequence[Adoption], position: int, carry: bool
) -> tuple[FragmentAccount, ...]:
    """The accounts after this offer and the adoptions reported with it."""
    accounts, fragment, end = list(learner.accounts), event.fragment, event.tokens_trained
    begin, since = end - event.tokens, 0
    if adoptions and not carry:
        since = bisect_left(adoptions, event.learner_step, key=_learner_step)
        _apply_adoptions(accounts, adoptions[:since])
    account = accounts[fragment]
    if carry:  # an offer contains all work of its learner, so earlier work was overwritten
        account = account.with_adoption(begin)
    accounts[fragment] = account.with_offer(begin, end, position)
    if not carry:
        _apply_adoptions(accounts, adoptions[since:])
    return tuple(accounts)


def _older_offers(state: RunState, event: DeltaOffered) -> list[int]:
    """Positions of this learner's earlier offers for the fragment that still wait."""
    held = state.offers.of_fragment(event.fragment).values()
    ours = [offer.position for offer in held if offer.learner == event.learner]
    if not ours:  # the common case
        return ours
    # An offer in a closed window is being merged and cannot be superseded.
    waiting = [offer.position for offer in state.waiting_offers(event.fragment)]
    return [position for position in ours if position in waiting]


def _pending_offer(event: DeltaOffered, position: int) -> PendingOffer:
    return construct(
        PendingOffer,
        position=position,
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
    )


def on_delta_refused(state: RunState, event: DeltaRefused) -> RunState:
    """Records a refused offer: its message number is used, and its tokens count as offered.

    It is a sign of life as well.
    """
    before = state.learners.get(event.learner)
    # The offer of a replaced process says nothing about the incarnation that runs now.
    if before is None or event.incarnation != before.incarnation:
        return state
    revived = before.status == "lost"
    learner = replace(
        before,
        said=max(before.said, event.said),
        status="live" if revived else before.status,
    )
    is_trusted = not event.reason.startswith(UNTRUSTED_COUNTER_REASONS)
    # An offer may have been refused for naming a fragment that does not exist.
    if is_trusted and event.fragment < len(learner.accounts):
        account = learner.accounts[event.fragment].with_refusal(
            event.tokens_trained - event.tokens, event.tokens_trained, state.position
        )
        learner = _with_account(learner, event.fragment, account)
    return state.with_learner(learner, changes_liveness=revived)


def with_adoptions(learner: Learner, adoptions: Iterable[Adoption], carry: bool) -> Learner:
    """The learner after it adopted merged versions.

    With `carry` unmerged work is not overwritten; the next offer contains it.
    """
    adoptions = _sort_adoptions(tuple(adoptions))
    versions, anchor_steps = _adopted_versions(learner, adoptions)
    accounts = list(learner.accounts)
    if not carry:
        _apply_adoptions(accounts, adoptions)
    return replace(
        learner,
        adopted=versions,
        anchor_steps=anchor_steps,
        accounts=tuple(accounts),
        learner_step=max(learner.learner_step, _last_step(adoptions)),
        tokens_trained=max(learner.tokens_trained, _tokens_trained_max(adoptions)),
    )


def _adopted_versions(
    learner: Learner, adoptions: Sequence[Adoption]
) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Per fragment, the version in the live parameters and the step of its adoption."""
    if not adoptions:
        return learner.adopted, learner.anchor_steps
    versions, steps = list(learner.adopted), list(learner.anchor_steps)
    for each in adoptions:
        versions[each.fragment], steps[each.fragment] = each.version, each.learner_step
    return tuple(versions), tuple(steps)


def _apply_adoptions(accounts: list[FragmentAccount], adoptions: Sequence[Adoption]) -> None:
    """Updates the accounts of the fragments whose live work was overwritten."""
    for each in adoptions:
        accounts[each.fragment] = accounts[each.fragment].with_adoption(each.tokens_trained)


def _sort_adoptions(adoptions: Sequence[Adoption]) -> Sequence[Adoption]:
    """Adoptions in the order in which they were made."""
    return adoptions if len(adoptions) < 2 else sorted(adoptions, key=_adoption_order)


def _last_step(adoptions: Sequence[Adoption]) -> int:
    return adoptions[-1].learner_step if adoptions else 0  # adoptions are sorted by step


def _tokens_trained_max(adoptions: Sequence[Adoption]) -> int:
    return max([each.tokens_trained for each in adoptions]) if adoptions else 0


_learner_step = attrgetter("learner_step")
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


def settle_offers(state: RunState, ends: Iterable[tuple[int, TokenFate]]) -> RunState:
    """Removes pending offers, given with their fates, and settles their tokens."""
    learners, removed = dict(state.learners), []
    for position, fate in ends:
        offer = state.offers[position]
        learner = learners[offer.learner]
        account = learner.accounts[offer.fragment].settle(position, fate, offer.learner_step)
        learners[offer.learner] = _with_account(learner, offer.fragment, account)
        removed.append(offer)
    return replace(state, learners=learners, offers=state.offers.without(removed))


def _with_account(learner: Learner, fragment: int, account: FragmentAccount) -> Learner:
    accounts = list(learner.accounts)
    accounts[fragment] = account
    return replace(learner, accounts=tuple(accounts))


def _fetch_average(old: float | None, adoptions: Iterable[Adoption]) -> float | None:
    for adoption in adoptions:
        old = moving_average(old, adoption.fetch_seconds)
    return old
