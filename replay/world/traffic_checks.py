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
from replay.invariants.tape import OPENING_POSITION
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
        """Creates the invariants of what learners upload, download and restore.

        `records` and `damaged_keys` are live views of the tape and of the blobs that faults have
        damaged. `branches` counts rare situations for the coverage report.
        """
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
        self._needless_download = ""  # describes the first one, until it is raised

    def add_disk(self, learner: str, disk: WorldDisk) -> None:
        self._learners[learner] = _Learner(disk)

    def disk_of(self, learner: str) -> WorldDisk:
        if learner not in self._learners:
            self._learners[learner] = _Learner(WorldDisk(self._run, learner))
        return self._learners[learner].disk

    def on_record(self, envelope: Envelope) -> None:
        """Checks that a learner reports no more bytes than it was seen to transfer.

        It also raises a needless download that was noted earlier, inside a learner's process, which
        would have caught the error.
        """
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
        """Checks after a run without faults that each learner reported exactly what it downloaded.

        The `restarted` learners are left out, since a restart loses part of their count.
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
        """Checks that a learner has restored the very checkpoint that its join event names.

        `incarnation` is the tape position of that event, or 0 if the run was closed. The event's
        `moments` say from which checkpoint the optimizer state came, by tape position and place.
        """
        name = process.machine.name
        known = self._incarnations[process]
        known.has_joined = True
        known.joined_at = incarnation
        if not (incarnation and self._ledger.uses_disks):
            return
        # The uploads of earlier incarnations count towards this one's budget for checkpoints.
        earlier = (record.event for record in self._records[:incarnation])
        known.checkpoint_bytes += sum(
            event.manifest.bytes
            for event in earlier
            if isinstance(event, CheckpointStored) and event.learner == name
        )
        joined = self._records[incarnation - 1].event
        assert isinstance(joined, LearnerJoined)
        if joined.moments.position == OPENING_POSITION:  # a fork's opening names its parent's
            fault = f"{name} has read {known.checkpoint_read}, and names {joined.moments!r}"
            is_named = known.checkpoint_read in list(self._inherited_checkpoints(joined))
            self._restores.require(is_named, fault, incarnation)
        elif joined.moments.position:
            named = self._records[joined.moments.position - 1].event
            assert isinstance(named, CheckpointStored | CheckpointWritten)
            key = checkpoint_key(self._run, named.learner, named.learner_step, named.manifest)
            expected = joined.moments.place, key
            fault = f"{name} has read {known.checkpoint_read}, and names {expected}"
            self._restores.require(known.checkpoint_read == expected, fault, incarnation)

    def _inherited_checkpoints(self, joined: LearnerJoined) -> Iterator[tuple[str | None, str]]:
        """Yields the place and key of each checkpoint that a learner of a fork may have restored.

        These are checkpoints of the parent run. The join event says only whether the optimizer
        state (`moments`) is the learner's own or another's, and whether it came from disk or store.
        """
        place = joined.moments.place
        is_own = joined.moments.source == "own"
        for name, learner in self._ledger.opening.inherited.items():
            found = learner.on_disk if place == "disk" else learner.stored
            if found and (name == joined.learner) == is_own:
                # A fork starts at step 0.
                yield place, checkpoint_key(self._run, name, 0, found.manifests[0])

    def on_stepped(self, process: Process) -> None:
        """Checks, once a learner has trained on, that its last checkpoint upload was in budget.

        A learner that is leaving may exceed the budget, so this cannot be judged at the upload.
        `upload_fault` is None without an upload, and "" for one within the budget.
        """
        known = self._incarnations[process]
        fault = known.upload_fault
        known.upload_fault = None
        if fault is not None:
            self._budget.require(not fault, fault, len(self._records))
            self._branches["a checkpoint is stored within the budget"] += 1

    def on_warning(self, process: Process, text: str, reason: str) -> None:
        """Checks that a learner warns of a bad patch or of its disk only if a fault caused that."""
        name = process.machine.name
        damaged_patches = (key for key in self._damaged_keys if blob_kind(key) == "patch")
        if text.startswith(BAD_PATCH) and any(key in reason for key in damaged_patches):
            return
        for prefix, excuses in EXCUSES.items():
            if text.startswith(prefix):
                is_unexplained = excuses.isdisjoint(self.disk_of(name).mishaps)
                self._check_disk_use(name, is_unexplained, text)

    def on_put(self, process: Process, key: str, size_bytes: int) -> None:
        """Counts the bytes that a learner uploads, and compares its checkpoints with its deltas.

        A learner with a disk may spend only a fraction of its delta bytes on uploading checkpoints.
        `on_stepped` raises what is noted here.
        """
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
        # A learner that counts as lost, and cannot write a checkpoint to its disk, has no other way
        # to show that it is alive.
        must_upload = learner.was_lost and "full" in learner.disk.mishaps
        if DELTA_BYTES_PER_CHECKPOINT_BYTE * spent_bytes <= delta_bytes:
            known.upload_fault = ""
        elif not must_upload:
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
        """Notes an error if a learner downloads a whole fragment where patches would do.

        A patch is the small difference from one version to the next; "global" blobs are whole
        versions. Any past fault of the learner's disk excuses the download.
        """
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
        """Notes which version of a fragment a learner writes to its disk.

        For the coverage report, it infers how many patches (differences between versions) the
        learner has applied to reach it.
        """
        if blob_kind(key) != "global":
            return
        fragment, version = _version_of(key)
        self._incarnations[process].versions[fragment] = version
        # A learner erases older versions before it downloads a whole one, which gives 0 patches.
        folder, _, _ = key.rpartition("/")
        present = self.disk_of(process.machine.name).blobs.keys(f"{folder}/")
        newest_on_disk = max((_version_of(old_key).version for old_key in present), default=version)
        patches = version - max(newest_on_disk, self._applied_version(process, fragment))
        if patches > 1:
            self._branches["a learner applies several patches"] += 1
        elif patches == 1:
            self._branches["a learner applies a patch"] += 1

    def on_disk_read(self, process: Process, key: str) -> None:
        """Notes the checkpoint or the fragment's version that a learner loads from its disk."""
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
        """Whether patches lead from version `held` to the whole version `key`, in fewer bytes."""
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
