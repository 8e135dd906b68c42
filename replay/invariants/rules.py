"""Rules that every run satisfies, each stated once.

Each function returns what is wrong with an event, or "". `replay verify` applies them to the state
that it folds, `replay.invariants` to an independent ledger.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from decodiloco.protocol.draft_events import LEFT_OUT_MAX
from decodiloco.protocol.state import PendingDelta
from streams.events import (
    DeltaOffered,
    FragmentMerged,
    LearnerLeft,
    MergeAbandoned,
    RunClosed,
    SyncerTookOver,
    WindowClosed,
)

Offers = Mapping[int, DeltaOffered] | Mapping[int, PendingDelta]
"""Unsettled deltas by position."""


def self_test_fault(event: SyncerTookOver, expected: bytes) -> str:
    """Describes a new leader's wrong result of the merge self-test, or returns ""."""
    if event.self_test == expected:
        return ""
    return (
        f"merge self-test of syncer {event.syncer} gave {event.self_test.hex()[:16]}, "
        f"expected {expected.hex()[:16]}"
    )


def window_fault(event: WindowClosed, offers: Offers, quorum: int) -> str:
    """Describes what is wrong with the deltas that a round has selected, or returns "".

    They must be pending deltas of its fragment, one per learner, and at least `quorum` of them must
    have been sent for this round.
    """
    known = [offers[position] for position in event.offers if position in offers]
    if len(known) < len(event.offers) or any(offer.fragment != event.fragment for offer in known):
        return (
            f"the window of round {event.round} names a position that is not a pending delta for "
            f"fragment {event.fragment}"
        )
    if len({offer.learner for offer in known}) < len(known):
        return f"the window of round {event.round} holds two deltas of one learner"
    answered = sum(offer.round == event.round for offer in known)
    if answered < quorum:
        return f"round {event.round} closed with {answered} answers; the quorum is {quorum}"
    return ""


def merge_fault(event: FragmentMerged, window: Sequence[int], quorum: int) -> str:
    """Describes what is wrong with a merge's use of its deltas, or returns "".

    It must take or leave out each selected delta (`window`, by position) once, and take a quorum.
    """
    judged = sorted((*event.contributions, *(offer.position for offer in event.left_out)))
    if not window:
        return f"round {event.round} has no closed window to merge"
    if judged != sorted(window):
        return (
            f"the merge of round {event.round} accounts for the deltas {judged}; its window holds "
            f"{sorted(window)}"
        )
    if len(event.contributions) < quorum:
        return f"{len(event.contributions)} contributions were merged; the quorum is {quorum}"
    return ""


def abandon_fault(event: MergeAbandoned, window: Sequence[int], quorum: int) -> str:
    """Describes why a merge should not have been abandoned, or returns "".

    It may be only if fewer of the selected deltas (`window`, by position) than the quorum are
    usable.
    """
    left_out = {offer.position for offer in event.left_out}
    has_duplicates = len(left_out) < len(event.left_out)
    if not window or not left_out <= set(window) or has_duplicates:
        return f"round {event.round} has no closed window with the deltas {sorted(left_out)}"
    usable = len(window) - len(left_out)
    if usable >= quorum and len(left_out) < LEFT_OUT_MAX:  # a full event does not list them all
        return f"round {event.round} was abandoned with {usable} usable deltas, quorum {quorum}"
    return ""


def version_fault(event: FragmentMerged, version: int, merges: int) -> str:
    """Describes a merge that does not increment `version` and `merges` by one, or returns ""."""
    if (event.version, event.step) == (version + 1, merges + 1):
        return ""
    return (
        f"creates version {event.version} at merge {event.step}; expected version {version + 1} at "
        f"merge {merges + 1}"
    )


def close_fault(event: RunClosed, merges: int, versions: Sequence[int], tokens: int) -> str:
    """A run closes at its current merge, versions and token count."""
    recorded = event.step, event.versions, event.tokens
    expected = merges, tuple(versions), tokens
    if recorded == expected:
        return ""
    return f"closed at (step, versions, tokens) {recorded}; expected {expected}"


def final_model_fault(event: LearnerLeft, closed: RunClosed | None) -> str:
    """Describes a learner that finished without the run's final model, or returns ""."""
    if event.reason != "finished":
        return ""
    if closed is None:
        return f"learner {event.learner} finished, but the run is not closed"
    if event.digest != closed.digest:
        return (
            f"learner {event.learner} finished with model {event.digest.hex()[:16]}; the run "
            f"closed with {closed.digest.hex()[:16]}"
        )
    return ""


def token_fault(
    learner: str, fragment: int, outcomes: Mapping[str, int], trained: int, merged: int
) -> str:
    """Describes a mistake in the accounting of a learner's tokens, or returns "".

    The tokens by outcome must add up to those `trained`, and those counted as merged must equal the
    tokens that merges really had, `merged`.
    """
    where = f"tokens of learner {learner}, fragment {fragment}"
    if sum(outcomes.values()) != trained or min(outcomes.values()) < 0:
        return f"{where}: {dict(outcomes)} does not add up to {trained}"
    if outcomes["merged"] != merged:
        return f"{where}: {outcomes['merged']} are counted as merged, but merges hold {merged}"
    return ""
