"""Invariants of the folded state: digest, size, snapshots, and independence of time."""

from __future__ import annotations

from dataclasses import replace
from typing import Protocol

from decodiloco.errors import BlobCorrupt
from decodiloco.protocol.machine import fold
from decodiloco.protocol.snapshot import decode_state, encode_state, state_digest
from decodiloco.protocol.state import RunState
from decodiloco.store.run.opening import Opening
from replay.invariants.invariant import Invariant
from replay.invariants.ledger import Ledger
from streams.envelope import Envelope
from streams.events import FragmentMerged

OTHER_TIME_SECONDS = 1.0
SPANS_MAX = 512  # of unsettled tokens, per learner and fragment


class ReferenceFold(Protocol):
    """Another implementation of the fold, given the same events."""

    def apply(self, envelope: Envelope) -> None:
        """Folds one event."""
        ...

    def digest(self) -> bytes:
        """State digest v1 of the events so far."""
        ...


class StateDigestMatches(Invariant):
    """The state digest in each merge is that of the state folded from the first event on."""

    name = "digest of the state"

    def check_merge(
        self, state: RunState, reference: ReferenceFold | None, event: FragmentMerged, position: int
    ) -> None:
        """Compares the event's digest with that of the state before it."""
        fault = "the merge's state digest differs from that of the folded state"
        self.require(event.state_digest == state_digest(state), fault, position)
        if reference is not None:
            fault = "the merge's state digest differs from that of the reference fold"
            self.require(event.state_digest == reference.digest(), fault, position)


class BoundedState(Invariant):
    """The size of a syncer's state depends on learners and fragments, not on time."""

    name = "bounded state"

    def check_state(self, state: RunState) -> None:
        """Counts everything that could accumulate."""
        learners, fragments = len(state.learners), len(state.fragments)
        for what, count, limit in (
            ("offers", len(state.offers), 2 * learners * fragments),
            ("rounds", len(state.rounds), fragments),
            ("inboxes", len(state.inboxes), len(state.config.regions)),
            ("unreported superseded offers", len(state.superseded), 64 + 8 * learners * fragments),
        ):
            self.require(count <= limit, f"{count} {what}; the limit is {limit}", state.position)
        for learner in state.learners.values():
            spans = max(len(account.spans) for account in learner.accounts)
            fault = f"{learner.id} has {spans} spans of unsettled tokens; the limit is {SPANS_MAX}"
            self.require(spans <= SPANS_MAX, fault, state.position)


class FoldIgnoresTime(Invariant):
    """An event's time and its writer's name do not change the state."""

    name = "no clock"

    def check_fold(self, before: RunState, envelope: Envelope, after: RunState) -> None:
        """Folds the same event with another time and writer."""
        other = replace(envelope, time_seconds=OTHER_TIME_SECONDS, writer="another")
        is_same = fold(before, replace(other, digest=envelope.digest)) == after
        self.require(is_same, "the state depends on an event's time or writer", envelope.position)


class SnapshotRoundTrip(Invariant):
    """A state decoded from its snapshot equals the state."""

    name = "snapshot is the state"

    def check_state(self, opening: Opening, state: RunState) -> None:
        """Encodes and decodes the state."""
        try:
            decoded = decode_state(opening, encode_state(state))
        except BlobCorrupt as error:
            self.require(False, str(error), state.position)
            return
        self.require(decoded == state, "a snapshot decodes to another state", state.position)


class StateMatchesLedger(Invariant):
    """Versions, fence, incarnations, penalty points and offers match an independent ledger."""

    name = "state as told"

    def check_state(self, ledger: Ledger, state: RunState) -> None:
        """Compares state and ledger after the same events."""
        for what, found, expected in (
            (
                "position, digest, fence, step and versions",
                (state.position, state.digest, state.fence, state.step, state.versions),
                (
                    ledger.position, ledger.digest, ledger.fence, ledger.step,
                    tuple(ledger.versions),
                ),
            ),
            (
                "incarnations, message numbers and penalty points",
                {id_: (each.incarnation, each.said, each.marks)
                 for id_, each in state.learners.items()},
                {id_: (each.incarnation, each.message_number, each.penalty_points)
                 for id_, each in ledger.learners.items()},
            ),
            ("offers", state.offers.keys(), ledger.offers.keys()),
        ):  # fmt: skip
            is_same = found == expected
            fault = "" if is_same else f"{what} in the state: {found}; in the ledger: {expected}"
            self.require(is_same, fault, state.position)
