"""Finds the newest stored snapshot before a moment, and folds from it.

An event names the snapshot by its digest; the state digests of later merges confirm its content.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.protocol.state import RunState
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import snapshot_key
from decodiloco.store.run.opening import Opening
from decodiloco.syncer.stored_snapshot import SNAPSHOTS_TRIED_MAX, UNUSABLE, read_event_snapshot
from replay.errors import Differs
from replay.progress import Notify
from replay.state.checked_fold import next_state
from replay.tape.horizon import BlobHorizon, horizon_of
from replay.tape.reader import TapeReader
from streams.envelope import Envelope
from streams.errors import ChainBroken
from streams.events import FragmentMerged, HorizonRaised, SnapshotStored


@dataclass(frozen=True, slots=True)
class NearestSnapshot:
    """A stored state, and the position of the event that names it."""

    state: RunState
    named_at: int
    key: str


@dataclass(slots=True)
class SnapshotFold:
    """A fold from a snapshot. `agreed_at`: the newest merge whose state digest matched.

    The fold includes the event that names the snapshot, so the chain links the two.
    """

    snapshot: NearestSnapshot
    reader: TapeReader
    agreed_at: int = 0

    def states(self) -> Iterator[RunState]:
        """The snapshot's state, and each one after it, to the end of the tape.

        Raises Differs, naming the snapshot, for events that do not follow from it.
        """
        state = self.snapshot.state
        yield state
        for envelope in self.reader.read(state.position):
            state = self._next(state, envelope)
            yield state

    def _next(self, state: RunState, envelope: Envelope) -> RunState:
        try:
            after = next_state(state, envelope)
        except (Differs, ChainBroken) as error:
            what = error.what if isinstance(error, Differs) else str(error)
            raise Differs(
                f"{what}. This was folded from the snapshot of position "
                f"{self.snapshot.state.position}: `replay verify` shows whether it or the tape is "
                "wrong, `replay state --from-start` folds without it",
                envelope.position,
                self.snapshot.key,
            ) from error
        if isinstance(envelope.event, FragmentMerged):
            self.agreed_at = envelope.position
        return after


def find_nearest_snapshot(
    reader: TapeReader,
    store: BlobStore,
    opening: Opening,
    upto: int,
    note: Notify,
) -> NearestSnapshot | None:
    """The newest snapshot that the tape names up to a position, or None.

    An unusable snapshot is reported through `note`, unless retention deleted it, and the previous
    one is tried.
    """
    for envelope in islice(reader.read_backwards(SnapshotStored.kind, upto), SNAPSHOTS_TRIED_MAX):
        event = envelope.event
        assert isinstance(event, SnapshotStored)
        try:
            state = read_event_snapshot(store, opening, envelope)
        except (BlobMissing, BlobCorrupt) as error:
            if newest_horizon(reader).has_blobs_at(envelope.position):
                note(f"{UNUSABLE}: {error}")
            continue
        key = snapshot_key(opening.run.name, event.position, event.manifest)
        return NearestSnapshot(state, envelope.position, key)
    return None


def newest_horizon(reader: TapeReader) -> BlobHorizon:
    """The horizon at the end of a tape."""
    return horizon_of(islice(reader.read_backwards(HorizonRaised.kind, reader.last), 1))
