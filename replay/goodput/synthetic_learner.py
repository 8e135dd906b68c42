"""A synthetic learner's incarnations: the production state machine, driven by a schedule."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial, reduce

from decodiloco.fragments.schedule import pace_steps, rounds_ahead
from decodiloco.learner.machine import checkpoints
from decodiloco.learner.machine import fold as machine
from decodiloco.learner.machine.commands import background_commands, boundary_commands
from decodiloco.learner.machine.local_events import (
    CheckpointCaptured,
    CheckpointKept,
    CheckpointSaved,
    CheckpointUploadEnded,
    CheckpointUploadStarted,
    DeltaUploaded,
    DeltaUploadStarted,
    DiskPruned,
    Downloaded,
    FetchCompleted,
    FetchStarted,
    FragmentsCopied,
    LeaveRequested,
    LocalEvent,
    MessageSent,
    ModelLoaded,
    ResidualsRestored,
    StepTrained,
    VersionsApplied,
)
from decodiloco.learner.machine.outbox import join_message, next_message
from decodiloco.learner.machine.residuals import to_store
from decodiloco.learner.machine.state import (
    ApplyVersions,
    CheckpointRecord,
    CopyFragments,
    FetchVersion,
    LearnerState,
    Leave,
    Leaving,
    MergeProgress,
    StoreCheckpoint,
    SubmitDelta,
    UploadCheckpoint,
)
from decodiloco.store.formats.codecs import LOSSLESS
from replay.goodput.step_schedule import Lifetime
from replay.goodput.synthetic_context import LearnerPlan, SyntheticContext, TransferQueue
from replay.goodput.synthetic_syncer import SyntheticSyncer
from replay.tape.synthetic_marker import NAME
from streams.envelope import Envelope
from streams.event_parts import Moments
from streams.events import LearnerMessage, RoundOpened, learner_of

END_DELAY_SECONDS = 1e-6  # an incarnation ends after other callbacks for the same time


class SyntheticLearner:
    """Carries out each of the machine's commands as a delay followed by its local event."""

    def __init__(
        self,
        context: SyntheticContext,
        plan: LearnerPlan,
        state: LearnerState,
        start_number: int,
        send: Callable[[LearnerMessage], None],
    ) -> None:
        """Creates one process of a simulated learner, which drives the real state machine.

        `start_number` counts the learner's processes from 1. `send` passes a message to the syncer.
        """
        self.state = state
        self._context = context
        self._plan = plan
        self._start_number = start_number
        self._send = send
        self._schedule = plan.schedule
        self._scheduler = context.scheduler
        self.is_dead = False
        self._round_seen_at = self._scheduler.now
        self._stepped_at = self._scheduler.now
        self._resume_check_at = -math.inf
        self._on_disk: list[int] = []  # the version of each fragment, from which patches start
        self._fetched_progress: dict[int, MergeProgress] = {}  # of the last fetch of each fragment
        self._up = TransferQueue([(line.begins_seconds, line.up) for line in plan.lines])
        self._down = TransferQueue([(line.begins_seconds, line.down) for line in plan.lines])

    def begin(self) -> None:
        """Fetches the newest version of every fragment in parallel, then joins."""
        versions = tuple(fragment.newest for fragment in self.state.fragments)
        self._call_later(
            self._jittered(self._context.cluster.fetch_seconds), lambda: self._join(versions)
        )

    def receive(self, envelope: Envelope) -> None:
        """Feeds a tape record to the learner's state machine, and starts the work that follows.

        Its `incarnation` is set once its own join is on the tape; then training begins.
        """
        had_joined = self.state.incarnation
        if isinstance(envelope.event, RoundOpened):
            self._round_seen_at = self._scheduler.now
        self.state = machine.fold(self.state, envelope)
        if self.state.incarnation and not had_joined:
            self._stepped_at = self._scheduler.now
            # Learners begin at a random point of a step, so that they are not in lockstep.
            step_fraction = next(self._plan.draws) if self._start_number == 1 else 1.0
            self._step(step_fraction * self._plan.step_seconds)
        is_too_late_to_join = self.state.closed is not None and not self.state.incarnation
        if self.state.left or is_too_late_to_join:
            self.kill()
            return
        self._work_in_background()

    def leave(self) -> None:
        """Handles a preemption notice: sends the pending messages, then leaves."""
        if not self.state.incarnation:
            self.kill()
        elif self.state.is_active and not self.state.closed:
            self._apply_local(LeaveRequested(Leaving("preempted")))
            self._work_in_background()

    def kill(self) -> None:
        """Cancels all pending callbacks. Messages already sent still arrive."""
        self.is_dead = True

    def _join(self, versions: tuple[int, ...]) -> None:
        """Simulates the downloads of a starting learner, and sends its join message.

        It loads the whole model in float32, and the optimizer state (`moments`) of a checkpoint if
        there is one. Only its own checkpoint also restores its unsent quantization errors.
        """
        if self.state.closed is not None:
            self.kill()
            return
        nonce = self._context.manifests.digest(f"{self.state.learner} life {self._start_number}")[
            :16
        ]
        self._apply_local(ModelLoaded(versions, nonce))
        self._on_disk = list(versions)
        layout = self._context.opening.layout
        self._apply_local(
            Downloaded(version_bytes=4 * sum(tensor.elements for tensor in layout.tensors))
        )
        record, moments = optimizer_moments(self.state)
        if record is not None and moments.place != "disk":
            self._apply_local(Downloaded(checkpoint_bytes=record.bytes))
        if record is not None and moments.source == "own":
            self._apply_local(ResidualsRestored(record.residuals))
        self._send(join_message(self.state, self._plan.region, NAME, moments))

    # Training.

    def _step(self, seconds: float) -> None:
        """Starts a step that needs `seconds` of stepping time, not counting pauses."""
        started_at = self._scheduler.now
        end = self._schedule.step_end(started_at, seconds)
        if end < math.inf:
            self._call_later(end - started_at, lambda: self._finish_step(started_at))

    def _finish_step(self, started_at: float) -> None:
        """Ends a simulated step, does what the state machine asks for, and starts the next.

        The batch shrinks with the fraction of the learner's chips that were up during the step.
        """
        if not self.state.is_active:
            return
        now = self._scheduler.now
        run = self._context.config
        share = self._plan.batch_share * self._schedule.share_between(started_at, now)
        tokens = batch_with_share(run.training.batch_sequences, share) * run.model.context
        # The learning rate over its peak. At 1 the learner asks for a cooldown at the run's end.
        lr_fraction = 1.0 if self._context.cluster.has_constant_rate else 0.0
        loss = 0.0
        cursor = b""
        self._apply_local(StepTrained(tokens, loss, cursor, now - self._stepped_at, lr_fraction))
        self._stepped_at = now
        for command in boundary_commands(self.state, self._next_rounds()):
            match command:
                case CopyFragments():
                    copied = tuple(filter(self._attends, command.fragments))
                    self._apply_local(FragmentsCopied(copied))
                case ApplyVersions():
                    fetched = (self._fetched_progress[fragment] for fragment, _ in command.versions)
                    progress = reduce(MergeProgress.later, fetched, self.state.clock)
                    self._apply_local(VersionsApplied(command.versions, command.refresh, progress))
                case StoreCheckpoint():
                    self._checkpoint(command)
                case Leave():
                    raise AssertionError("a learner must not step after it has the final model")
        if self.state.final:
            digest = self._context.manifests.digest("model")
            self._apply_local(LeaveRequested(Leaving("finished", digest)))
        self._work_in_background()
        self._step(self._jittered(self._plan.step_seconds))

    def _attends(self, fragment: int) -> bool:
        state = self.state
        version = self.state.fragments[fragment].newest + 1
        return bool(state.closing) or not self._context.is_missing(state.learner, fragment, version)

    def _next_rounds(self) -> range:
        """The rounds that are expected to open before the next step ends."""
        state = self.state
        run = self._context.config
        mean_seconds = state.step_seconds or 0.0
        pace_seconds = state.pace_seconds
        if not state.round:  # no round has announced the pace yet
            pace_seconds = mean_seconds * pace_steps(run.inner_steps, run.fragments)
        since_seconds = self._scheduler.now - self._round_seen_at
        return rounds_ahead(state.round, pace_seconds, since_seconds, mean_seconds, run.fragments)

    def _checkpoint(self, command: StoreCheckpoint) -> None:
        """Simulates saving a checkpoint: at once to a disk, or else by an upload to the store."""
        state = self.state
        manifest = self._context.manifests.checkpoint(
            state.learner, state.incarnation, command.learner_step
        )
        self._apply_local(CheckpointCaptured(command.learner_step))
        # It includes the quantization errors of merged deltas that are yet to be sent.
        residuals = tuple(residual.position for residual in to_store(state))
        record = CheckpointRecord(
            state.learner, command.learner_step, state.step, manifest, residuals
        )
        if checkpoints.uses_disk(state):
            self._apply_later(0.0, CheckpointKept(record, state.tokens_trained))
            return
        saved = CheckpointSaved(record)
        self._apply_later(self._jittered(self._context.cluster.upload_seconds), saved)

    # Background work.

    def _work_in_background(self) -> None:
        """Does what the learner's state machine asks for between steps, unless it is paused.

        It starts uploads and downloads, uploads or deletes checkpoints that are on its disk, and
        sends the next message.
        """
        if self.is_dead or not self.state.incarnation or self._is_paused():
            return
        for command in background_commands(self.state):
            if isinstance(command, SubmitDelta):
                self._offer(command)
            else:
                self._fetch(command)
        for task in tuple(checkpoints.disk_commands(self.state)):
            if isinstance(task, UploadCheckpoint):
                self._apply_local(CheckpointUploadStarted(task.checkpoint))
                seconds = self._jittered(self._context.cluster.upload_seconds)
                self._apply_later(seconds, CheckpointUploadEnded(task.checkpoint, is_stored=True))
            else:
                self._apply_local(DiskPruned(task.kept))
        message = next_message(self.state)
        if message is not None:
            self._apply_local(MessageSent(message))
            self._send(message)

    def _is_paused(self) -> bool:
        """Whether the learner is paused to drop or add chips; if so, defers its background work."""
        if self._context.cluster.answers_while_paused or self.state.leaving is not None:
            return False
        resumes = self._schedule.resumes_at(self._scheduler.now)
        if resumes <= self._scheduler.now:
            return False
        is_arranged = resumes <= self._resume_check_at
        if not is_arranged and resumes < math.inf:
            self._resume_check_at = resumes
            self._call_later(resumes - self._scheduler.now, self._work_in_background)
        return True

    def _offer(self, command: SubmitDelta) -> None:
        """Simulates a delta's upload, which takes its time on the connection plus a latency."""
        number = command.round
        copy = command.copy
        self._apply_local(DeltaUploadStarted(number, copy))
        manifest = self._context.manifests.delta(self.state, copy.fragment, copy.learner_step)
        seconds, line_seconds = self._up.transfer(self._scheduler.now, manifest.bytes)
        seconds += self._jittered(self._context.cluster.upload_seconds)
        self._apply_later(seconds, DeltaUploaded(number, copy, manifest, seconds, line_seconds))

    def _fetch(self, command: FetchVersion) -> None:
        """Simulates the download of a fragment's new version.

        A patch is the small difference between two versions. If the newest patches reach back to
        the version on the learner's disk, only those are downloaded; otherwise the whole version
        is.
        """
        self._apply_local(FetchStarted(command.fragment, command.version))
        self._fetched_progress[command.fragment] = command.progress
        behind = command.version - self._on_disk[command.fragment]
        self._on_disk[command.fragment] = command.version
        patch_bytes = 0
        version_bytes = command.manifest.bytes
        checkpoint_bytes = 0
        known_patches = len(command.patches)
        if behind <= known_patches and self._context.config.codecs.fragment != LOSSLESS:
            patch_bytes = sum(
                patch.manifest.bytes for patch in command.patches[known_patches - behind :]
            )
            version_bytes = 0
        seconds, line_seconds = self._down.transfer(
            self._scheduler.now, patch_bytes + version_bytes
        )
        self._apply_local(Downloaded(patch_bytes, version_bytes, checkpoint_bytes, line_seconds))
        seconds += self._jittered(self._context.cluster.fetch_seconds)
        self._apply_later(seconds, FetchCompleted(command.fragment, command.version, seconds))

    def _apply_later(self, seconds: float, event: LocalEvent) -> None:
        def callback() -> None:
            self._apply_local(event)
            self._work_in_background()

        self._call_later(self._context.cluster.with_outages(self._scheduler.now, seconds), callback)

    def _apply_local(self, event: LocalEvent) -> None:
        self.state = machine.fold(self.state, event)

    def _call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        def call_if_alive() -> None:
            if not self.is_dead:
                callback()

        self._scheduler.call_later(seconds, call_if_alive)

    def _jittered(self, seconds: float) -> float:
        jitter = self._context.cluster.jitter
        return seconds * (1.0 + jitter * (2.0 * next(self._plan.draws) - 1.0))


def batch_with_share(batch_sequences: int, share: float) -> int:
    """The batch size for a fraction of active slices: rounded, and at least 1."""
    return max(1, round(batch_sequences * share))


def optimizer_moments(state: LearnerState) -> tuple[CheckpointRecord | None, Moments]:
    """Chooses the source of a joining learner's optimizer state, as a real learner does."""
    from decodiloco.learner.joining import checkpoint_candidates  # local: it imports torch

    candidates = checkpoint_candidates(state)
    return candidates[0] if candidates else (None, Moments(source="zero", age_steps=0))


class LearnerSlot:
    """One learner id in a synthetic run, across all its incarnations.

    Starts and stops incarnations on schedule, and connects the current one to the syncer.
    """

    def __init__(
        self, context: SyntheticContext, plan: LearnerPlan, syncer: SyntheticSyncer
    ) -> None:
        """Creates the supervisor of one simulated learner, which starts each of its processes."""
        self._context = context
        self._plan = plan
        self._syncer = syncer
        self._scheduler = context.scheduler
        self._incarnations = 0
        self._process: SyntheticLearner | None = None
        self._state_before_join = machine.begin(context.opening, plan.learner)

    def begin(self) -> None:
        """Schedules the start of every incarnation."""
        for lifetime in self._plan.schedule.lifetimes:
            self._scheduler.call_later(lifetime.begins_seconds, partial(self._start, lifetime))

    def receive(self, envelope: Envelope) -> None:
        if self._process and not self._process.is_dead and self._is_relevant(envelope):
            self._process.receive(envelope)

    def _start(self, lifetime: Lifetime) -> None:
        """Starts a process of the learner, and schedules its kill or preemption.

        Its pauses are recorded on the tape as faults, so that a real run can repeat them.
        """
        state = self._catch_up()
        if state.closed is not None:
            return
        self._incarnations += 1
        process = SyntheticLearner(self._context, self._plan, state, self._incarnations, self._send)
        self._process = process
        seconds = lifetime.ends_seconds - self._scheduler.now + END_DELAY_SECONDS
        if lifetime.ends == "killed":
            self._scheduler.call_later(seconds, partial(self._kill, process))
        elif lifetime.ends == "preempted":
            self._scheduler.call_later(seconds, process.leave)
        for pause in self._plan.schedule.pauses(lifetime):
            for kind, at_seconds in zip(("pause", "resume"), pause, strict=True):
                record = partial(self._syncer.record_fault, kind, self._plan.learner)
                self._scheduler.call_later(max(0.0, at_seconds - self._scheduler.now), record)
        process.begin()

    def _send(self, message: LearnerMessage) -> None:
        """The message arrives even if its sender dies meanwhile."""
        deliver = partial(self._syncer.receive, message, self._plan.region)
        self._scheduler.call_later(self._context.cluster.message_seconds, deliver)

    def _kill(self, process: SyntheticLearner) -> None:
        """The syncer notices only after the heartbeat timeout."""
        process.kill()
        time_out = partial(self._syncer.declare_lost, self._plan.learner, self._is_running)
        self._scheduler.call_later(self._context.config.times.lost_seconds, time_out)

    def _is_running(self, incarnation: int) -> bool:
        process = self._process
        return bool(process and not process.is_dead and process.state.incarnation == incarnation)

    def _catch_up(self) -> LearnerState:
        """The state of a new process that has read the whole tape."""
        for envelope in self._syncer.tape[self._state_before_join.position :]:
            if self._is_relevant(envelope):
                self._state_before_join = machine.fold(self._state_before_join, envelope)
        return self._state_before_join

    def _is_relevant(self, envelope: Envelope) -> bool:
        return learner_of(envelope.event) in (None, self._plan.learner)
