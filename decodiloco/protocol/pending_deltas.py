"""Adds submitted deltas to the state, and removes them when their outcome is known.

An admitted delta stays in `RunState.offers` until it is merged, left out, or superseded by a newer
delta of the same learner and fragment. Each change also updates the learner's `token_accounts`.

A delta's message also lists merged versions that the learner has applied to its model (`adopted`).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from operator import attrgetter

from decodiloco.protocol.pace import moving_average
from decodiloco.protocol.state import Learner, PendingDelta, RunState
from decodiloco.protocol.token_accounts import FragmentAccount, TokenOutcome
from decodiloco.rules_versions import rules_of
from streams.event_parts import Adoption
from streams.events import DeltaOffered, DeltaRefused
from streams.value import replace

# Bounds the superseded deltas that wait to be named in a WindowClosed, which pile up while no
# window closes. Older ones are never reported.
UNREPORTED_MAX = 4096
# Reasons of DeltaRefused events whose token counters are not reliable.
UNTRUSTED_COUNTER_REASONS = ("counters", "old incarnation", "adopted")


def on_delta_offered(state: RunState, event: DeltaOffered) -> RunState:
    """Adds an admitted delta, which waits for the next window of its fragment.

    Versions that the learner applied before the delta's step are recorded before the delta, later
    ones after it. An older waiting delta of the same learner and fragment is superseded.
    """
    before = state.learners[event.learner]
    carry = state.config.adoption.carry
    fragment = event.fragment
    step = event.learner_step
    begin, end = event.tokens_trained - event.tokens, event.tokens_trained
    applied_before: list[Adoption] = []
    applied_after: list[Adoption] = []
    fetch_seconds = before.fetch_seconds
    for applied in event.adopted:
        if applied.learner_step < step:
            applied_before.append(applied)
        else:
            applied_after.append(applied)
        fetch_seconds = moving_average(fetch_seconds, applied.fetch_seconds)
    learner = with_applied_versions(before, applied_before, carry)
    accounts = list(learner.accounts)
    # Under carry a delta contains all unmerged work of its learner. So whatever precedes it and is
    # still open was overwritten, as by a healing.
    if carry:
        accounts[fragment] = accounts[fragment].with_overwrite(begin)
    accounts[fragment] = accounts[fragment].with_delta(begin, end, state.position)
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
    delta = _pending_delta(state, event, learner.anchor_steps[fragment])
    learner = with_applied_versions(learner, applied_after, carry)
    older = _older_deltas(state, fragment, event.learner)
    state = replace(
        state,
        learners={**state.learners, event.learner: learner},
        liveness_changed=state.liveness_changed if before.status == "live" else state.position,
        offers=state.offers.with_delta(delta),
    )
    return supersede_deltas(state, fragment, older) if older else state


def _older_deltas(state: RunState, fragment: int, learner: str) -> list[int]:
    """Positions of this learner's earlier deltas for the fragment that still wait."""
    pending = state.offers.of_fragment(fragment).values()
    positions = [delta.position for delta in pending if delta.learner == learner]
    if not positions:
        return positions
    # A delta in a closed window is being merged and cannot be superseded.
    round_ = state.round_of(fragment)
    in_window = round_.offers if round_ else ()
    return [position for position in positions if position not in in_window]


def _pending_delta(state: RunState, event: DeltaOffered, base_step: int) -> PendingDelta:
    """The state's entry for a delta whose learner applied the base version at `base_step`."""
    # True if more than half of the steps were trained before the base version was applied.
    is_carried = 2 * (event.learner_step - base_step) < event.inner_steps
    return PendingDelta(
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
    """Records a refused delta: its sequence number is used, and its tokens count as submitted.

    Like any message, it makes a lost learner live again.
    """
    before = state.learners.get(event.learner)
    # The delta of a replaced process says nothing about the incarnation that runs now.
    if before is None or event.incarnation != before.incarnation:
        return state
    revived = before.status == "lost"
    learner = replace(
        before, said=max(before.said, event.said), status="live" if revived else before.status
    )
    is_trusted = not event.reason.startswith(UNTRUSTED_COUNTER_REASONS)
    # A delta may have been refused for naming a fragment that does not exist.
    if is_trusted and event.fragment < len(learner.accounts):
        account = learner.accounts[event.fragment].with_refusal(
            event.tokens_trained - event.tokens, event.tokens_trained, state.position
        )
        learner = _with_account(learner, event.fragment, account)
    return state.with_learner(learner, changes_liveness=revived)


def with_applied_versions(learner: Learner, adoptions: Sequence[Adoption], carry: bool) -> Learner:
    """The learner after it has applied these merged versions to its model.

    With `carry` unmerged work is not overwritten; the next delta contains it.
    """
    if not adoptions:
        return learner
    if len(adoptions) > 1:
        adoptions = sorted(adoptions, key=_order_of_applying)
    versions = list(learner.adopted)
    steps = list(learner.anchor_steps)
    accounts = list(learner.accounts)
    tokens = learner.tokens_trained
    for applied in adoptions:
        fragment = applied.fragment
        versions[fragment] = applied.version
        steps[fragment] = applied.learner_step
        tokens = max(tokens, applied.tokens_trained)
        if not carry:
            accounts[fragment] = accounts[fragment].with_overwrite(applied.tokens_trained)
    return replace(
        learner,
        adopted=tuple(versions),
        anchor_steps=tuple(steps),
        accounts=tuple(accounts),
        learner_step=max(learner.learner_step, adoptions[-1].learner_step),
        tokens_trained=tokens,
    )


_order_of_applying = attrgetter("learner_step", "fragment", "version")


def supersede_deltas(state: RunState, fragment: int, positions: Iterable[int]) -> RunState:
    """Discards waiting deltas; the fragment's next WindowClosed event reports them."""
    removed = tuple(positions)
    state = settle_deltas(state, ((position, "superseded") for position in removed))
    unreported = (*state.superseded, *((position, fragment) for position in removed))
    return replace(state, superseded=unreported[-UNREPORTED_MAX:])


def drop_quarantined_deltas(state: RunState) -> RunState:
    """Leaves out the waiting deltas of quarantined learners.

    Deltas in a closed window stay: its merge is under way and will name each of them.
    """
    in_windows = frozenset(
        position for round_ in state.rounds.values() for position in round_.offers
    )
    removed = [
        position
        for position, delta in state.offers.items()
        if position not in in_windows and state.learners[delta.learner].status == "quarantined"
    ]
    return settle_deltas(state, ((position, "left_out") for position in removed))


def keep_newest_deltas(state: RunState, fragment: int) -> RunState:
    """Keeps only the newest waiting delta of each learner, as a window requires."""
    waiting = state.waiting_offers(fragment)
    newest: dict[str, int] = {}
    for delta in waiting:
        newest[delta.learner] = max(delta.position, newest.get(delta.learner, 0))
    older = sorted(delta.position for delta in waiting if delta.position < newest[delta.learner])
    return supersede_deltas(state, fragment, older)


def settle_deltas(state: RunState, outcomes: Iterable[tuple[int, TokenOutcome]]) -> RunState:
    """Removes pending deltas, and records their outcomes in the token accounts."""
    learners = dict(state.learners)
    removed = []
    for position, outcome in outcomes:
        delta = state.offers[position]
        learner = learners[delta.learner]
        account = learner.accounts[delta.fragment].settle(position, outcome, delta.learner_step)
        learners[delta.learner] = _with_account(learner, delta.fragment, account)
        removed.append(delta)
    return replace(state, learners=learners, offers=state.offers.without(removed))


def _with_account(learner: Learner, fragment: int, account: FragmentAccount) -> Learner:
    accounts = list(learner.accounts)
    accounts[fragment] = account
    return replace(learner, accounts=tuple(accounts))
