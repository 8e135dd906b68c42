"""Invariants of retention: needed blobs are kept, and blobs are deleted only after the event.

They read events alone, not the syncer's state or snapshots.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from decodiloco.retention.states import KeptStates
from decodiloco.store.keys import origin_of_delta
from decodiloco.store.run.named_blobs import blobs_named_by
from decodiloco.store.run.opening import Opening
from replay.invariants import protocol_version
from replay.invariants.invariant import Invariant
from replay.invariants.ledger import Ledger
from replay.tape.horizon import BlobHorizon, horizon_of
from streams.envelope import Envelope
from streams.events import (
    CheckpointStored,
    DeltaOffered,
    DeltaRefused,
    FragmentMerged,
    HorizonRaised,
    LearnerJoined,
    LearnerLeft,
    LearnerLost,
    RetentionAsked,
    SettingsChanged,
    SnapshotStored,
    StoreSwept,
    VersionStored,
)
from streams.manifest import Manifest

VERSIONS_KEPT = 2  # the newest ones of each fragment


def _retention_values(event: SettingsChanged) -> dict[str, Any]:
    """The new `keep_merges` and `pins`, where the event has them."""
    return {
        change.key.removeprefix("retention."): json.loads(change.value)
        for change in event.values
        if change.key in ("retention.keep_merges", "retention.pins")
    }


class HorizonKeepsNeededBlobs(Invariant):
    """A horizon is a stored snapshot; it keeps pinned states and all that is still in use."""

    name = "horizon keeps what is needed"

    def __init__(self) -> None:
        """Prepares to track the blobs in use, which retention must not delete.

        Retention deletes the blobs of events up to a tape position, the horizon.
        """
        super().__init__()
        self._keep_merges: int | None = None  # a setting; None until the first event
        self._pins: Sequence[int] = ()  # merges whose state the user wants to keep
        self._states = KeptStates()
        self._snapshots: dict[int, tuple[Manifest, int]] = {}  # position: manifest, merges by then
        self._merges: dict[int, list[int]] = {}  # fragment: positions of its last merges
        self._checkpoints: dict[str, list[int]] = {}  # learner: positions
        self._ended_offers: dict[int, int] = {}  # offer: position after which it had ended
        self._waiting_offers: frozenset[int] = frozenset()
        self._horizon = BlobHorizon()
        self._swept = 0  # the horizon up to which the blobs have been deleted

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Tracks which blobs are in use, and checks that retention plans to delete none of them.

        HorizonRaised announces that the blobs of events up to a tape position will be deleted, and
        StoreSwept that they have been. A pinned merge is one whose state the user wants to keep.
        """
        if self._keep_merges is None:
            self._keep_merges = ledger.opening.run.retention.keep_merges or 0
            self._pins = ledger.opening.run.retention.pins
            self._states = KeptStates(ledger.opening.step)
        self._record_ended_offers(ledger)
        position = envelope.position
        event = envelope.event
        pinned = [pin for pin in self._pins if self._states.has(pin)]
        self._states.add(envelope)
        match event:
            case SettingsChanged():
                values = _retention_values(event)
                self._keep_merges = values.get("keep_merges", self._keep_merges)
                self._pins = values.get("pins", self._pins)
            case RetentionAsked():
                self._keep_merges = event.keep_merges
            case FragmentMerged():
                self._merges.setdefault(event.fragment, []).append(position)
            case CheckpointStored():
                self._checkpoints.setdefault(event.learner, []).append(position)
            case SnapshotStored():
                self._snapshots.setdefault(event.position, (event.manifest, ledger.step))
            case HorizonRaised():
                self._check_raised(ledger, event, position, envelope.writer)
                for pin in pinned:
                    fault = f"the horizon {event.position} does not keep the pinned merge {pin}"
                    self.require(self._states.has(pin), fault, position)
                self._horizon = self._horizon.after(envelope)
            case StoreSwept():
                fault = f"swept below {event.position}; the horizon is {self._horizon.position}"
                is_current = event.position == self._horizon.position
                self.require(is_current and event.position > self._swept, fault, position)
                self._swept = event.position
            case _:
                pass
        self._prune(ledger.rules)

    def _record_ended_offers(self, ledger: Ledger) -> None:
        """Notes the deltas that have stopped waiting for a merge with the previous event."""
        waiting = self._waiting_offers
        if len(ledger.offers) == len(waiting) and all(offer in waiting for offer in ledger.offers):
            return
        self._waiting_offers = frozenset(ledger.offers)
        ended = sorted(waiting - self._waiting_offers)
        self._ended_offers.update((offer, ledger.position) for offer in ended)

    def _check_raised(
        self, ledger: Ledger, event: HorizonRaised, position: int, writer: str
    ) -> None:
        """Checks a new horizon, the tape position up to which blobs will be deleted.

        It must be that of a stored snapshot, after the last horizon, whose deletions must be done.
        Enough merges must follow it, and its exceptions (`kept`) must include all that is in use.
        """
        manifest, step = self._snapshots.get(event.position, (None, 0))
        fault = f"the horizon {event.position} is not a stored snapshot"
        self.require(manifest == event.snapshot, fault, position)
        last = self._horizon.position
        fault = f"the horizon moves from {last} to {event.position}"
        self.require(last < event.position < position, fault, position)
        self.require(self._swept == last, f"the horizon {last} is not swept yet", position)
        merges_after = ledger.step - step
        fault = f"{merges_after} merges follow the horizon; {self._keep_merges} must be kept"
        # An operator may shrink a closed run to its last state. No syncer does that by itself.
        is_shrunk = ledger.closed is not None and writer == "shrink"
        self.require(bool(self._keep_merges), fault, position)
        self.require(is_shrunk or (self._keep_merges or 0) <= merges_after, fault, position)
        kept = frozenset(event.kept)
        for what, needed in self._needed(event.position):
            fault = f"the horizon {event.position} does not keep {needed}: {what}"
            self.require(needed in kept, fault, position)

    def _needed(self, horizon: int) -> Iterator[tuple[str, int]]:
        """Yields the events up to the position `horizon` whose blobs must not be deleted.

        Each comes as a description and a tape position.
        """
        for fragment in sorted(self._merges):
            merges = self._merges[fragment]
            below = [merge for merge in merges if merge <= horizon]
            newest = [merge for merge in merges[-VERSIONS_KEPT:] if merge in below]
            # The version that was current at the horizon, and any of the newest ones below it.
            for merge in (*below[-1:], *newest):
                yield f"a version of fragment {fragment} in use", merge
        for learner in sorted(self._checkpoints):
            below = [stored for stored in self._checkpoints[learner] if stored <= horizon]
            if below:
                yield f"the newest checkpoint of {learner}", below[-1]
        for offer in sorted(self._waiting_offers):
            if offer <= horizon:
                yield "a waiting delta", offer
        for offer in sorted(self._ended_offers):
            if offer <= horizon < self._ended_offers[offer]:
                yield "a delta that was waiting at the horizon", offer

    def _prune(self, rules: int) -> None:
        """Forgets old merges, checkpoints and deltas, so that memory stays bounded.

        Of the merges and checkpoints up to the horizon (the position up to which blobs are
        deleted), only the last can still be needed. So the oldest is dropped if the second is at or
        below it too. If no horizon can come, only the newest are kept.
        """
        # Under newer rules, retention that is turned on later may choose a horizon from before.
        may_get_horizon = bool(self._keep_merges) or rules >= protocol_version.WITH_REBUILT_VERSIONS
        horizon = self._horizon.position
        if not may_get_horizon:
            self._snapshots.clear()
            self._ended_offers.clear()
        for merges in self._merges.values():
            while len(merges) > VERSIONS_KEPT and (not may_get_horizon or merges[1] <= horizon):
                del merges[0]
        for checkpoints in self._checkpoints.values():
            while len(checkpoints) > 1 and (not may_get_horizon or checkpoints[1] <= horizon):
                del checkpoints[0]
        while self._ended_offers and may_get_horizon:
            first = next(iter(self._ended_offers))
            if self._ended_offers[first] > horizon:
                break
            del self._ended_offers[first]


class DeletesOnlyBelowHorizon(Invariant):
    """A blob is deleted only when each event that names it is below the horizon or superseded."""

    name = "only below the horizon"

    def __init__(self, checkpoints_kept: int = 0) -> None:
        """Prepares to check deletions. A learner keeps `checkpoints_kept` checkpoints; 0: all."""
        super().__init__()
        self._checkpoints_kept = checkpoints_kept
        self._checkpoints: dict[str, list[int]] = {}  # learner: positions of its newest ones
        self._versions: dict[tuple[int, int], int] = {}  # fragment and stored version: position
        self._superseded: set[int] = set()  # positions of replaced checkpoints and versions
        self._horizon = BlobHorizon()
        self._named: dict[str, list[int]] = {}  # key: positions of the events that name it
        self._records_seen = 0

    def check_delete(self, records: Sequence[Envelope], run: str, key: str) -> None:
        """Checks that a blob which is about to be deleted is no longer needed.

        Each event that names it must be behind the horizon of retention, or superseded by a newer
        one. A blob that no event names may be deleted only if none can name it later.
        """
        for envelope in records[self._records_seen :]:
            self._observe(run, envelope)
        self._records_seen = len(records)
        positions = self._named.get(key, [])
        fault = f"{key} is deleted, but no event names it, and one still may"
        self.require(bool(positions) or self._is_abandoned(records, run, key), fault, len(records))
        needing = [
            position
            for position in positions
            if self._horizon.has_blobs_at(position) and position not in self._superseded
        ]
        fault = f"{key} is deleted, but the events at {needing} need it"
        self.require(not needing, fault, len(records))

    def _observe(self, run: str, envelope: Envelope) -> None:
        """Notes the blobs that a record names, and the checkpoint or version that it supersedes."""
        event = envelope.event
        self._horizon = self._horizon.after(envelope)
        if self._checkpoints_kept and isinstance(event, CheckpointStored):
            newest = self._checkpoints.setdefault(event.learner, [])
            newest.append(envelope.position)
            if len(newest) > self._checkpoints_kept:
                self._superseded.add(newest.pop(0))
        if isinstance(event, VersionStored):
            self._versions[event.fragment, event.version] = envelope.position
            if event.replaces:
                self._superseded.add(self._versions.pop((event.fragment, event.replaces)))
        for key, _ in blobs_named_by(run, event):
            self._named.setdefault(key, []).append(envelope.position)

    def _is_abandoned(self, records: Sequence[Envelope], run: str, key: str) -> bool:
        """Whether a blob is an uploaded delta that can no longer be submitted.

        That is so if its learner has since restarted, left or been quarantined. It is also so if a
        later delta of the same learner and fragment is already behind the horizon of retention.
        """
        delta = origin_of_delta(run, key)
        if delta is None or not self._horizon.position:
            return False
        origin = (delta.learner, delta.incarnation, delta.fragment)
        for envelope in records[delta.incarnation :]:  # an incarnation is its join's position
            event = envelope.event
            match event:
                case (
                    LearnerJoined(learner=delta.learner)
                    | LearnerLeft(incarnation=delta.incarnation)
                    | LearnerLost(incarnation=delta.incarnation, reason="quarantined")
                ):
                    return True
                case DeltaOffered() | DeltaRefused() if event.learner_step > delta.learner_step:
                    is_same = (event.learner, event.incarnation, event.fragment) == origin
                    if is_same and envelope.position <= self._horizon.position:
                        return True
        return False

    def check_store(
        self,
        records: Sequence[Envelope],
        opening: Opening,
        size: Callable[[str], int | None],
        is_excused: Callable[[str], bool],
    ) -> None:
        """Checks at the end of a run that retention has deleted no blob that it must keep.

        `size` gives a blob's bytes in the store. One that `is_excused` may be missing.
        """
        horizon = horizon_of(records)
        has_deleted = horizon.position or self._superseded
        for envelope in records:
            position = envelope.position
            is_kept = horizon.has_blobs_at(position) and position not in self._superseded
            if not has_deleted or not is_kept:
                continue
            blobs = blobs_named_by(opening.run.name, envelope.event, opening)
            for key, manifest in blobs:
                if not is_excused(key):
                    is_there = size(key) == manifest.bytes
                    self.require(is_there, f"{key} was deleted too early", position)
