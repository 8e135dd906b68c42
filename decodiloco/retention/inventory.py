"""Which blobs a run's store must have, and which a horizon has released, according to the tape.

A horizon names the merges whose versions it keeps. Most versions are not stored, so keeping one
means keeping the nearest stored version, and the patches and deltas since.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from itertools import takewhile
from typing import NamedTuple

from decodiloco.protocol.horizon import HistoryEvent
from decodiloco.retention.states import BestStates, KeptStates, find_best
from decodiloco.store.keys import manifests_of, prefixes_of
from decodiloco.store.run.named_blobs import blobs_named_by
from streams.envelope import Envelope
from streams.events import (
    CheckpointStored,
    EvaluationReported,
    FragmentMerged,
    HorizonRaised,
    StoreSwept,
    VersionStored,
)


class StoredBlob(NamedTuple):
    """Without its digest, since a long history has millions of them."""

    key: str
    bytes: int


class Merge(NamedTuple):
    """A merge whose blobs are not released."""

    position: int
    step: int  # the number of the merge
    fragment: int
    version: int
    version_bytes: int  # what its version takes if it is stored whole
    deltas: tuple[int, ...]  # the positions of those that it merged
    stored_at: int  # the position of the event that stores its version whole, or 0
    once_stored_at: int = 0  # the same, after a newer stored version has replaced that one


class Release(NamedTuple):
    """The blobs that a horizon lets a sweep delete: those of earlier events that it does not keep.

    `exposed` are the positions of the kept merges whose versions lose a way to be repaired: the
    deltas that made their nearest stored version, or a replaced version on the way.
    """

    keys: list[str]
    exposed: list[int]


class Inventory:
    """Follows a tape from its first record. Its size follows the blobs that are still stored.

    It lists only what a horizon can release: not the initial blobs, nor lasting reports. With
    `checkpoints_kept`, a learner's older checkpoints are superseded before that. `first_step` is
    the merge number of the initial state.
    """

    position: int
    first_step: int
    states: KeptStates
    merges: dict[int, Merge]  # by position, in tape order
    checkpoints: dict[int, str]  # their learners by position, in tape order
    _run: str
    _checkpoints_kept: int
    _report_prefix: str
    _evaluations: list[EvaluationReported]
    _blobs: dict[int, tuple[StoredBlob, ...]]  # by position, in tape order
    _namings: Counter[str]  # two events can share a blob, as when a delta is offered twice
    _merged_at: dict[tuple[int, int], int]  # positions by fragment and version
    _newest_checkpoints: dict[str, list[int]]  # by learner, those not superseded
    _superseded: set[int]  # a sweep deletes them again, in case a kill left any
    _uncounted: set[int]  # readers of the tape subtract these by themselves
    # These three are of the newest horizon, until it is swept.
    _released: list[StoredBlob]
    _counted: list[StoredBlob]
    _exposed: list[int]

    def __init__(self, run: str, checkpoints_kept: int = 0, first_step: int = 0) -> None:
        self.position = 0
        self.first_step = first_step
        self.states = KeptStates(first_step)
        self.merges = {}
        self.checkpoints = {}
        self._run = run
        self._checkpoints_kept = checkpoints_kept
        self._report_prefix = prefixes_of(run)["report"]
        self._evaluations = []
        self._blobs = {}
        self._namings = Counter()
        self._merged_at = {}
        self._newest_checkpoints = {}
        self._superseded = set()
        self._uncounted = set()
        self._released = []
        self._counted = []
        self._exposed = []

    def add(self, envelope: Envelope) -> None:
        """Takes the next record."""
        self.position = envelope.position
        self.states.add(envelope)
        event = envelope.event
        if type(event) is HorizonRaised:
            unneeded = self._unneeded(event.position, event.kept)
            self._exposed = self._exposed_without(unneeded, event.kept)
            self._release(unneeded)
        elif type(event) is StoreSwept:
            self._released = []
            self._counted = []
            self._exposed = []
        elif type(event) is EvaluationReported:
            self._evaluations.append(event)
        elif isinstance(event, HistoryEvent):
            self._add_blobs(event)

    def best(self) -> BestStates:
        return find_best(self._evaluations, self.states.has)

    def has_blobs_at(self, position: int) -> bool:
        """Whether the store must still have the deletable blobs of this event."""
        return position in self._blobs and position not in self._superseded

    def names(self, key: str) -> bool:
        """Whether an event that is not released names this blob."""
        return key in self._namings

    def released(self) -> Release:
        """What the newest horizon has released, until it is swept."""
        keys = {blob.key for blob in self._released if not self.names(blob.key)}
        return Release(sorted(keys), self._exposed)

    def released_size(self) -> tuple[int, int]:
        """Blobs and bytes for `StoreSwept`."""
        return len(self._counted), sum(blob.bytes for blob in self._counted)

    def release_by(self, horizon: int, kept: Collection[int]) -> Release:
        """What a horizon at this position would release."""
        unneeded = self._unneeded(horizon, kept)
        lost = Counter(blob.key for position in unneeded for blob in self._blobs[position])
        keys = [key for key, count in lost.items() if count == self._namings[key]]
        return Release(sorted(keys), self._exposed_without(unneeded, kept))

    def superseded_keys(self) -> set[str]:
        """The blobs that may go at any time, although no horizon has released them."""
        return {blob.key for position in self._superseded for blob in self._blobs[position]}

    def blobs_outside(self, kept: Collection[int]) -> list[StoredBlob]:
        """What a horizon at the end of the tape would delete."""
        return self._blobs_at(self._unneeded(self.position, kept))

    def bytes_to_keep(self, kept: Collection[int]) -> int:
        """What these events take, with all that rebuilds their versions."""
        return sum(blob.bytes for blob in self._blobs_at(self._needed_for(kept)))

    def has_stored_base(self, fragment: int, version: int) -> bool:
        """False if this version is rebuilt from the initial one."""
        return any(merge.stored_at for merge in self._merges_to_rebuild(fragment, version))

    def _add_blobs(self, event: HistoryEvent) -> None:
        named = blobs_named_by(self._run, event)
        blobs = [StoredBlob(key, manifest.bytes) for key, manifest in named]
        if type(event) is FragmentMerged:
            self._add_merge(event)
            if event.stored != "whole":  # its report has the merge's inputs, and lasts
                blobs = [blob for blob in blobs if not blob.key.startswith(self._report_prefix)]
        elif type(event) is VersionStored:
            self._add_stored_version(event)
        elif type(event) is CheckpointStored:
            self._add_checkpoint(event.learner)
        self._blobs[self.position] = tuple(blobs)
        self._namings.update(blob.key for blob in blobs)

    def _add_merge(self, event: FragmentMerged) -> None:
        self._merged_at[event.fragment, event.version] = self.position
        self.merges[self.position] = Merge(
            position=self.position,
            step=event.step,
            fragment=event.fragment,
            version=event.version,
            version_bytes=sum(manifest.bytes for manifest in manifests_of(event) if manifest),
            deltas=event.contributions,
            stored_at=self.position if event.stored == "whole" else 0,
        )

    def _add_stored_version(self, event: VersionStored) -> None:
        stored = self._merge_of(event.fragment, event.version)
        if stored is not None:
            self.merges[stored.position] = stored._replace(stored_at=self.position)
        replaced = self._merge_of(event.fragment, event.replaces)
        if replaced is not None and replaced.stored_at:
            self._superseded.add(replaced.stored_at)
            self._uncounted.add(replaced.stored_at)
            unstored = replaced._replace(stored_at=0, once_stored_at=replaced.stored_at)
            self.merges[replaced.position] = unstored

    def _add_checkpoint(self, learner: str) -> None:
        self.checkpoints[self.position] = learner
        if not self._checkpoints_kept:
            return
        self._uncounted.add(self.position)
        newest = self._newest_checkpoints.setdefault(learner, [])
        newest.append(self.position)
        if len(newest) > self._checkpoints_kept:
            oldest = newest.pop(0)
            if oldest in self._blobs:  # a horizon keeps only the newest
                self._superseded.add(oldest)

    def _merge_of(self, fragment: int, version: int) -> Merge | None:
        position = self._merged_at.get((fragment, version))
        return None if position is None else self.merges[position]

    def _merges_to_rebuild(self, fragment: int, version: int) -> list[Merge]:
        """The merges from this version back to the nearest stored one, or to the first merge."""
        chain: list[Merge] = []
        while merge := self._merge_of(fragment, version - len(chain)):
            chain.append(merge)
            if merge.stored_at:
                break
        return chain

    def _merges_to_rebuild_at(self, position: int) -> list[Merge]:
        """`_merges_to_rebuild` for the merge at this position; empty for another event."""
        merge = self.merges.get(position)
        return self._merges_to_rebuild(merge.fragment, merge.version) if merge else []

    def _needed_for(self, kept: Collection[int]) -> set[int]:
        needed = set(kept)
        for position in kept:
            for merge in self._merges_to_rebuild_at(position):
                needed.add(merge.position)
                needed.update([merge.stored_at] if merge.stored_at else merge.deltas)
        return needed

    def _unneeded(self, horizon: int, kept: Collection[int]) -> list[int]:
        needed = self._needed_for(kept)
        below = takewhile(lambda position: position <= horizon, self._blobs)
        return [position for position in below if position not in needed]

    def _exposed_without(self, unneeded: Collection[int], kept: Collection[int]) -> list[int]:
        going = frozenset(unneeded)

        def loses_a_repair(merge: Merge) -> bool:
            return merge.once_stored_at in going or not going.isdisjoint(merge.deltas)

        return [
            position
            for position in kept
            if any(map(loses_a_repair, self._merges_to_rebuild_at(position)))
        ]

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
            self.checkpoints.pop(position, None)
            if merge := self.merges.pop(position, None):
                self._merged_at.pop((merge.fragment, merge.version), None)
            for blob in blobs:
                self._namings[blob.key] -= 1
                if not self._namings[blob.key]:
                    del self._namings[blob.key]
