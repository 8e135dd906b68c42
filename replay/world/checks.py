"""Checks of a simulated run: the invariants of every tape, and those that need to see more.

Only a simulation knows which faults there were, why each process exited, and what it uploaded.

`TrafficChecks` watches what learners move to and from the store and their disks. A learner makes up
for a bad patch or a lost file with a whole download, and the run stays correct. Such a bug costs
only bytes, so no invariant of the tape can see it.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

from greenlet import getcurrent, greenlet

from decodiloco import errors
from decodiloco.config import RunConfig
from decodiloco.merge.report import Report, decode_report
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.keys import checkpoint_key, patch_key
from decodiloco.store.run.opening import Opening
from replay.errors import InvariantBroken
from replay.invariants import InvariantChecker
from replay.invariants.state import AcknowledgedIsRecorded, FinishedWithFinalModel, ReferenceFold
from replay.world import invariants
from replay.world.branches import branches_of
from replay.world.invariants import StaleVerdictsAreRare
from replay.world.process import Process
from replay.world.rebuilds import ArchiveAllowsDeletions
from replay.world.steering import SettingsFollowTheRound
from replay.world.store import WorldDisk, blob_kind
from replay.world.version_points import VersionPoints
from streams.envelope import Envelope
from streams.errors import ChainBroken, Failure, ServerUnreachable, UsageError
from streams.events import (
    CheckpointStored,
    CheckpointWritten,
    DeltaOffered,
    FragmentMerged,
    HorizonRaised,
    LearnerJoined,
    LearnerLeft,
    LearnerLost,
    RoundOpened,
    StoreSwept,
    SyncerTookOver,
    VersionStored,
)

EXPECTED_EXITS = (ServerUnreachable, errors.StoreUnreachable, errors.Orphaned, errors.LifeEnded)
LOST_LOG_EXITS = (ChainBroken, errors.TapeBehind, errors.TapeLost)

MergeInputs = tuple[int, ...]  # the round, and the positions of the merged offers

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


class WorldChecks:
    """Each `on_*` method raises InvariantBroken if what it is shown must not happen."""

    def __init__(
        self,
        opening: Opening,
        blobs: MemoryStore,
        branches: Counter[str],
        reference: ReferenceFold | None,
    ) -> None:
        self.blobs = blobs
        self.damaged_keys: set[str] = set()
        self.lost_versions: dict[str, int] = {}  # the positions of their merges, by key
        self.records: list[Envelope] = []
        self.tape = InvariantChecker(opening, blobs, self.damaged_keys.__contains__, reference)
        self.traffic = TrafficChecks(self.tape, self.records, blobs, branches, self.damaged_keys)
        self.points = VersionPoints()
        self.stale_verdicts = StaleVerdictsAreRare(self.tape.ledger, branches)
        self.had_fault = False
        self.is_log_lost = False
        self.messages = invariants.MessagesAreRecorded()
        self.model = invariants.ModelStaysBounded()
        self.forks = invariants.ForkContinuesParent()
        self._archive = ArchiveAllowsDeletions(opening, blobs)
        self._residuals = invariants.ResidualsMergedOnce()
        self._quiet = invariants.QuietWithoutFaults()
        self._exits = invariants.ExitsAreExpected()
        self._losses = invariants.LossIsNoVerdict()
        self._norms = invariants.HonestNormsPass()
        self._offers = invariants.OffersAreWellFormed()
        self._settings = SettingsFollowTheRound()
        self._started_early: set[Process] = set()
        self._branches = branches
        self._uploads: dict[tuple[greenlet, str], str] = {}
        self._inputs: dict[greenlet, MergeInputs] = {}
        self._merged_by: dict[MergeInputs, Process] = {}
        self._merged_keys: dict[tuple[MergeInputs, str], str] = {}
        self._different_merge = ""

    @property
    def position(self) -> int:
        return len(self.records)

    def counts(self) -> Counter[str]:
        own = self.messages, self.model, self._residuals, self._quiet, self._exits, self._losses
        checked = *own, self._offers, self._settings, self.stale_verdicts, *self.traffic.invariants
        counts = {
            each.name: each.checked for each in (*checked, self.forks, self._norms, self._archive)
        }
        return Counter({**self.tape.counts(), **counts})

    def on_record(self, envelope: Envelope) -> None:
        event = envelope.event
        if envelope.position <= self.position:
            fault = f"{envelope.writer} wrote over a record; {self.position} were acknowledged"
            AcknowledgedIsRecorded().require(False, fault, envelope.position)
        self.records.append(envelope)
        self._residuals.check(self.tape.ledger, envelope)
        self._losses.check(self.tape.ledger, envelope)
        self._offers.check(self.tape.ledger, envelope)
        if not self.had_fault:
            self._norms.check(self.tape.ledger, envelope)
            self.stale_verdicts.check(self.tape.ledger, envelope)
        self.points.on_record(self.tape.ledger, envelope)
        self.tape.check(envelope)
        if isinstance(event, HorizonRaised | VersionStored):  # a version may need older blobs now
            self.tape.promises.check_store(self.blobs.size, self.damaged_keys.__contains__)
        if isinstance(event, StoreSwept):
            self.tape.promises.check_store(self.blobs.size, partial(self._is_repairable, event))
        self.forks.on_record(self.tape.ledger)
        self.traffic.on_record(envelope)
        self._settings.on_record(envelope)
        for branch in branches_of(event, self.tape.state.config):
            self._branches[branch] += 1
        if isinstance(event, SyncerTookOver) and event.fence > 1:
            self.require_fault(f"{event.syncer} takes over")
        if isinstance(event, LearnerLost) and event.reason != "quarantined":
            self.require_fault(f"learner {event.learner} is declared lost")
        if self._different_merge:
            self.tape.same_bytes.require(False, self._different_merge, self.position)

    def _is_repairable(self, sweep: StoreSwept, key: str) -> bool:
        """Whether a fault has damaged this blob, and the deltas that replace it are still kept."""
        return key in self.damaged_keys and self.lost_versions.get(key, math.inf) > sweep.position

    def on_leaving(self, incarnation: int) -> None:
        self._offers.leaving.add(incarnation)

    def on_settings_read(self, step: int, settings: RunConfig) -> None:
        self._settings.on_step(self.tape.state.opening.run, step, settings, self.position)

    def on_warning(self, name: str, text: str) -> None:
        """A syncer or a merger has warned. Without a fault, only a few warnings can be true."""
        state = self.tape.state
        if text.startswith("waiting for learners"):  # the others still load the model
            is_true = len(state.learners) < max(state.config.quorum, state.config.learners_min)
        elif text.startswith("the store's budget of"):
            is_true = bool(self._branches["a horizon follows the bytes of the history"])
        else:
            _, is_stalled, awaited = text.partition("and waits for a usable delta of ")
            is_true = bool(is_stalled) and set(awaited.split(", ")) <= self._slower_than_rounds()
        if not (is_true or self.stale_verdicts.explains(text)):
            self.require_fault(f"{name} warns: {text}")

    def _slower_than_rounds(self) -> set[str]:
        """The learners whose uploads take longer than the pace, so that they must skip rounds."""
        events = [each.event for each in self.records]
        paces = [each.pace_seconds for each in events if isinstance(each, RoundOpened)]
        newest = {each.learner: each for each in events if isinstance(each, DeltaOffered)}
        return {name for name, offer in newest.items() if offer.upload_seconds > paces[-1]}

    def require_fault(self, what: str) -> None:
        """Something happened that only a fault can excuse."""
        self._quiet.require(self.had_fault, what, self.position)

    def on_start(self, process: Process) -> None:
        if not self.records:
            self._started_early.add(process)

    def on_failure(self, process: Process, error: Exception) -> None:
        """A process exited with an error. A bug, or a check of its training loop, is raised."""
        name = process.machine.name
        what = f"{name} exits with {type(error).__name__}: {error}"
        if isinstance(error, InvariantBroken) or not isinstance(error, Failure):
            raise error
        if isinstance(error, errors.Disagreement):
            is_syncer = name.startswith("syncer")
            invariant = self.tape.state_digest if is_syncer else FinishedWithFinalModel()
            invariant.require(False, what, self.position)
        self._exits.require(self._is_expected(process, error), what, self.position)
        if not isinstance(error, errors.Quarantined):
            self.require_fault(what)

    def _is_expected(self, process: Process, error: Failure) -> bool:
        if isinstance(error, errors.StoreDenied):  # at the start it means wrong credentials
            return not process.has_started
        if type(error) is UsageError:  # the run is not open
            return process in self._started_early or self.is_log_lost
        is_refusal = self.is_log_lost and isinstance(error, LOST_LOG_EXITS)
        return is_refusal or isinstance(error, EXPECTED_EXITS)

    def on_delete(self, key: str) -> None:
        if blob_kind(key) != "doctor":  # a learner's probe of its latency
            self.tape.deletions.check_delete(self.records, self.tape.state.run, key)
            self.tape.promises.check_delete(key)
            self._archive.check_delete(self.records, key)

    def on_request(self, process: Process, key: str) -> None:
        if process.machine.role == "learner":
            self.traffic.on_request(process, key)

    def on_read(self, process: Process, key: str, size_bytes: int) -> None:
        if process.machine.role == "learner":
            self.traffic.on_read(process, key, size_bytes)

    def on_put(self, process: Process, key: str, blob: bytes) -> None:
        """Compares repeated merges.

        A thread uploads parameters and momentum, the report that names the inputs, and then patch
        and residual; from rules 6 on, only the report and what learners fetch. A difference is
        raised with the next record: here the process would catch it.
        """
        thread, kind = getcurrent(), blob_kind(key)
        if kind == "doctor":
            return
        if process.machine.role == "learner":
            self.traffic.on_put(process, key, len(blob))
        elif ("stored", key) in self.points:  # it has the digest that its merge has recorded
            if process.machine.role == "merger":
                self._branches["a merger stores a version"] += 1
        elif kind in ("global", "outer"):
            self._uploads[thread, kind] = key
        elif kind == "report":
            self._inputs[thread] = self._on_report(process, decode_report(blob))
            for earlier in self._kinds_before_report():
                self._compare(self._inputs[thread], self._uploads[thread, earlier])
        elif kind in ("patch", "residual"):
            self._compare(self._inputs[thread], key)

    def _kinds_before_report(self) -> tuple[str, ...]:
        ledger = self.tape.ledger
        if ledger.rules < 6:
            return "global", "outer"
        return ("global",) if ledger.opening.run.codecs.fragment == "fp32" else ()

    def _on_report(self, process: Process, report: Report) -> MergeInputs:
        inputs = (report.round, *(contributor.position for contributor in report.contributors))
        is_merger = process.machine.role == "merger"
        if is_merger:
            self._branches["a merger merges"] += 1
            if self.tape.state.versions[report.fragment] >= report.version:
                self._branches["a merger merges what is merged already"] += 1
        if (first := self._merged_by.get(inputs)) is not None:
            self._branches["a merge is made twice"] += 1
            if is_merger and first.machine.role == "merger" and first.machine != process.machine:
                self._branches["two mergers store the same"] += 1
        self._merged_by[inputs] = process
        return inputs

    def _compare(self, inputs: MergeInputs, key: str) -> None:
        made = inputs, blob_kind(key)
        if made in self._merged_keys:
            self.tape.same_bytes.checked += 1
        if (first := self._merged_keys.setdefault(made, key)) != key:
            self._different_merge = f"round {inputs[0]} gave {first}, then {key}"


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
    """What is found within a transfer is raised later, since the process itself would catch it."""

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
        seen.joined_at = incarnation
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

    def on_warning(self, process: Process, text: str, reason: str) -> None:
        """A learner may call a patch unusable only if it names one that a fault has damaged."""
        name = process.machine.name
        damaged_patches = (key for key in self._damaged_keys if blob_kind(key) == "patch")
        if text.startswith(BAD_PATCH) and any(key in reason for key in damaged_patches):
            return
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

    def on_read(self, process: Process, key: str, size_bytes: int) -> None:
        """A learner has begun a download."""
        name, kind, seen = process.machine.name, blob_kind(key), self._incarnations[process]
        if kind in DOWNLOADS:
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
            held = max(seen.versions[fragment], self._applied_version(process, fragment))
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
        count = min(count, version - self._applied_version(process, fragment))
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

    def _applied_version(self, process: Process, fragment: int) -> int:
        """As the process has reported it. It may hold that in memory, and not on its disk."""
        learner = self._ledger.learners.get(process.machine.name)
        if learner is None or learner.incarnation != self._incarnations[process].joined_at:
            return 0
        return learner.adopted[fragment]

    def _has_patches(self, key: str, held: int) -> bool:
        """Whether the store has all patches from a version on, in fewer bytes than this blob."""
        fragment, version = _version_of(key)
        patches = [self._merges[fragment, each + 1] for each in range(held, version)]
        keys = [
            patch_key(self._run, fragment, each.version, each.patch)
            for each in patches
            if each.patch is not None
        ]
        sizes = [0 if each in self._damaged_keys else self._blobs.size(each) or 0 for each in keys]
        return all(sizes) and sum(sizes) < (self._blobs.size(key) or 0)

    def _check_disk_use(self, name: str, is_needless: bool, what: str) -> None:
        self._disk_use.checked += 1
        if is_needless:
            self._needless_download = self._needless_download or f"{name}: {what}"


def _version_of(key: str) -> tuple[int, int]:
    """Fragment and version in the key of a whole version, or of a patch."""
    fragment, name = key.split("/")[-2:]
    return int(fragment.removeprefix("f")), int(name.partition("-")[0])
