"""A learner without threads, clocks or sockets: its state, its tensors and its jobs.

The session drives it with a training thread and a network thread. A test can drive it directly:

    core = LearnerCore(opening, "a", parameters, optimizer)
    for envelope in tape: core.fold(envelope)
    core.load(store, nonce)                     # newest fragments into the model
    send(core.join_message("home", "", ZERO))   # until LearnerJoined is folded
    while True:
        ...one optimizer step...
        core.step(tokens, loss)                 # count, copy, adopt
        core.run_jobs(store)                    # upload deltas, download merged versions
        while (message := core.take_message()): ...  # one at a time, folded before the next
        core.adopt()                            # only to simulate zero latency

`step`, `adopt`, `checkpoint` and `digest` belong to the training thread. Everything else may be
called from any thread.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from threading import Lock

import torch

from decodiloco.fragments.schedule import pace_steps, rounds_ahead
from decodiloco.learner import local_events as local
from decodiloco.learner import machine, residuals
from decodiloco.learner.adopt import zero_moments
from decodiloco.learner.anchors import Anchors
from decodiloco.learner.checkpoint import RawArrays, capture
from decodiloco.learner.commands import background_commands, boundary_commands, copies_in_use
from decodiloco.learner.error_feedback import (
    CodedResidual,
    ResidualStore,
    residuals_from_arrays,
    residuals_to_arrays,
)
from decodiloco.learner.host_copies import Arrays, HostBuffers, HostCopy, copy_to_host
from decodiloco.learner.jobs import CheckpointJob, FetchJob, Job, OfferJob, Result, StoredDelta
from decodiloco.learner.outbox import join_message, next_message
from decodiloco.learner.state import (
    AdoptVersions,
    CheckpointRecord,
    CopyFragments,
    FetchVersion,
    FragmentCopy,
    LearnerState,
    Leave,
    LeaveReason,
    Leaving,
    OfferDelta,
    RunClock,
    StoreCheckpoint,
)
from decodiloco.merge.model_digest import model_digest
from decodiloco.store.blobs import BlobStore
from decodiloco.store.opening import Opening
from streams.envelope import Envelope
from streams.event_parts import Moments
from streams.events import LearnerJoined, LearnerMessage
from streams.manifest import Manifest


class LearnerCore:
    """One incarnation of a learner: its state, and the tensors that it trains.

    `parameters` are the live tensors by their names in the layout.
    """

    def __init__(
        self,
        opening: Opening,
        learner: str,
        parameters: Mapping[str, torch.Tensor],
        optimizer: torch.optim.Optimizer,
    ) -> None:
        self.state: LearnerState = machine.begin(opening, learner)
        self.run = opening.run
        self.layout = opening.layout
        self._parameters = parameters
        self.optimizer = optimizer
        self._lock = Lock()
        self._names = [
            tuple(tensor.name for tensor in opening.layout.tensors_of(fragment))
            for fragment in range(opening.layout.fragments)
        ]
        self._buffers = HostBuffers()
        self._anchors = Anchors(opening.run.adoption, self._buffers)
        self._copies: dict[int, HostCopy] = {}
        self._fetched: dict[int, tuple[FetchVersion, Arrays]] = {}
        self._captured: list[CheckpointJob] = []
        self._residuals = ResidualStore()

    def fold(self, event: Envelope | local.LocalEvent) -> LearnerState:
        """Applies a record of the tape, or a local event; the state after it."""
        with self._lock:
            self.state = machine.fold(self.state, event)
            return self.state

    # Messages to the inbox.

    def join_message(self, region: str, fingerprint: str, moments: Moments) -> LearnerJoined:
        """The message that starts this incarnation, from the newest state."""
        return join_message(self.state, region, fingerprint, moments)

    def has_message(self) -> bool:
        """Whether `take_message` would return one."""
        return next_message(self.state) is not None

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

    def request_leave(self, reason: LeaveReason, digest: bytes = b"") -> None:
        """Makes `LearnerLeft` the last message, after those queued and a checkpoint under way."""
        self.fold(local.LeaveRequested(Leaving(reason, digest)))

    def give_up_checkpoint(self) -> None:
        """Lets `LearnerLeft` be sent before the checkpoint under way is stored."""
        self.fold(local.CheckpointFailed())

    # Before joining.

    def newest_fetch_jobs(self) -> list[FetchJob]:
        """For each fragment, a job that downloads its newest version."""
        return [
            FetchJob(
                self.run.name,
                FetchVersion(index, fragment.newest, fragment.manifest, fragment.clock),
            )
            for index, fragment in enumerate(self.state.fragments)
        ]

    def load(self, store: BlobStore, nonce: bytes) -> None:
        """Downloads the newest version of every fragment and writes it into the model."""
        jobs = self.newest_fetch_jobs()
        self.write_fetched(jobs, [job.run_on(store) for job in jobs], nonce)

    def write_fetched(self, jobs: list[FetchJob], results: list[Arrays], nonce: bytes) -> None:
        """Writes one version of each fragment into the model: the first anchors."""
        for job, arrays in zip(jobs, results, strict=True):
            self._anchors.load(self._parameters, job.command.fragment, arrays)
        versions = tuple(job.command.version for job in jobs)
        self.fold(local.ModelLoaded(versions, nonce, _newest_clock(job.command for job in jobs)))

    def read_residuals(
        self, stored: CheckpointRecord, arrays: RawArrays
    ) -> dict[int, CodedResidual]:
        """The residuals in a checkpoint of this learner that are still to be added, by position.

        Raises BlobCorrupt where one that the tape names is missing or invalid.
        """
        wanted = [
            residual for residual in self.state.residuals if residual.position in stored.residuals
        ]
        return residuals_from_arrays(arrays, wanted, self.layout, self.run.codecs.delta)

    def restore_residuals(self, found: Mapping[int, CodedResidual]) -> None:
        """Continues with these residuals, as returned by `read_residuals`."""
        for residual in self.state.residuals:
            if residual.position in found:
                self._residuals.put(
                    residual.fragment, residual.learner_step, found[residual.position]
                )
        self.fold(local.ResidualsRestored(tuple(found)))

    # On the training thread, between two steps.

    def step(
        self,
        tokens: int,
        loss: float,
        cursor: bytes = b"",
        step_seconds: float = 0.0,
        since_seconds: float = 0.0,
    ) -> None:
        """Counts one inner step, copies fragments that are due and adopts fetched versions.

        `since_seconds` is the time since the newest `RoundOpened` was folded. If `state.final` is
        true afterwards, the model holds the last versions of a closed run and must not be trained.
        """
        assert not self.state.final, "the model holds the run's last versions"
        state = self.fold(local.StepTrained(tokens, loss, cursor, step_seconds))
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
                    self._copy(command.fragments)
                case AdoptVersions():
                    self._adopt(command)
                case StoreCheckpoint():
                    self._capture_checkpoint()
                case Leave():
                    raise AssertionError("a final model must not be trained")

    def adopt(self) -> None:
        """Adopts versions that were fetched since `step`, at the same boundary."""
        for command in boundary_commands(self.state):
            if isinstance(command, AdoptVersions):
                self._adopt(command)

    def checkpoint(self) -> None:
        """Queues a checkpoint of this step, unless there is one."""
        state = self.state
        if state.learner_step > state.checkpointed_step and not (state.closed or state.refresh):
            self._capture_checkpoint()

    def digest(self) -> bytes:
        """The digest of the live tensors, to compare with that of `RunClosed`."""
        return model_digest(
            self.layout,
            (
                (name, array)
                for names in self._names
                for name, array in copy_to_host(self._parameters, names).items()
            ),
        )

    # Jobs, beside the training thread.

    def take_jobs(self) -> list[Job]:
        """Returns each job once; report it with `complete_job` or `fail_job`."""
        with self._lock:
            jobs: list[Job] = [] if self.state.ended_by else [*self._captured]
            self._captured.clear()
            for command in background_commands(self.state):
                started: local.LocalEvent
                if isinstance(command, FetchVersion):
                    started = local.FetchStarted(command.fragment, command.version)
                    jobs.append(FetchJob(self.run.name, command))
                else:
                    started = local.OfferStarted(command.round, command.copy)
                    jobs.append(self._offer_job(command))
                self.state = machine.fold(self.state, started)
            return jobs

    def has_jobs(self) -> bool:
        """Whether `take_jobs` would return any."""
        return bool((self._captured and not self.state.ended_by) or background_commands(self.state))

    def is_wanted(self, job: Job) -> bool:
        """Whether a job's result is still of use."""
        state = self.state
        if state.ended_by:  # an ended incarnation must write nothing more
            return False
        if isinstance(job, OfferJob):
            return job.command.copy in state.making
        if isinstance(job, FetchJob):
            return state.fragments[job.command.fragment].newest == job.command.version
        return not state.closed

    def complete_job(self, job: Job, result: Result, seconds: float) -> None:
        """Reports a job's result, and the seconds from its start until the result was durable."""
        if isinstance(job, FetchJob):
            assert isinstance(result, dict)
            command = job.command
            with self._lock:
                self._fetched[command.fragment] = command, result
                fetched = local.FetchCompleted(command.fragment, command.version, seconds)
                self.state = machine.fold(self.state, fetched)
        elif isinstance(job, OfferJob):
            assert isinstance(result, StoredDelta)
            self._keep_residual(job.command.copy, result.residual)
            self.fold(
                local.OfferStored(job.command.round, job.command.copy, result.manifest, seconds)
            )
        else:
            assert isinstance(result, Manifest)
            self.fold(local.CheckpointSaved(job.learner_step, job.step, result, job.residuals))

    def fail_job(self, job: Job) -> None:
        """Reports that a job was given up."""
        if isinstance(job, FetchJob):
            self.fold(local.FetchFailed(job.command.fragment, job.command.version))
        elif isinstance(job, OfferJob):
            self.fold(local.OfferFailed(job.command.round, job.command.copy))
        else:
            self.fold(local.CheckpointFailed())

    def run_jobs(self, store: BlobStore) -> None:
        """Runs all jobs in this thread, as if they took no time."""
        while jobs := self.take_jobs():
            for job in jobs:
                self.complete_job(job, job.run_on(store), 0.0)

    def _copy(self, fragments: tuple[int, ...]) -> None:
        step = self.state.learner_step
        copies = {
            fragment: self._anchors.copy(self._parameters, fragment, self._names[fragment], step)
            for fragment in fragments
        }
        with self._lock:
            self._copies = copies
            self.state = machine.fold(self.state, local.FragmentsCopied(fragments))
        if self.run.adoption.carry:
            for fragment, steps in enumerate(copies_in_use(self.state)):
                self._anchors.retain_copies(fragment, steps)

    def _adopt(self, command: AdoptVersions) -> None:
        with self._lock:
            state = self.state
            fetched = [self._fetched[fragment] for fragment, _ in command.versions]
        for fetch, arrays in fetched:
            index = fetch.fragment
            if command.refresh:
                self._anchors.load(self._parameters, index, arrays)
            else:
                merged_step = state.fragments[index].merged_step_since_anchor(fetch.version)
                self._anchors.adopt(self._parameters, index, arrays, merged_step)
        if command.refresh == "heal":
            zero_moments(self.optimizer)
        adopted = [fetch for fetch, _ in fetched]
        versions = tuple((fetch.fragment, fetch.version) for fetch in adopted)
        with self._lock:
            for fetch in adopted:
                if self._fetched[fetch.fragment][0] == fetch:
                    del self._fetched[fetch.fragment]
            self.state = machine.fold(
                self.state,
                local.VersionsAdopted(versions, command.refresh, _newest_clock(adopted)),
            )

    def _capture_checkpoint(self) -> None:
        arrays = capture(self.optimizer, self._parameters, self._buffers)
        with self._lock:
            state = self.state
            held = residuals.to_store(state)
            positions = tuple(residual.position for residual in held)
            coded = dict(zip(positions, self._residuals.get(held), strict=True))
            arrays |= residuals_to_arrays(coded)
            self._captured.append(
                CheckpointJob(
                    run=self.run.name,
                    learner=state.learner,
                    learner_step=state.learner_step,
                    step=state.step,
                    arrays=arrays,
                    residuals=positions,
                )
            )
            self.state = machine.fold(state, local.CheckpointCaptured(state.learner_step))

    def _offer_job(self, command: OfferDelta) -> OfferJob:
        copy, held = command.copy, None
        if self.run.codecs.feeds_back:
            held = self._residuals.get(residuals.at_positions(self.state, copy.residuals))
        return OfferJob(
            run=self.run.name,
            learner=self.state.learner,
            incarnation=self.state.incarnation,
            codec=self.run.codecs.delta,
            command=command,
            copy=self._copies[copy.fragment],
            residuals=held,
        )

    def _keep_residual(self, copy: FragmentCopy, residual: CodedResidual | None) -> None:
        """Keeps an offer's residual and drops those of offers that can no longer be merged."""
        if residual is not None:
            with self._lock:
                self._residuals.put(copy.fragment, copy.learner_step, residual)
                self._residuals.retain(residuals.in_use(self.state))


def _newest_clock(fetches: Iterable[FetchVersion]) -> RunClock:
    clock = RunClock()
    for fetch in fetches:
        clock = clock.later(fetch.clock)
    return clock
