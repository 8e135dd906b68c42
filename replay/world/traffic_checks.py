"""Checks what simulated learners move to and from the store and their disks.

A learner makes up for a bad patch or a lost file with a whole download, and the run stays correct.
Such a bug costs only bytes, so no invariant of the tape can see it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.keys import checkpoint_key, patch_key
from replay.invariants import InvariantChecker
from replay.world import invariants
from replay.world.disk import WorldDisk
from replay.world.process import Process
from replay.world.store import blob_kind
from streams.envelope import Envelope
from streams.events import (
    CheckpointStored,
    CheckpointWritten,
    DeltaOffered,
    FragmentMerged,
    LearnerJoined,
    LearnerLeft,
    LearnerLost,
)

DELTA_BYTES_PER_CHECKPOINT_BYTE = 10

BAD_PATCH = "a patch is unusable"

EXCUSES = {
    BAD_PATCH: set(),  # a damaged base version is noticed as such
    "the disk lacks what the tape names": {"lost", "shared"},
    "the disk cannot be written": {"full"},
}
"""How a learner's warning begins, and the mishaps of its disk that explain it."""

UPLOADS = {"delta": "deltas_up", "checkpoint": "checkpoints_up"}

DOWNLOADS = {"patch": "patches_down", "global": "versions_down", "checkpoint": "checkpoints_down"}


@dataclass(slots=True)
class _Learner:
    """What is known about a learner id."""

    disk: WorldDisk
    moved: Counter[str] = field(default_factory=Counter)  # by field of `Traffic`, with retries
    was_lost: bool = False


@dataclass(slots=True)
class _Incarnation:
    """What is known about a learner's process."""

    checkpoint_bytes: int = 0  # its own uploads, and those of the tape before its join
    has_joined: bool = False
    joined_at: int = 0
    versions: dict[int, int] = field(default_factory=dict)  # on its disk, by fragment
    checkpoint_read: tuple[str, str] | None = None  # place and key
    upload_fault: str | None = None  # "" for an upload within the budget


class TrafficChecks:
    """Checks learners' transfers. A finding is raised later: the process itself would catch it."""

    def __init__(
        self,
        tape: InvariantChecker,
        records: Sequence[Envelope],
        blobs: MemoryStore,
        branches: Counter[str],
        damaged_keys: Collection[str],
    ) -> None:
        self._disk_use = invariants.DisksSpareDownloads()
        self._budget = invariants.CheckpointsWithinBudget()
        self._reports = invariants.TrafficIsCounted()
        self._restores = invariants.RestoresWhatItNames()
        self.invariants = self._disk_use, self._budget, self._reports, self._restores
        self._ledger = tape.ledger
        self._run = tape.ledger.opening.run.name
        self._records = records
        self._blobs = blobs
        self._damaged_keys = damaged_keys
        self._branches = branches
        self._learners: dict[str, _Learner] = {}
        self._incarnations: dict[Process, _Incarnation] = defaultdict(_Incarnation)
        self._merges: dict[tuple[int, int], FragmentMerged] = {}  # by fragment and version
        self._needless_download = ""

    def add_disk(self, learner: str, disk: WorldDisk) -> None:
        self._learners[learner] = _Learner(disk)

    def disk_of(self, learner: str) -> WorldDisk:
        if learner not in self._learners:
            self._learners[learner] = _Learner(WorldDisk(self._run, learner))
        return self._learners[learner].disk

    def on_record(self, envelope: Envelope) -> None:
        """Checks a learner's reported traffic, and raises a needless download that was seen."""
        event = envelope.event
        match event:
            case FragmentMerged():
                self._merges[event.fragment, event.version] = event
            case LearnerLost() if event.learner in self._learners:
                self._learners[event.learner].was_lost = True
            case DeltaOffered() | LearnerLeft() if event.traffic is not None:
                moved = self._learners[event.learner].moved
                for kind, count in event.traffic:
                    fault = f"{event.learner} reports {count} {kind}; it has moved {moved[kind]}"
                    self._reports.require(count <= moved[kind], fault, envelope.position)
            case _:
                pass
        if self._needless_download:
            self._disk_use.require(False, self._needless_download, envelope.position)

    def check_totals(self, restarted: Collection[str]) -> None:
        """Checks at the end of a run without faults that learners reported all their downloads.

        The `restarted` are left out, since they lost a count.
        """
        for envelope in self._records:
            event = envelope.event
            if isinstance(event, LearnerLeft) and event.traffic and event.learner not in restarted:
                moved = self._learners[event.learner].moved
                for kind in DOWNLOADS.values():
                    count = getattr(event.traffic, kind)
                    fault = f"{event.learner} reports {count} {kind}; it has moved {moved[kind]}"
                    self._reports.require(count == moved[kind], fault, envelope.position)

    def on_joined(self, process: Process, incarnation: int) -> None:
        """Checks that a learner that has joined has read the checkpoint that its join names.

        `incarnation` is 0 if the run was closed.
        """
        name = process.machine.name
        known = self._incarnations[process]
        known.has_joined = True
        known.joined_at = incarnation
        if not (incarnation and self._ledger.uses_disks):
            return
        earlier = (record.event for record in self._records[:incarnation])
        known.checkpoint_bytes += sum(
            event.manifest.bytes
            for event in earlier
            if isinstance(event, CheckpointStored) and event.learner == name
        )
        joined = self._records[incarnation - 1].event
        assert isinstance(joined, LearnerJoined)
        if joined.moments.position == 1:  # a checkpoint of the fork's parent
            fault = f"{name} has read {known.checkpoint_read}, and names {joined.moments!r}"
            is_named = known.checkpoint_read in list(self._inherited(joined))
            self._restores.require(is_named, fault, incarnation)
        elif joined.moments.position:
            named = self._records[joined.moments.position - 1].event
            assert isinstance(named, CheckpointStored | CheckpointWritten)
            key = checkpoint_key(self._run, named.learner, named.learner_step, named.manifest)
            expected = joined.moments.place, key
            fault = f"{name} has read {known.checkpoint_read}, and names {expected}"
            self._restores.require(known.checkpoint_read == expected, fault, incarnation)

    def _inherited(self, joined: LearnerJoined) -> Iterator[tuple[str | None, str]]:
        """Place and key of the parent's checkpoints that fit what a join in a fork says."""
        place = joined.moments.place
        is_own = joined.moments.source == "own"
        for name, learner in self._ledger.opening.inherited.items():
            found = learner.on_disk if place == "disk" else learner.stored
            if found and (name == joined.learner) == is_own:
                yield place, checkpoint_key(self._run, name, 0, found.manifests[0])

    def on_stepped(self, process: Process) -> None:
        """Raises an upload beyond the budget, since a learner that trains on was not leaving."""
        known = self._incarnations[process]
        fault = known.upload_fault
        known.upload_fault = None
        if fault is not None:
            self._budget.require(not fault, fault, len(self._records))
            self._branches["a checkpoint is stored within the budget"] += 1

    def on_warning(self, process: Process, text: str, reason: str) -> None:
        """Checks that a fault explains a learner's warning about a patch or its disk."""
        name = process.machine.name
        damaged_patches = (key for key in self._damaged_keys if blob_kind(key) == "patch")
        if text.startswith(BAD_PATCH) and any(key in reason for key in damaged_patches):
            return
        for start, excuses in EXCUSES.items():
            if text.startswith(start):
                self._check_disk_use(name, not excuses & self.disk_of(name).mishaps, text)

    def on_put(self, process: Process, key: str, size_bytes: int) -> None:
        """Counts a learner's upload, and notes whether a checkpoint is within the budget."""
        name = process.machine.name
        kind = blob_kind(key)
        learner = self._learners[name]
        known = self._incarnations[process]
        learner.moved[UPLOADS[kind]] += size_bytes
        if kind != "checkpoint" or not self._ledger.uses_disks:
            return
        known.checkpoint_bytes += size_bytes
        spent_bytes = known.checkpoint_bytes
        delta_bytes = learner.moved["deltas_up"]
        if DELTA_BYTES_PER_CHECKPOINT_BYTE * spent_bytes <= delta_bytes:
            known.upload_fault = ""
        elif not (learner.was_lost and "full" in learner.disk.mishaps):  # its only sign of life
            known.upload_fault = (
                f"{name} uploads {spent_bytes} beside {delta_bytes} bytes of deltas"
            )

    def on_read(self, process: Process, key: str, size_bytes: int) -> None:
        """Counts a learner's download, and notes the checkpoint that it reads."""
        name = process.machine.name
        kind = blob_kind(key)
        known = self._incarnations[process]
        if kind in DOWNLOADS:
            self._learners[name].moved[DOWNLOADS[kind]] += size_bytes
        if kind == "checkpoint":
            known.checkpoint_read = "store", key

    def on_request(self, process: Process, key: str) -> None:
        """Notes a learner's request for a whole version if patches would have been enough."""
        name = process.machine.name
        known = self._incarnations[process]
        if blob_kind(key) != "global":
            return
        fragment, _ = _version_of(key)
        if fragment in known.versions:
            if known.has_joined:
                self._branches["a running learner downloads a whole version"] += 1
            held = max(known.versions[fragment], self._applied_version(process, fragment))
            is_needless = not self.disk_of(name).mishaps and self._has_patches(key, held)
            self._check_disk_use(name, is_needless, f"downloads {key}, and holds version {held}")

    def on_disk_put(self, process: Process, key: str) -> None:
        """Notes the version that a learner writes to its disk, and counts the patches in it."""
        if blob_kind(key) != "global":
            return
        fragment, version = _version_of(key)
        self._incarnations[process].versions[fragment] = version
        # A whole download removes the older versions first.
        folder, _, _ = key.rpartition("/")
        present = self.disk_of(process.machine.name).blobs.keys(f"{folder}/")
        newest_on_disk = max((_version_of(old_key).version for old_key in present), default=version)
        patches = version - max(newest_on_disk, self._applied_version(process, fragment))
        if patches > 1:
            self._branches["a learner applies several patches"] += 1
        elif patches == 1:
            self._branches["a learner applies a patch"] += 1

    def on_disk_read(self, process: Process, key: str) -> None:
        """Notes the checkpoint or the version from which a learner restarts."""
        known = self._incarnations[process]
        if blob_kind(key) == "checkpoint":
            known.checkpoint_read = "disk", key
            return
        fragment, version = _version_of(key)
        if fragment not in known.versions:
            known.versions[fragment] = version
            self._branches["a learner restarts from a version on its disk"] += 1

    def _applied_version(self, process: Process, fragment: int) -> int:
        """The version that a process has reported. It may hold that in memory, and not on disk."""
        learner = self._ledger.learners.get(process.machine.name)
        if learner is None or learner.incarnation != self._incarnations[process].joined_at:
            return 0
        return learner.adopted[fragment]

    def _has_patches(self, key: str, held: int) -> bool:
        """Whether the store has all patches from a version on, in fewer bytes than this blob."""
        fragment, version = _version_of(key)
        merges = [self._merges[fragment, later] for later in range(held + 1, version + 1)]
        patch_keys = [
            patch_key(self._run, fragment, merge.version, merge.patch)
            for merge in merges
            if merge.patch is not None
        ]
        sizes = [self._usable_bytes(patch) for patch in patch_keys]
        return all(sizes) and sum(sizes) < (self._blobs.size(key) or 0)

    def _usable_bytes(self, key: str) -> int:
        """The size of a blob; 0 if it is damaged or missing."""
        return 0 if key in self._damaged_keys else self._blobs.size(key) or 0

    def _check_disk_use(self, name: str, is_needless: bool, what: str) -> None:
        self._disk_use.checked += 1
        if is_needless:
            self._needless_download = self._needless_download or f"{name}: {what}"


class _Version(NamedTuple):
    fragment: int
    version: int


def _version_of(key: str) -> _Version:
    """Fragment and version in the key of a whole version, or of a patch."""
    *_, folder, name = key.split("/")
    version, _, _ = name.partition("-")
    return _Version(int(folder.removeprefix("f")), int(version))
