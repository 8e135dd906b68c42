"""Which blobs a run's store must have, and which a horizon has released, according to the tape.

A horizon names the merges whose versions it keeps. Most versions are not stored, so keeping one
means keeping what rebuilds it: the nearest stored version, and the patches and deltas since.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from itertools import takewhile
from typing import NamedTuple

from decodiloco.store.keys import manifests_of, prefixes_of
from decodiloco.store.run.named_blobs import blobs_named_by
from streams.envelope import Envelope
from streams.events import (
    BuffersStored,
    CheckpointStored,
    DeltaOffered,
    Event,
    FragmentMerged,
    HorizonRaised,
    SnapshotStored,
    StoreSwept,
    VersionStored,
)

FILE_BYTES = 4096  # what a blob takes besides its content, so that tiny ones count too

HistoryEvent = (
    DeltaOffered
    | FragmentMerged
    | VersionStored
    | CheckpointStored
    | SnapshotStored
    | BuffersStored
)


class StoredBlob(NamedTuple):
    """Without its digest, since a long history has millions of them."""

    key: str
    bytes: int


class _Merge(NamedTuple):
    position: int
    deltas: tuple[int, ...]  # the positions of those that it merged
    stored_at: int  # the position of the event that stores its version whole, or 0


def history_bytes_of(event: HistoryEvent) -> int:
    """The space that the deletable blobs of an event take."""
    if type(event) is FragmentMerged:
        is_whole = event.stored == "whole"
        manifests = [*manifests_of(event)] if is_whole else [event.patch or event.parameters]
    elif type(event) is VersionStored:
        manifests = [event.parameters, event.momentum, event.residual]
    elif type(event) is CheckpointStored:
        manifests = [event.manifest, *event.parts]
    else:
        assert isinstance(event, DeltaOffered | SnapshotStored | BuffersStored)
        manifests = [event.manifest]
    return sum(FILE_BYTES + each.bytes for each in manifests if each)


class Inventory:
    """Follows a tape from its first record. Its size follows the blobs that are still stored.

    It lists only what a horizon can release: not the opening's blobs, nor lasting reports. With
    `checkpoints_kept`, a learner's older checkpoints are superseded before that.
    """

    def __init__(self, run: str, checkpoints_kept: int = 0) -> None:
        self.position = 0
        self._run = run
        self._checkpoints_kept = checkpoints_kept
        self._report_prefix = prefixes_of(run)["report"]
        self._blobs: dict[int, tuple[StoredBlob, ...]] = {}  # by position, in tape order
        # Two events can share a blob, as when a delta is offered twice.
        self._namings: Counter[str] = Counter()
        self._merges: dict[tuple[int, int], _Merge] = {}  # by fragment and version
        self._versions: dict[int, tuple[int, int]] = {}  # the same keys, by position
        self._checkpoints: dict[str, list[int]] = {}  # by learner, those not superseded
        self._superseded: set[int] = set()  # a sweep deletes them again, in case a kill left any
        self._uncounted: set[int] = set()  # readers of the tape subtract these by themselves
        self._released: list[StoredBlob] = []
        self._counted: list[StoredBlob] = []

    def add(self, envelope: Envelope) -> None:
        """Takes the next record."""
        self.position = envelope.position
        event = envelope.event
        if type(event) is HorizonRaised:
            self._release(self._unneeded(event.position, event.kept))
        elif type(event) is StoreSwept:
            self._released = []
            self._counted = []
        elif isinstance(event, HistoryEvent):
            self._add_blobs(event)

    def has_blobs_at(self, position: int) -> bool:
        """Whether the store must still have the deletable blobs of this event."""
        return position in self._blobs and position not in self._superseded

    def names(self, key: str) -> bool:
        """Whether an event that is not released names this blob."""
        return key in self._namings

    def released_keys(self) -> list[str]:
        """What the newest horizon has released, until it is swept."""
        return sorted({each.key for each in self._released if not self.names(each.key)})

    def released_size(self) -> tuple[int, int]:
        """Blobs and bytes for `StoreSwept`."""
        return len(self._counted), sum(each.bytes for each in self._counted)

    def blobs_outside(self, kept: Collection[int]) -> list[StoredBlob]:
        """What a horizon at the end of the tape would delete."""
        return self._blobs_at(self._unneeded(self.position, kept))

    def bytes_to_keep(self, kept: Collection[int]) -> int:
        """What these events take, with all that rebuilds their versions."""
        return sum(each.bytes for each in self._blobs_at(self._needed_for(kept)))

    def base_version(self, fragment: int, version: int) -> int:
        """The stored or initial version from which this one is rebuilt."""
        return version - sum(not merge.stored_at for merge in self._chain(fragment, version))

    def _add_blobs(self, event: Event) -> None:
        blobs = [StoredBlob(key, each.bytes) for key, each in blobs_named_by(self._run, event)]
        if type(event) is FragmentMerged:
            stored_at = self.position if event.stored == "whole" else 0
            self._versions[self.position] = event.fragment, event.version
            merge = _Merge(self.position, event.contributions, stored_at)
            self._merges[event.fragment, event.version] = merge
            if not stored_at:
                blobs = [each for each in blobs if not each.key.startswith(self._report_prefix)]
        elif type(event) is VersionStored:
            self._set_stored_at(event.fragment, event.version, self.position)
            if replaced_at := self._set_stored_at(event.fragment, event.replaces, 0):
                self._superseded.add(replaced_at)
                self._uncounted.add(replaced_at)
        elif type(event) is CheckpointStored and self._checkpoints_kept:
            self._uncounted.add(self.position)
            newest = self._checkpoints.setdefault(event.learner, [])
            newest.append(self.position)
            if len(newest) > self._checkpoints_kept:
                self._superseded.add(newest.pop(0))
        self._blobs[self.position] = tuple(blobs)
        self._namings.update(each.key for each in blobs)

    def _set_stored_at(self, fragment: int, version: int, position: int) -> int:
        """Returns the position that the version had before, or 0."""
        merge = self._merges.get((fragment, version))
        if merge is None:
            return 0
        self._merges[fragment, version] = merge._replace(stored_at=position)
        return merge.stored_at

    def _chain(self, fragment: int, version: int) -> list[_Merge]:
        """The merges from this version back to the nearest stored one, or to the first merge."""
        chain: list[_Merge] = []
        while merge := self._merges.get((fragment, version - len(chain))):
            chain.append(merge)
            if merge.stored_at:
                break
        return chain

    def _needed_for(self, kept: Collection[int]) -> set[int]:
        needed = set(kept)
        for position in kept:
            if position in self._versions:
                for merge in self._chain(*self._versions[position]):
                    needed.add(merge.position)
                    needed.update([merge.stored_at] if merge.stored_at else merge.deltas)
        return needed

    def _unneeded(self, horizon: int, kept: Collection[int]) -> list[int]:
        needed = self._needed_for(kept)
        below = takewhile(lambda position: position <= horizon, self._blobs)
        return [position for position in below if position not in needed]

    def _blobs_at(self, positions: Iterable[int]) -> list[StoredBlob]:
        """Oldest first, and each once."""
        stored = sorted(filter(self.has_blobs_at, positions))
        return list(dict.fromkeys(blob for position in stored for blob in self._blobs[position]))

    def _release(self, positions: Iterable[int]) -> None:
        for position in positions:
            blobs = self._blobs.pop(position)
            self._released += blobs
            if position not in self._uncounted:
                self._counted += blobs
            self._uncounted.discard(position)
            self._superseded.discard(position)
            if position in self._versions:
                self._merges.pop(self._versions.pop(position), None)
            for blob in blobs:
                self._namings[blob.key] -= 1
                if not self._namings[blob.key]:
                    del self._namings[blob.key]
