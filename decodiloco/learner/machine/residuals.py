"""Tracks a learner's residuals for error feedback, and which deltas include them.

A residual is the coding error of an offer, identified by the offer's position. It exists from the
merge of that offer until an offer that includes it is merged. `error_feedback` has the tensors.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from decodiloco.learner.machine.state import FragmentCopy, LearnerState, Residual, SentOffer
from streams.event_parts import KEPT_MAX, RESIDUALS_MAX
from streams.events import DeltaOffered
from streams.fast_dataclass import replace


def to_add(state: LearnerState, copy: FragmentCopy) -> tuple[int, ...]:
    """The positions of the residuals to add to this copy's delta.

    These are all of its fragment, except those in a pending offer of earlier steps, since both
    offers could be merged. At most one of two overlapping offers is merged, so they may share one.
    """
    reserved = [
        residuals
        for fragment, learner_step, residuals in _pending_offers(state)
        if fragment == copy.fragment and learner_step <= copy.base.learner_step
    ]
    found = [
        entry.position
        for entry in state.residuals
        if entry.fragment == copy.fragment and not any(entry.position in held for held in reserved)
    ]
    return tuple(sorted(found)[:RESIDUALS_MAX])


def at_positions(state: LearnerState, positions: Collection[int]) -> tuple[Residual, ...]:
    """The existing residuals among these positions, sorted by position."""
    found = [entry for entry in state.residuals if entry.position in positions]
    return tuple(sorted(found, key=lambda entry: entry.position))


def to_store(state: LearnerState) -> tuple[Residual, ...]:
    """The residuals that go into a checkpoint, in the order of their positions."""
    return tuple(sorted(state.residuals, key=lambda entry: entry.position)[-KEPT_MAX:])


def in_use(state: LearnerState) -> tuple[frozenset[int], ...]:
    """Per fragment, the steps of offers that have a residual or may still get one."""
    steps: list[set[int]] = [set() for _ in state.fragments]
    for fragment, learner_step, _ in _pending_offers(state):
        steps[fragment].add(learner_step)
    for entry in state.residuals:
        steps[entry.fragment].add(entry.learner_step)
    return tuple(map(frozenset, steps))


def add_earlier_offer(state: LearnerState, event: DeltaOffered) -> LearnerState:
    """Tracks an offer that an earlier incarnation left on the tape."""
    if not state.opening.run.codecs.feeds_back:
        return state
    return replace(state, earlier=(*state.earlier, sent_offer(state.position, event)))


def sent_offer(position: int, event: DeltaOffered) -> SentOffer:
    """An offer of this learner on the tape."""
    return SentOffer(
        position,
        event.fragment,
        event.round,
        event.learner_step,
        event.tokens_trained,
        event.residuals,
    )


def apply_merge(state: LearnerState, contributions: Collection[int]) -> LearnerState:
    """Replaces the residuals that merged offers included with the residuals of those offers.

    After the join, an earlier incarnation's offer adds none: its tensors can no longer be restored.
    """
    if not state.opening.run.codecs.feeds_back:
        return state
    earlier = [entry for entry in state.earlier if entry.position in contributions]
    ours = [entry for entry in state.sent if entry.position in contributions]
    applied = [position for entry in (*earlier, *ours) for position in entry.residuals]
    merged = [*ours, *(() if state.incarnation else earlier)]
    found = [entry for entry in state.residuals if entry.position not in applied]
    found += [Residual(entry.position, entry.fragment, entry.learner_step) for entry in merged]
    return replace(release_offers(state, contributions), residuals=tuple(found))


def restore(state: LearnerState, positions: Collection[int]) -> LearnerState:
    """Keeps only the residuals that the restored checkpoint contains."""
    held = tuple(entry for entry in state.residuals if entry.position in positions)
    return replace(state, residuals=held, restored=tuple(entry.position for entry in held))


def keep_restored(state: LearnerState) -> LearnerState:
    """On joining, drops the residuals that were not restored."""
    held = tuple(entry for entry in state.residuals if entry.position in state.restored)
    return replace(state, residuals=held)


def release_offers(state: LearnerState, positions: Collection[int]) -> LearnerState:
    """Forgets offers of earlier incarnations, which frees the residuals that they include."""
    if not any(entry.position in positions for entry in state.earlier):
        return state
    earlier = tuple(entry for entry in state.earlier if entry.position not in positions)
    return replace(state, earlier=earlier)


def _pending_offers(state: LearnerState) -> Iterator[tuple[int, int, tuple[int, ...]]]:
    """Offers that may still be merged: fragment, learner step, and the residuals that they hold."""
    drafted = (draft.copy for draft in state.drafts)
    in_flight = state.in_flight if isinstance(state.in_flight, DeltaOffered) else None
    for offer in (*state.earlier, *state.sent, in_flight, *drafted, *state.making):
        if offer is not None:
            yield offer.fragment, offer.learner_step, offer.residuals
