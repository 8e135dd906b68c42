"""Watches what learners move to and from the store and their disks.

A learner makes up for a bad patch or a lost file with a whole download, and the run stays correct.
Such a bug costs only bytes, so no invariant of the tape can see it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field

from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.keys import checkpoint_key, patch_key
from replay.invariants.checker import InvariantChecker
from replay.world import invariants
from replay.world.process import Process
from replay.world.store import WorldDisk, blob_kind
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

EXCUSES = {
    "a patch is unusable": set(),  # a damaged base version is noticed as such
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
    versions: dict[int, int] = field(default_factory=dict)  # on its disk, by fragment
    checkpoint_read: tuple[str, str] | None = None  # place and key
    upload_fault: str | None = None  # "" for an upload within the budget


class TrafficChecks:
    """What is found within a transfer is raised later, since the process itself would catch it."""

    def __init__(
        self,
        tape: InvariantChecker,
        records: Sequence[Envelope],
        blobs: MemoryStore,
        branches: Counter[str],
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
        match event := envelope.event:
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
        """At the end of a run without faults, in which only the `restarted` lost a count."""
        for envelope in self._records:
            event = envelope.event
            if isinstance(event, LearnerLeft) and event.traffic and event.learner not in restarted:
                moved = self._learners[event.learner].moved
                for kind in DOWNLOADS.values():
                    count = getattr(event.traffic, kind)
                    fault = f"{event.learner} reports {count} {kind}; it has moved {moved[kind]}"
                    self._reports.require(count == moved[kind], fault, envelope.position)

    def on_joined(self, process: Process, incarnation: int) -> None:
        """`join` has returned; `incarnation` is 0 if the run was closed."""
        name, seen = process.machine.name, self._incarnations[process]
        seen.has_joined = True
        if not (incarnation and self._ledger.uses_disks):
            return
        earlier = (each.event for each in self._records[:incarnation])
        seen.checkpoint_bytes += sum(
            each.manifest.bytes
            for each in earlier
            if isinstance(each, CheckpointStored) and each.learner == name
        )
        joined = self._records[incarnation - 1].event
        assert isinstance(joined, LearnerJoined)
        if joined.moments.position == 1:
            fault = f"{name} has read {seen.checkpoint_read}, and names {joined.moments!r}"
            is_named = seen.checkpoint_read in list(self._inherited(joined))
            self._restores.require(is_named, fault, incarnation)
        elif joined.moments.position:
            named = self._records[joined.moments.position - 1].event
            assert isinstance(named, CheckpointStored | CheckpointWritten)
            key = checkpoint_key(self._run, named.learner, named.learner_step, named.manifest)
            expected = joined.moments.place, key
            fault = f"{name} has read {seen.checkpoint_read}, and names {expected}"
            self._restores.require(seen.checkpoint_read == expected, fault, incarnation)

    def _inherited(self, joined: LearnerJoined) -> Iterator[tuple[str | None, str]]:
        """Place and key of the parent's checkpoints that fit what a join in a fork says."""
        place, is_own = joined.moments.place, joined.moments.source == "own"
        for name, each in self._ledger.opening.inherited.items():
            found = each.on_disk if place == "disk" else each.stored
            if found and (name == joined.learner) == is_own:
                yield place, checkpoint_key(self._run, name, 0, found.manifests[0])

    def on_stepped(self, process: Process) -> None:
        """A learner that trains on after an upload was not leaving."""
        seen = self._incarnations[process]
        fault, seen.upload_fault = seen.upload_fault, None
        if fault is not None:
            self._budget.require(not fault, fault, len(self._records))
            self._branches["a checkpoint is stored within the budget"] += 1

    def on_warning(self, process: Process, text: str) -> None:
        name = process.machine.name
        for start, excuses in EXCUSES.items():
            if text.startswith(start):
                self._check_disk_use(name, not excuses & self.disk_of(name).mishaps, text)

    def on_put(self, process: Process, key: str, size_bytes: int) -> None:
        """A learner begins an upload."""
        name, kind = process.machine.name, blob_kind(key)
        learner, seen = self._learners[name], self._incarnations[process]
        learner.moved[UPLOADS[kind]] += size_bytes
        if kind != "checkpoint" or not self._ledger.uses_disks:
            return
        seen.checkpoint_bytes += size_bytes
        spent_bytes, delta_bytes = seen.checkpoint_bytes, learner.moved["deltas_up"]
        if DELTA_BYTES_PER_CHECKPOINT_BYTE * spent_bytes <= delta_bytes:
            seen.upload_fault = ""
        elif not (learner.was_lost and "full" in learner.disk.mishaps):  # its only sign of life
            seen.upload_fault = f"{name} uploads {spent_bytes} beside {delta_bytes} bytes of deltas"

    def on_read(self, process: Process, key: str) -> None:
        """A learner has begun a download."""
        name, kind, seen = process.machine.name, blob_kind(key), self._incarnations[process]
        if kind in DOWNLOADS:
            # Retention may delete a patch while its bytes are on the line.
            patch = self._merges[_version_of(key)].patch if kind == "patch" else None
            size_bytes = patch.bytes if patch else self._blobs.size(key) or 0
            self._learners[name].moved[DOWNLOADS[kind]] += size_bytes
        if kind == "checkpoint":
            seen.checkpoint_read = "store", key

    def on_request(self, process: Process, key: str) -> None:
        """A learner asks for a blob."""
        name, seen = process.machine.name, self._incarnations[process]
        if blob_kind(key) != "global":
            return
        fragment, _ = _version_of(key)
        if fragment in seen.versions:
            if seen.has_joined:
                self._branches["a running learner downloads a whole version"] += 1
            held = seen.versions[fragment]
            is_needless = not self.disk_of(name).mishaps and self._has_patches(key, held)
            self._check_disk_use(name, is_needless, f"downloads {key}, and holds version {held}")

    def on_disk_put(self, process: Process, key: str) -> None:
        if blob_kind(key) != "global":
            return
        fragment, version = _version_of(key)
        self._incarnations[process].versions[fragment] = version
        # A whole download removes the older versions first.
        present = self.disk_of(process.machine.name).blobs.keys(key.rpartition("/")[0] + "/")
        count = min((version - _version_of(each)[1] for each in present), default=0)
        if count > 0:
            self._branches[
                f"a learner applies {'several patches' if count > 1 else 'a patch'}"
            ] += 1

    def on_disk_read(self, process: Process, key: str) -> None:
        seen = self._incarnations[process]
        if blob_kind(key) == "checkpoint":
            seen.checkpoint_read = "disk", key
            return
        fragment, version = _version_of(key)
        if fragment not in seen.versions:
            seen.versions[fragment] = version
            self._branches["a learner restarts from a version on its disk"] += 1

    def _has_patches(self, key: str, held: int) -> bool:
        """Whether the store has all patches from a version on, in fewer bytes than this blob."""
        fragment, version = _version_of(key)
        patches = [self._merges[fragment, each + 1] for each in range(held, version)]
        sizes = [
            self._blobs.size(patch_key(self._run, fragment, each.version, each.patch)) or 0
            for each in patches
            if each.patch is not None
        ]
        return all(sizes) and sum(sizes) < (self._blobs.size(key) or 0)

    def _check_disk_use(self, name: str, is_needless: bool, what: str) -> None:
        self._disk_use.checked += 1
        if is_needless:
            self._needless_download = self._needless_download or f"{name}: {what}"


def _version_of(key: str) -> tuple[int, int]:
    """Fragment and version in the key of a whole version, or of a patch."""
    fragment, name = key.split("/")[-2:]
    return int(fragment.removeprefix("f")), int(name.partition("-")[0])
