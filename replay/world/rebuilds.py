"""Checks that a simulated run's store serves whoever comes later: `restore`, and `replay state`."""

from __future__ import annotations

from collections.abc import Sequence

from decodiloco.connect.archive import list_segments, read_segment
from decodiloco.merge.versions import VersionReader
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.tensors import read_tensors
from decodiloco.store.run.opening import Opening
from replay.errors import InvariantBroken
from replay.invariants import InvariantChecker
from replay.invariants.invariant import Invariant
from replay.invariants.retention import DeletesOnlyBelowHorizon
from replay.invariants.versions import PromisedStatesCanBeRebuilt, version_name
from streams.envelope import Envelope
from streams.errors import Failure


class ArchiveAllowsDeletions(Invariant):
    """A blob is deleted only when the archived part of the tape alone allows it."""

    name = "archived before deleted"

    def __init__(self, opening: Opening, store: BlobStore) -> None:
        """Prepares to judge deletions by the archive: the part of the tape copied to the store."""
        super().__init__()
        self._run = opening.run.name
        self._store = store
        self._segments: set[str] = set()  # the keys of the archive's files that were read
        self._archived: list[Envelope] = []
        # The two invariants of deletions once more, which see only the archived records.
        self._deletions = DeletesOnlyBelowHorizon(opening.run.retention.checkpoints_kept)
        self._promises = PromisedStatesCanBeRebuilt(self._run)

    def check_delete(self, records: Sequence[Envelope], key: str) -> None:
        """Checks a blob about to be deleted. `records` are the whole tape."""
        if self._objection_to(key):
            self._read_new_segments(records)
        objection = self._objection_to(key)
        fault = f"the archive ends at {len(self._archived)}, and by it, {objection}"
        self.require(not objection, fault, len(records))

    def _objection_to(self, key: str) -> str:
        try:
            self._deletions.check_delete(self._archived, self._run, key)
            self._promises.check_delete(key)
        except InvariantBroken as broken:
            return broken.what
        return ""

    def _read_new_segments(self, records: Sequence[Envelope]) -> None:
        """Reads the new files of the tape's archive, and checks them against the live `records`."""
        for name in list_segments(self._store, self._run):
            if name.key in self._segments:
                continue
            self._segments.add(name.key)
            segment = read_segment(self._store, self._run, name)
            has_no_gap = segment.first <= len(self._archived) + 1
            is_of_tape = segment.records[-1].digest == records[segment.last - 1].digest
            fault = f"{name.key} does not continue the archive with the records of the tape"
            self.require(has_no_gap and is_of_tape, fault, len(records))
            for envelope in records[len(self._archived) : segment.last]:
                self._archived.append(envelope)
                self._promises.add(envelope)


def rebuild_promised_states(tape: InvariantChecker, store: BlobStore) -> None:
    """Checks that each model version which retention promises to keep can be read back.

    It uses only the store. A version that is not stored whole is rebuilt from an earlier one.
    """
    versions = VersionReader(store)
    for merge in tape.promises.promised():
        version = version_name(tape.ledger, merge)
        fault = ""
        try:
            blobs = versions.whole(version)
            for key, manifest in version.state_blobs:
                read_tensors(blobs, key, manifest)
        except Failure as error:
            fault = str(error)
        tape.promises.require(not fault, fault, tape.ledger.position)
