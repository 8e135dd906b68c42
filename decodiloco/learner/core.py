"""A learner without threads, clocks or sockets: its state, its tensors and its jobs.

The session drives it with a training thread and a network thread. A test can drive it directly:

    core = LearnerCore("a", LearnerTensors(opening, model))
    for envelope in tape: core.fold(envelope)
    core.load(store, nonce)                     # newest fragments into the model
    send(core.join_message("home", "", ZERO))   # until LearnerJoined is folded
    while True:
        ...one optimizer step...
        core.step(tokens, loss)                 # count, copy, apply merged weights
        for job in core.take_jobs():            # upload deltas, download merged versions
            core.complete_job(job, job.run_on(store), 0.0)
        while (message := core.take_message()): ...  # one at a time, folded before the next
        core.adopt()                            # only to simulate zero latency

`step`, `adopt`, `hold`, `show_merged`, `checkpoint` and `digest` belong to the training thread.
Everything else may be called from any thread.

A delta passes through here twice. `step` copies a fragment to host memory, and `take_jobs` hands
out the job that encodes and uploads its delta. After the merge, another job fetches the new
version, and `step` applies it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import reduce
from threading import Lock

from decodiloco.fragments.schedule import pace_steps, rounds_ahead
from decodiloco.learner.checkpoint.format import RawArrays
from decodiloco.learner.device_link import HostTensors
from decodiloco.learner.disk import Disk
from decodiloco.learner.jobs import (
    CheckpointJob,
    DeltaJob,
    FetchedVersion,
    FetchJob,
    Job,
    PruneJob,
    Result,
    StoredDelta,
    UploadJob,
    WriteJob,
    WrittenCheckpoint,
)
from decodiloco.learner.machine import checkpoints, holds, residuals
from decodiloco.learner.machine import fold as machine
from decodiloco.learner.machine import local_events as local
from decodiloco.learner.machine.commands import (
    background_commands,
    boundary_commands,
    copies_in_use,
    fetch_newest,
    is_anchored,
    versions_to_apply,
)
from decodiloco.learner.machine.outbox import has_message, join_message, next_message
from decodiloco.learner.machine.residuals import (
    EncodedResidual,
    ResidualStore,
    residuals_from_arrays,
)
from decodiloco.learner.machine.state import (
    ApplyVersions,
    CheckpointRecord,
    CopyFragments,
    FetchVersion,
    FragmentCopy,
    LearnerState,
    Leave,
    LeaveReason,
    Leaving,
    MergeProgress,
    StoreCheckpoint,
    SubmitDelta,
    UploadCheckpoint,
)
from decodiloco.learner.tensors.anchors import HostCopy
from decodiloco.learner.tensors.model import Handle, LearnerTensors
from decodiloco.learner.tensors.version_part import Version
from decodiloco.merge.model_digest import model_digest
from decodiloco.process.host import REAL_HOST
from decodiloco.rules_versions import rules_of
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.codecs import LOSSLESS
from decodiloco.store.keys import global_key
from streams.envelope import Envelope
from streams.event_parts import Moments, ScriptWork
from streams.events import LearnerJoined, LearnerMessage

RESIDUALS_BESIDE_PARTS_MAX = 1400  # more do not fit into one message with the parts of 128 ranks


class LearnerCore:
    """One incarnation of a learner: its state, and the tensors that it trains.

    Without a `disk` it gets an empty one in memory.
    """

    def __init__(self, learner: str, tensors: LearnerTensors, disk: Disk | None = None) -> None:
        self.disk = disk or Disk(MemoryStore("disk"), REAL_HOST.logger("learner"))
        self.state: LearnerState = machine.begin(tensors.opening, learner)
        self.run = tensors.opening.run
        self.layout = tensors.opening.layout
        self.tensors = tensors
        self._lock = Lock()
        self._copies: dict[int, Handle[HostCopy]] = {}  # by fragment, from the last boundary
        # By fragment, the downloaded version that waits to be applied.
        self._fetched: dict[int, tuple[FetchVersion, Handle[HostTensors]]] = {}
        self._captured: list[CheckpointJob | WriteJob] = []  # until `take_jobs` hands them out
        self._residuals = ResidualStore()  # their tensors; the state has only their positions
        self._applied_fragments: tuple[int, ...] = ()  # that got merged weights since the last step

    def fold(self, event: Envelope | local.LocalEvent) -> LearnerState:
        """Folds a record of the tape, or a local event, and returns the state after it."""
        with self._lock:
            self.state = machine.fold(self.state, event)
            return self.state

    # Messages to the inbox.

    def join_message(self, region: str, fingerprint: str, moments: Moments) -> LearnerJoined:
        """The message that starts this incarnation, from the newest state."""
        return join_message(self.state, region, fingerprint, moments)

    def has_message(self) -> bool:
        """Whether `take_message` would return one."""
        return has_message(self.state)

    def take_message(self) -> LearnerMessage | None:
        """The next message, which is in flight until it, or its refusal, is folded."""
        with self._lock:
            message = next_message(self.state)
            if message is not None:
                self.state = machine.fold(self.state, local.MessageSent(message))
            return message

    def release_in_flight(self) -> None:
        """Lets a leaving learner send its next message before the tape has this one."""
        self.fold(local.InFlightReleased())

    def request_leave(
        self, reason: LeaveReason, digest: bytes = b"", checkpoint_seconds: float = 0.0
    ) -> None:
        """Makes `LearnerLeft` the last message, after those queued and a checkpoint under way."""
        self.fold(local.LeaveRequested(Leaving(reason, digest, checkpoint_seconds)))

    def give_up_checkpoint(self) -> None:
        """Lets `LearnerLeft` be sent before the checkpoint under way is stored."""
        self.fold(local.CheckpointFailed())

    # Before joining.

    def keep_initial_weights(self) -> None:
        """Spares a new learner the first download, if its model has the run's initial weights.

        A seeded or pre-trained model does. The disk then gets them, and patches lead on from there.
        """
        opening = self.state.opening
        is_store_far = self.disk.versions_apart > 0
        has_patches = self.run.codecs.fragment != LOSSLESS
        if self.state.learner_step or not (is_store_far and has_patches):
            return
        for index, fragment in enumerate(self.state.fragments):
            number = opening.versions[index]
            if fragment.newest - number > len(fragment.patches):
                continue
            manifest = opening.fragments[index]
            initial = Version(global_key(self.run.name, index, number, manifest), manifest)
            if not self.tensors.keep_if_live(self.disk, index, initial):
                return

    def newest_fetch_jobs(self) -> list[FetchJob]:
        """For each fragment, a job that downloads its newest version."""
        return [
            FetchJob(self.tensors, fetch_newest(index, fragment), self.disk)
            for index, fragment in enumerate(self.state.fragments)
        ]

    def load(self, store: BlobStore, nonce: bytes) -> None:
        """Downloads the newest version of every fragment and writes it into the model."""
        jobs = self.newest_fetch_jobs()
        self.write_fetched(jobs, [job.run_on(store) for job in jobs], nonce)

    def write_fetched(
        self, jobs: list[FetchJob], results: list[FetchedVersion], nonce: bytes
    ) -> None:
        """Writes one version of each fragment into the model: the first anchors."""
        for job, result in zip(jobs, results, strict=True):
            self.tensors.adopt(job.command.fragment, result.arrays, None, overwrite=True)
            self.fold(local.Downloaded(result.patch_bytes, result.version_bytes))
        versions = tuple(job.command.version for job in jobs)
        self.fold(local.ModelLoaded(versions, nonce, _newest_progress(job.command for job in jobs)))

    def read_residuals(
        self, stored: CheckpointRecord, arrays: RawArrays
    ) -> dict[int, EncodedResidual]:
        """The residuals in a checkpoint of this learner that are still to be added, by position.

        Raises BlobCorrupt where one that the tape names is missing or invalid.
        """
        wanted = [
            residual for residual in self.state.residuals if residual.position in stored.residuals
        ]
        return residuals_from_arrays(arrays, wanted, self.layout, self.run.codecs.delta)

    def restore_residuals(self, by_position: Mapping[int, EncodedResidual]) -> None:
        """Continues with these residuals, as returned by `read_residuals`."""
        for residual in self.state.residuals:
            if residual.position in by_position:
                self._residuals.put(
                    residual.fragment, residual.learner_step, by_position[residual.position]
                )
        self.fold(local.ResidualsRestored(tuple(by_position)))

    # On the training thread, between two steps.

    def step(
        self,
        tokens: int,
        loss: float,
        cursor: bytes = b"",
        step_seconds: float = 0.0,
        since_seconds: float = 0.0,
        lr_fraction: float = 0.0,
        adam_rate: float = 0.0,
        work: ScriptWork | None = None,
    ) -> None:
        """Counts one inner step, copies fragments that are due and applies fetched versions.

        `since_seconds` is the time since the newest `RoundOpened` was folded. If `state.final` is
        true afterwards, the model holds the last versions of a closed run and must not be trained.
        """
        assert not self.state.final, "the model holds the run's last versions"
        trained = local.StepTrained(
            tokens, loss, cursor, step_seconds, lr_fraction, adam_rate, work
        )
        state = self.fold(trained)
        self._applied_fragments = ()
        mean_seconds = state.step_seconds or 0.0
        pace_seconds = state.pace_seconds
        if not state.round:  # before the first round the pace is as configured
            pace_seconds = mean_seconds * pace_steps(self.run.inner_steps, self.run.fragments)
        ahead = rounds_ahead(
            state.round, pace_seconds, since_seconds, mean_seconds, self.run.fragments
        )
        for command in boundary_commands(state, ahead):
            match command:
                case CopyFragments():
                    self._copy(command.fragments, bool(state.refresh))
                case ApplyVersions():
                    self._apply_versions(command)
                case StoreCheckpoint():
                    self._capture_checkpoint()
                case Leave():
                    raise AssertionError("a final model must not be trained")

    def adopt(self) -> None:
        """Applies versions that were fetched since `step`, at the same boundary."""
        for command in boundary_commands(self.state):
            if isinstance(command, ApplyVersions):
                self._apply_versions(command)

    def apply_after_pause(self) -> None:
        """Applies the versions that arrived during a pause, such as an evaluation.

        Otherwise the deltas of the next step would have bases that are too old. This needs
        `adoption.carry`, since overwriting would discard work that has not been copied.
        """
        state = self.state
        versions = tuple(
            (fragment, version)
            for fragment, version in versions_to_apply(state)
            if fragment not in self._applied_fragments
        )
        keeps_progress = self.run.adoption.carry and not state.refresh
        if versions and state.is_active and keeps_progress:
            self._apply_versions(ApplyVersions(versions))

    def hold_action(self) -> holds.HoldAction:
        """What `hold` would do now: wait, copy, finish, or let training go on."""
        return holds.next_action(self.state, self._applied_fragments)

    def hold(self) -> holds.HoldAction:
        """Does what the run needs while training waits, and returns the action that it took."""
        action = self.hold_action()
        if action == "copy":
            self._copy(holds.to_copy(self.state, self._applied_fragments), bool(self.state.refresh))
        elif action == "finish":
            self.adopt()
        return action

    def pin_merged(self) -> tuple[MergeProgress, tuple[int, ...]]:
        """Chooses a merge to evaluate, and returns its progress and each fragment's version.

        It is that of the anchors if they form one. Otherwise it is the newest, whose versions are
        fetched and pinned, so that no newer one replaces them.
        """
        with self._lock:
            state = self.state
            # Each merge adds one version, so the anchors are the model of one merge exactly if
            # their versions add up to its number. Evaluating that one needs no download.
            is_whole = self.run.adoption.carry and sum(state.versions) == state.clock.step
            if is_whole:
                return state.clock, state.versions
            newest = tuple(
                fetch_newest(index, fragment) for index, fragment in enumerate(state.fragments)
            )
            self.state = machine.fold(state, local.VersionsPinned(newest))
        return _newest_progress(newest), tuple(fetch.version for fetch in newest)

    def show_merged(self) -> None:
        """Writes the merge from `pin_merged` into the parameters. All its versions must be here."""
        state = self.state
        unapplied = (fetch.fragment for fetch in state.pinned if not is_anchored(state, fetch))
        self.tensors.show_merged({index: self._fetched[index][1] for index in unapplied})

    def checkpoint(self, is_last: bool = False) -> None:
        """Queues a checkpoint of this step, unless there is one; see `InnerState.capture`."""
        state = self.state
        has_new_steps = state.learner_step > state.checkpointed_step
        if has_new_steps and not (state.closed or state.refresh):
            self._capture_checkpoint(is_last)

    def digest(self) -> bytes:
        """The digest of the live tensors, to compare with that of `RunClosed`."""
        names = (name for of_fragment in self.tensors.shapes for name in of_fragment)
        return model_digest(self.layout, ((name, self.tensors.read(name)) for name in names))

    # Jobs, beside the training thread.

    def take_jobs(self) -> list[Job]:
        """Hands out the jobs that are due, each once. Report to `complete_job` or `fail_job`."""
        with self._lock:
            jobs: list[Job] = [] if self.state.ended_by else [*self._captured]
            self._captured.clear()
            for command in background_commands(self.state):
                started: local.LocalEvent
                if isinstance(command, FetchVersion):
                    started = local.FetchStarted(command.fragment, command.version)
                    jobs.append(FetchJob(self.tensors, command, self.disk))
                    self._drop_spent_copy(command.fragment)
                else:
                    started = local.DeltaUploadStarted(command.round, command.copy)
                    jobs.append(self._delta_job(command))
                self.state = machine.fold(self.state, started)
            for task in tuple(checkpoints.disk_commands(self.state)):
                if isinstance(task, UploadCheckpoint):
                    started = local.CheckpointUploadStarted(task.checkpoint)
                    jobs.append(UploadJob(self.tensors, task.checkpoint, self.disk))
                else:
                    started = local.DiskPruned(task.kept)
                    jobs.append(PruneJob(self.tensors, task.kept, self.disk))
                self.state = machine.fold(self.state, started)
            return jobs

    def has_jobs(self) -> bool:
        """Whether `take_jobs` would return any."""
        state = self.state
        if self._captured and not state.ended_by:
            return True
        return bool(background_commands(state)) or any(checkpoints.disk_commands(state))

    def is_wanted(self, job: Job) -> bool:
        """Whether a job's result is still of use."""
        state = self.state
        if state.ended_by:  # an ended incarnation must write nothing more
            return False
        if isinstance(job, DeltaJob):
            return job.command.copy in state.making
        if isinstance(job, FetchJob):
            is_newest = state.fragments[job.command.fragment].newest == job.command.version
            return is_newest or job.command in state.pinned
        if isinstance(job, UploadJob) and state.disk.uploading != job.checkpoint:
            return False
        return not state.closed

    def complete_job(
        self, job: Job, result: Result, seconds: float, busy_seconds: float = 0.0
    ) -> None:
        """Reports a job's result, the seconds until it was durable, and its transfer time."""
        if isinstance(job, FetchJob):
            assert isinstance(result, FetchedVersion)
            command = job.command
            self.fold(local.Downloaded(result.patch_bytes, result.version_bytes, 0, busy_seconds))
            with self._lock:
                self._fetched[command.fragment] = command, result.arrays
                fetched = local.FetchCompleted(command.fragment, command.version, seconds)
                self.state = machine.fold(self.state, fetched)
        elif isinstance(job, DeltaJob):
            assert isinstance(result, StoredDelta)
            copy = job.command.copy
            self._keep_residual(copy, result.residual)
            stored = local.DeltaUploaded(
                round=job.command.round,
                copy=copy,
                manifest=result.manifest,
                upload_seconds=seconds,
                busy_seconds=busy_seconds,
                movement=result.movement,
            )
            self.fold(stored)
        elif isinstance(job, WriteJob):
            assert isinstance(result, WrittenCheckpoint)
            self.fold(
                local.CheckpointKept(result.record, job.tokens_trained, result.is_durable, seconds)
            )
        elif isinstance(job, UploadJob):
            self.fold(local.CheckpointUploadEnded(job.checkpoint, True))
        elif isinstance(job, CheckpointJob):
            assert isinstance(result, WrittenCheckpoint)
            self.fold(local.CheckpointSaved(result.record))

    def fail_job(self, job: Job) -> None:
        """Reports that a job was given up."""
        if isinstance(job, FetchJob):
            # Downloaded patches count as traffic, even if retention has deleted the rest.
            self.fold(local.Downloaded(sum(attempt.patch_bytes for attempt in job.attempts)))
            self.fold(local.FetchFailed(job.command.fragment, job.command.version))
        elif isinstance(job, DeltaJob):
            self.fold(local.DeltaUploadFailed(job.command.round, job.command.copy))
        elif isinstance(job, UploadJob):
            self.fold(local.CheckpointUploadEnded(job.checkpoint, False))
        elif not isinstance(job, PruneJob):
            self.fold(local.CheckpointFailed())

    def _copy(self, fragments: tuple[int, ...], is_refreshing: bool) -> None:
        """Copies these fragments to host memory, after freeing the copies no longer needed."""
        step = self.state.learner_step
        self._set_copies({})  # frees the last boundary's copies before allocating new ones
        if self.run.adoption.carry:
            kept = copies_in_use(self.state)
            self.tensors.retain_copies([()] * len(kept) if is_refreshing else kept)
        if fragments:
            self._set_copies({index: self.tensors.copy(index, step) for index in fragments})

    def _set_copies(self, copies: dict[int, Handle[HostCopy]]) -> None:
        """Replaces the last boundary's copies, here and in the state at once."""
        with self._lock:
            self._copies = copies
            self.state = machine.fold(self.state, local.FragmentsCopied(tuple(copies)))

    def _drop_spent_copy(self, index: int) -> None:
        """Frees a fragment's copy if it cannot be submitted again, to make room for a version.

        That matters most in the closing pass, which copies the whole model.
        """
        fragment = self.state.fragments[index]
        copy = fragment.copy
        is_spent = copy is None or copy.base.version < fragment.merged_version
        if self.state.closed or is_spent:
            self._copies.pop(index, None)

    def _apply_versions(self, command: ApplyVersions) -> None:
        """Writes fetched versions into the live tensors, frees them, and updates the state."""
        with self._lock:
            state = self.state
            fetched = [self._fetched[fragment] for fragment, _ in command.versions]
        for fetch, arrays in fetched:
            merged_step = state.fragments[fetch.fragment].merged_step_since_anchor(fetch.version)
            self.tensors.adopt(fetch.fragment, arrays, merged_step, bool(command.refresh))
        if command.refresh == "heal":
            self.tensors.reset_optimizers()
        applied = [fetch for fetch, _ in fetched]
        self._applied_fragments += tuple(fetch.fragment for fetch in applied)
        versions = tuple((fetch.fragment, fetch.version) for fetch in applied)
        with self._lock:
            for fetch in applied:
                # A newer version may have arrived during the write, and must stay.
                if self._fetched[fetch.fragment][0] == fetch:
                    del self._fetched[fetch.fragment]
            self.state = machine.fold(
                self.state,
                local.VersionsApplied(versions, command.refresh, _newest_progress(applied)),
            )

    def _capture_checkpoint(self, is_last: bool = False) -> None:
        """Captures the optimizers' state and the residuals, and queues the job that saves them."""
        captured = self.tensors.capture(is_last)
        with self._lock:
            state = self.state
            held = residuals.to_store(state)
            if self.tensors.ranks > 1:
                held = held[-RESIDUALS_BESIDE_PARTS_MAX:]
            positions = (residual.position for residual in held)
            job = CheckpointJob(
                tensors=self.tensors,
                learner=state.learner,
                learner_step=state.learner_step,
                merges=state.step,
                captured=captured,
                residuals=dict(zip(positions, self._residuals.get(held), strict=True)),
            )
            uses_disk = checkpoints.uses_disk(state)
            self._captured.append(
                WriteJob(job, state.tokens_trained, self.disk) if uses_disk else job
            )
            self.state = machine.fold(state, local.CheckpointCaptured(state.learner_step))

    def _delta_job(self, command: SubmitDelta) -> DeltaJob:
        """The job that encodes and uploads a copy's delta, with the residuals to add to it."""
        copy = command.copy
        held = None  # without error feedback
        if self.run.codecs.feeds_back:
            held = self._residuals.get(residuals.at_positions(self.state, copy.residuals))
        return DeltaJob(
            tensors=self.tensors,
            learner=self.state.learner,
            incarnation=self.state.incarnation,
            command=command,
            copy=self._copies[copy.fragment],
            codec=self.state.settings.codecs.delta,
            residuals=held,
            with_activity=rules_of(self.state.rules).compares_like_work,
        )

    def _keep_residual(self, copy: FragmentCopy, residual: EncodedResidual | None) -> None:
        """Keeps a delta's residual, and drops those of deltas that can no longer be merged."""
        if residual is not None:
            with self._lock:
                self._residuals.put(copy.fragment, copy.learner_step, residual)
                self._residuals.retain(residuals.in_use(self.state))


def _newest_progress(fetches: Iterable[FetchVersion]) -> MergeProgress:
    """The run's progress at the newest of these versions."""
    return reduce(MergeProgress.later, (fetch.progress for fetch in fetches), MergeProgress())
