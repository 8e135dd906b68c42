"""Checks of a simulated run: the invariants of every tape, and those that need to see more.

Only a simulation knows which faults there were, why each process exited, and what it uploaded.
"""

from __future__ import annotations

import math
from collections import Counter
from functools import partial

from greenlet import getcurrent, greenlet

from decodiloco import errors
from decodiloco.config import RunConfig
from decodiloco.merge.report import Report, decode_report
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.run.opening import Opening
from replay.errors import InvariantBroken
from replay.invariants import InvariantChecker, protocol_version
from replay.invariants.state import AcknowledgedIsRecorded, FinishedWithFinalModel, ReferenceFold
from replay.world import invariants
from replay.world.branches import branches_of
from replay.world.invariants import StaleVerdictsAreRare
from replay.world.process import Process
from replay.world.rebuilds import ArchiveAllowsDeletions
from replay.world.steering import SettingsFollowTheRound
from replay.world.store import blob_kind
from replay.world.traffic_checks import TrafficChecks
from replay.world.version_points import VersionPoints
from streams.envelope import Envelope
from streams.errors import ChainBroken, Failure, ServerUnreachable, UsageError
from streams.events import (
    DeltaOffered,
    HorizonRaised,
    LearnerLost,
    RoundOpened,
    StoreSwept,
    SyncerTookOver,
    VersionStored,
)

EXPECTED_EXITS = (ServerUnreachable, errors.StoreUnreachable, errors.Orphaned, errors.LifeEnded)
LOST_LOG_EXITS = (ChainBroken, errors.TapeBehind, errors.TapeLost)

MergeInputs = tuple[int, ...]  # the round, and the positions of the merged offers


class WorldChecks:
    """Each `on_*` method raises InvariantBroken if what it is shown must not happen."""

    def __init__(
        self,
        opening: Opening,
        blobs: MemoryStore,
        branches: Counter[str],
        reference: ReferenceFold | None,
    ) -> None:
        """Creates all invariants of one simulated run, and the notes that they need.

        `branches` counts the rare situations that occur. `reference` is a second implementation of
        the run's state machine, to compare with.
        """
        self.blobs = blobs
        self.damaged_keys: set[str] = set()
        self.lost_versions: dict[str, int] = {}  # the positions of their merges, by key
        self.records: list[Envelope] = []
        self.tape = InvariantChecker(opening, blobs, self.damaged_keys.__contains__, reference)
        self.traffic = TrafficChecks(self.tape, self.records, blobs, branches, self.damaged_keys)
        self.points = VersionPoints()  # further places at which a process may be killed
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
        self._started_early: set[Process] = set()  # before the run was created
        self._branches = branches
        # To check that a merge which is repeated gives the same blobs:
        self._uploads: dict[tuple[greenlet, str], str] = {}  # the last key, by thread and kind
        self._inputs: dict[greenlet, MergeInputs] = {}
        self._merged_by: dict[MergeInputs, Process] = {}
        self._merged_keys: dict[tuple[MergeInputs, str], str] = {}
        self._different_merge = ""  # describes a difference, until it is raised

    @property
    def position(self) -> int:
        return len(self.records)

    def counts(self) -> Counter[str]:
        """How often each invariant was checked, by name."""
        invariants = (
            self.messages,
            self.model,
            self._residuals,
            self._quiet,
            self._exits,
            self._losses,
            self._offers,
            self._settings,
            self.stale_verdicts,
            *self.traffic.invariants,
            self.forks,
            self._norms,
            self._archive,
        )
        counts = {invariant.name: invariant.checked for invariant in invariants}
        return Counter({**self.tape.counts(), **counts})

    def on_record(self, envelope: Envelope) -> None:
        """Checks all invariants as the server stores a record, and counts rare situations.

        It also raises what `on_put` has found since the last record.
        """
        event = envelope.event
        if envelope.position <= self.position:
            fault = f"{envelope.writer} wrote over a record; {self.position} were acknowledged"
            AcknowledgedIsRecorded().require(False, fault, envelope.position)
        self.records.append(envelope)
        # These need the ledger as it was before this record, which `tape.check` adds to it.
        self._residuals.check(self.tape.ledger, envelope)
        self._losses.check(self.tape.ledger, envelope)
        self._offers.check(self.tape.ledger, envelope)
        if not self.had_fault:
            self._norms.check(self.tape.ledger, envelope)
            self.stale_verdicts.check(self.tape.ledger, envelope)
        self.points.on_record(self.tape.ledger, envelope)
        self.tape.check(envelope)
        # These events change what retention promises. The store must still have every blob from
        # which a promised version is rebuilt.
        if isinstance(event, HorizonRaised | VersionStored):
            self.tape.promises.check_store(self.blobs.size, self.damaged_keys.__contains__)
        if isinstance(event, StoreSwept):
            self.tape.promises.check_store(self.blobs.size, partial(self._is_repairable, event))
        self.forks.on_record(self.tape.ledger)
        self.traffic.on_record(envelope)
        self._settings.on_record(envelope)
        for branch in branches_of(event, self.tape.state.config):
            self._branches[branch] += 1
        if isinstance(event, SyncerTookOver) and event.fence > 1:  # not the first leader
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

    def on_settings_read(self, merge: int, settings: RunConfig) -> None:
        self._settings.on_step(self.tape.state.opening.run, merge, settings, self.position)

    def on_warning(self, name: str, text: str) -> None:
        """Checks that a syncer or merger warns only after a fault, or of something that is true."""
        state = self.tape.state
        if text.startswith("waiting for learners"):  # true while too few have joined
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
        events = [record.event for record in self.records]
        paces = [event.pace_seconds for event in events if isinstance(event, RoundOpened)]
        newest = {event.learner: event for event in events if isinstance(event, DeltaOffered)}
        return {name for name, offer in newest.items() if offer.upload_seconds > paces[-1]}

    def require_fault(self, what: str) -> None:
        """Something happened that only a fault can excuse."""
        self._quiet.require(self.had_fault, what, self.position)

    def on_start(self, process: Process) -> None:
        if not self.records:
            self._started_early.add(process)

    def on_failure(self, process: Process, error: Exception) -> None:
        """Checks that a process has exited with an error that the simulation can explain.

        An error that is no `Failure` is a bug, and is raised. A `Disagreement` means that the
        process computed another state or model than the tape has, which breaks an invariant. Any
        other must be of an expected kind and, unless it is a quarantine, follow a fault.
        """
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
        """Notes an upload, in order to check that a merge which is repeated gives the same blobs.

        A merging thread uploads the parameters ("global") and the momentum ("outer"), then the
        report, then patch and residual. Only the report names the merge's inputs, so the earlier
        blobs are compared when it comes. A difference is raised with the next record, since the
        uploading process would catch an error raised here.
        """
        thread = getcurrent()
        kind = blob_kind(key)
        if kind == "doctor":  # a learner's probe of its latency
            return
        if process.machine.role == "learner":
            self.traffic.on_put(process, key, len(blob))
        elif ("stored", key) in self.points:
            # A whole version, stored after its merge. The tape already has its digest.
            if process.machine.role == "merger":
                self._branches["a merger stores a version"] += 1
        elif kind in ("global", "outer"):
            self._uploads[thread, kind] = key
        elif kind == "report":
            self._inputs[thread] = self._on_report(process, decode_report(blob))
            for earlier in self._kinds_before_report():
                self._note_if_output_differs(self._inputs[thread], self._uploads[thread, earlier])
        elif kind in ("patch", "residual"):
            self._note_if_output_differs(self._inputs[thread], key)

    def _kinds_before_report(self) -> tuple[str, ...]:
        ledger = self.tape.ledger
        if ledger.rules < protocol_version.WITH_REBUILT_VERSIONS:
            return "global", "outer"
        return ("global",) if ledger.opening.run.codecs.fragment == "fp32" else ()

    def _on_report(self, process: Process, report: Report) -> MergeInputs:
        """Counts who has made a merge and whether it is a repetition, for the coverage report.

        Returns what identifies the merge: its round, and the tape positions of its deltas.
        """
        inputs = (report.round, *(contributor.position for contributor in report.contributors))
        is_merger = process.machine.role == "merger"
        if is_merger:
            self._branches["a merger merges"] += 1
            if self.tape.state.versions[report.fragment] >= report.version:
                self._branches["a merger merges what is merged already"] += 1
        earlier = self._merged_by.get(inputs)
        if earlier is not None:
            self._branches["a merge is made twice"] += 1
            are_both_mergers = is_merger and earlier.machine.role == "merger"
            if are_both_mergers and earlier.machine != process.machine:
                self._branches["two mergers store the same"] += 1
        self._merged_by[inputs] = process
        return inputs

    def _note_if_output_differs(self, inputs: MergeInputs, key: str) -> None:
        """Notes an error if a merge of the same inputs has uploaded another blob of this kind.

        Comparing keys is enough, since a key contains the digest of its blob.
        """
        output = inputs, blob_kind(key)
        if output in self._merged_keys:
            self.tape.same_bytes.checked += 1
        first_key = self._merged_keys.setdefault(output, key)
        if first_key != key:
            round_number, *_ = inputs
            self._different_merge = f"round {round_number} gave {first_key}, then {key}"
