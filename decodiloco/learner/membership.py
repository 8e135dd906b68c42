"""A learner's membership in a run, from its join to its last message. `Session` wraps it.

`Membership.step` is where each optimizer step enters the learner: it times the step and calls
`LearnerCore.step`, which copies fragments for deltas and applies merged weights. It also turns a
quarantine, a newer incarnation or a silent run into an exception. All of it runs on the training
thread.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, NamedTuple, Protocol

from decodiloco.config import RunConfig
from decodiloco.config.changes import Values
from decodiloco.config.rate_schedule import progress
from decodiloco.config.times import LEAVE_SECONDS_MAX, REPORT_SECONDS_MAX
from decodiloco.connect.close import may_steer
from decodiloco.errors import (
    DeviceFailed,
    Disagreement,
    LifeEnded,
    ModelUnfit,
    Orphaned,
    Quarantined,
)
from decodiloco.health.batch_parts import part_text
from decodiloco.health.relay import FINAL_EVALUATION
from decodiloco.learner.hang_report import HangReport
from decodiloco.learner.leaving import leave_run
from decodiloco.learner.machine.local_events import CaptureTimed, TrainingEnded
from decodiloco.learner.machine.state import LearnerState, LeaveReason, OthersTokens
from decodiloco.learner.merged_model import MergedView, Result
from decodiloco.learner.runtime import LearnerRuntime
from decodiloco.learner.tensors.model import LearnerTensors
from decodiloco.learner.waiting import Hold, Idle
from decodiloco.merge.gates import EXTREME_NORM
from decodiloco.protocol.shares import is_starting, sharing_learners, stripe_of
from decodiloco.rules_versions import rules_of
from decodiloco.store.run.opening import Opening
from streams.event_parts import (
    IDLE_SPEED,
    NO_COUNTS,
    STOPPED_SPEED,
    BatchPart,
    CountValues,
    ScriptWork,
)
from streams.events import LearnerJoined

Ending = Literal["last step", "stop", "stop run", "exit"]
"""Why a script trains no more. With `stop run`, the host's main learner ends the run for all."""


class StepReport(NamedTuple):
    """The arguments of `Session.step`, and what the session has measured.

    With `stays`, a learner that has finished remains in the run, to evaluate the final model.
    """

    tokens: int
    loss: float
    cursor: bytes
    leave: LeaveReason | None
    lr_fraction: float = 0.0  # the learning rate as a fraction of its peak
    rate: float = 0.0  # the learning rate, for heartbeats
    adam_rate: float = 0.0  # see `InnerRate.of_adam`
    stays: bool = False
    work: ScriptWork | None = None
    has_new_state: bool = False  # a registered number has changed, so a checkpoint is due
    steps_per_second: int = 0  # the most so far


class RunProgress(NamedTuple):
    """The values of `session.clock`."""

    merges: int = 0
    tokens: int = 0
    is_closing: bool = False


class SessionView(NamedTuple):
    """What a `Session` shows of itself. All ranks of a learner see the same."""

    incarnation: int
    slot: int  # numbers the learners from 0, in the order of their first joins
    cursor: bytes
    clock: RunProgress
    leave_reason: LeaveReason | None
    is_finished: bool  # the model has the closed run's last versions
    has_ended: bool  # for any reason; `is_finished` only with the final model
    has_left: bool  # its `LearnerLeft` is on the tape or in the inbox
    changed: Values = ()  # the settings that were changed since the run's creation
    is_held: bool = False  # the caller must call `hold` instead of training
    run_tokens: int = 0
    progress: float | None = None
    skipped_tokens: int = 0  # of the data, which a fork has skipped
    end_tokens: int | None = None
    # Its interval of batch and data within 0 to 1; None under older rules. See `stripe_of`.
    stripe: tuple[float, float] | None = None
    last_step: tuple[int, float] = (0, 0.0)  # its tokens on all ranks, and its seconds
    script_step: int = 0  # as last reported, perhaps by an earlier incarnation
    script_epoch: int = 0
    learners: int = 1  # that share the script's work
    inner_steps: int = 1  # the current H
    merges_left: int | None = None  # if the run ends after a number of merges
    is_restart: bool = False
    steps_per_second: int = 0  # as last reported; a journal has it, so decisions may rest on it
    script_counts: CountValues = NO_COUNTS  # as at the join; see `ScriptCounts`
    rules: int = 0  # those of the run


class HeardProgress(NamedTuple):
    """What a learner has heard of the run's progress."""

    others: OthersTokens
    end_tokens: int | None
    progress_min: float | None  # by merges, or 1 once the run is closing; None without an end

    def at(self, own_tokens: int, run_tokens: int) -> tuple[int, float | None]:
        """The run's tokens and progress when this learner has trained `own_tokens`.

        They never fall below the earlier estimate `run_tokens`, so that no schedule is rewound.
        """
        tokens = max(run_tokens, self.others.estimate(own_tokens) + own_tokens)
        if self.end_tokens is None:
            return tokens, self.progress_min
        return tokens, min(1.0, max(self.progress_min or 0.0, tokens / self.end_tokens))


class Member(Protocol):
    """A process's membership in a run: that of a whole learner, or of one of its ranks.

    `view` is what it knows of the run.
    """

    @property
    def view(self) -> SessionView: ...

    @property
    def opened(self) -> RunConfig:
        """The settings that the run was created with."""

    @property
    def hang_report(self) -> HangReport | None:
        """None in a process that does not talk to the run."""

    def step(self, report: StepReport) -> None: ...

    def hold(self, has_signal: bool) -> None:
        """Waits briefly in place of a step that would be wasted. Call it while `view.is_held`."""

    def end_training(self, ending: Ending, global_step: int) -> None:
        """Notes that the script has ended at this step. Then `hold` waits for the final model."""

    def show_merged(self) -> None: ...

    def report_result(self, result: Result) -> None:
        """Reports a result of the shown merge, or of the final model. This is not a collective."""

    def hide_merged(self) -> None: ...

    def conclude(self) -> None:
        """Leaves, if the learner has stayed to evaluate the final model.

        Call it after the session's end, without the other ranks.
        """

    def leave(self, reason: LeaveReason, seconds: float) -> None: ...

    def fail(self, error: BaseException) -> None:
        """Leaves because the training loop has raised an error."""


class Membership:
    """The `Member` that talks to the run. Its constructor joins."""

    def __init__(
        self, runtime: LearnerRuntime, open_tensors: Callable[[Opening], LearnerTensors]
    ) -> None:
        self.hang_report = HangReport(runtime)
        self._runtime = runtime
        self._leave_reason: LeaveReason | None = None
        self._has_logged_cooldown = False
        # Whether the script's registered state has changed since the last checkpoint.
        self._is_checkpoint_pending = False
        self._part: BatchPart | None = None  # of the batch, in the last step
        self._logged_part = ""  # the text of the last part that was logged
        self._idle: Idle | None = None  # after the script's last step
        self._lr_fraction = 0.0  # of the last step
        self._steps_per_second = 0
        self._ended = False  # for any reason; it makes no further step
        self._finished = False  # its model is the run's final one
        self._has_left = False  # its `LearnerLeft` is on the tape or in the inbox
        self._stays = False  # see `StepReport`
        self._unsent_digest = b""  # of the final model, while the learner stays
        try:
            runtime.start(open_tensors)
            self._core = runtime.core
            self.opened = self._core.run
            self._hold = Hold(runtime)
            self._merged = MergedView(runtime)
            self._merged.load_statistics()
            self._core.tensors.model_state.is_late = self._core.state.clock.step > 0
            # The run was closed before this learner could join, so it has loaded the final model.
            if not self._core.state.incarnation:
                self._check_digest(self._core.digest())
                self._end(finished=True)
        except BaseException:
            runtime.close()
            raise
        self._stepped_seconds = runtime.host.monotonic()  # when the current step began
        self._run_tokens = 0  # an estimate for all learners, which never falls
        self._last_step = (0, 0.0)  # its tokens and seconds
        self._update_progress()

    @property
    def view(self) -> SessionView:
        """What the session shows of itself now."""
        state = self._core.state
        return SessionView(
            incarnation=state.incarnation,
            slot=_slot_of(state),
            cursor=state.cursor,
            clock=RunProgress(state.clock.step, state.clock.tokens, state.closing),
            leave_reason=self._leave_reason,
            is_finished=self._finished,
            has_ended=self._ended,
            has_left=self._has_left,
            changed=state.opening.changed + state.changed_in_model,
            is_held=(self._idle or self._hold).is_active and not self._ended,
            run_tokens=self._run_tokens,
            progress=self._progress,
            skipped_tokens=state.opening.parent.skipped_tokens if state.opening.parent else 0,
            end_tokens=self._heard.end_tokens,
            stripe=self._stripe if rules_of(state.rules).shares_by_speed else None,
            last_step=self._last_step,
            script_step=state.work.step if state.work else 0,
            script_epoch=state.work.epoch if state.work else 0,
            learners=self._learners,
            inner_steps=state.settings.inner_steps,
            merges_left=state.end.steps and max(0, state.end.steps - state.step),
            is_restart=bool(state.joined and state.joined.learner_step),
            steps_per_second=self._steps_per_second,
            script_counts=counts_of(state.joined),
            rules=state.rules,
        )

    def step(self, report: StepReport) -> None:
        """Counts an optimizer step, does the work of its boundary, and finishes if the run has.

        See `Session.step` for what it raises.
        """
        self._check()
        self._leave_reason = self._leave_reason or report.leave
        self._stays = report.stays
        self._lr_fraction = report.lr_fraction
        self._steps_per_second = report.steps_per_second
        now_seconds = self._runtime.host.monotonic()
        before = self._core.state
        self._runtime.waits.learning_rate = report.rate
        self._core.step(
            tokens=report.tokens,
            loss=report.loss,
            cursor=report.cursor,
            step_seconds=now_seconds - self._stepped_seconds,
            since_seconds=max(0.0, now_seconds - self._runtime.transport.round_opened_seconds),
            lr_fraction=report.lr_fraction,
            adam_rate=report.adam_rate,
            work=report.work,
        )
        self._is_checkpoint_pending |= report.has_new_state
        if self._is_checkpoint_pending and not self._core.state.checkpointing:
            self._is_checkpoint_pending = False
            self._core.checkpoint()
        self._last_step = report.tokens, now_seconds - self._stepped_seconds
        self._log_changes(report)
        if self._core.state.checkpointed_step != before.checkpointed_step:
            self._core.fold(CaptureTimed(self._runtime.host.monotonic() - now_seconds))
        if self._core.state.healed_step != before.healed_step:
            self._runtime.log.warning(
                "reloaded the merged weights and reset the optimizer, because this learner's "
                "delta was rejected; "
                f"`replay show --learner {self._core.state.learner}` has the reason"
            )
        self._stepped_seconds = now_seconds
        self._runtime.notify()
        self._update_progress()
        self._hold.after_step(self._leave_reason is not None)
        if self._core.state.final:
            self._finish()

    def _log_changes(self, report: StepReport) -> None:
        """Logs a new part of the batch, and the start of the outer learning rate's cooldown."""
        part = report.work.part if report.work else None
        is_new = part is not self._part  # its text takes longer than the rest of this check
        self._part = part
        if part and is_new and part_text(part) != self._logged_part:
            self._logged_part = part_text(part)
            self._runtime.log.info(f"takes {self._logged_part}", about="protocol")
        if self._core.state.cooldown < 1 and not self._has_logged_cooldown:
            self._has_logged_cooldown = True
            self._runtime.log.info(
                "lowering the outer learning rate: the run is ending and the inner one is high",
                about="protocol",
            )

    def hold(self, has_signal: bool) -> None:
        """Waits for one poll interval, between two steps or after the script's last.

        `has_signal` says that the process was asked to stop, which ends the wait.
        """
        self._check_run()
        if self._idle is None:
            self._hold.wait(has_signal)
        elif has_signal:
            self._idle.is_active = False
            self._leave_reason = "preempted"
        else:
            self._idle.wait()
        self._update_progress()
        self._stepped_seconds = self._runtime.host.monotonic()  # a wait is no part of a step
        if self._core.state.final:
            self._finish()

    def end_training(self, ending: Ending, global_step: int) -> None:
        """Makes the learner idle after the script's last step: it only answers rounds."""
        self._check_run()
        runtime = self._runtime
        is_guest = runtime.waits.invitation is not None
        # A parting learner does not wait for a run that goes on without it.
        is_parting = ending == "exit" or (is_guest and ending != "last step")
        work = self._core.state.work or ScriptWork(speed=0.0, alone_seconds=0.0)
        # The script's step may have jumped to the end after its last report.
        work = work.model_copy(update={"global_step": global_step})
        if not is_parting:
            speed = IDLE_SPEED if ending == "last step" else STOPPED_SPEED
            work = work.model_copy(update={"speed": speed})
        self._core.fold(TrainingEnded(work))
        if ending == "stop run" and may_steer(runtime.here):
            self._merged.ask_to_close()
        self._stays = True
        self._merged.has_stopped_early = ending != "last step"
        self._idle = Idle(runtime, is_parting, self._last_step[0], self._lr_fraction)

    def show_merged(self) -> None:
        """Puts the merged weights into the model for an evaluation, until `hide_merged`."""
        self._check_run()
        self._merged.show()

    def report_result(self, result: Result) -> None:
        if self._unsent_digest:
            self._merged.report_final(result)
        elif not self._ended:
            self._merged.report(result)

    def hide_merged(self) -> None:
        """Gives the model its own weights back. The evaluation does not count as step time."""
        self._merged.hide()
        self._update_progress()
        self._stepped_seconds = self._runtime.host.monotonic()

    def conclude(self) -> None:
        """Leaves, if the learner has stayed for an evaluation."""
        digest = self._unsent_digest
        self._unsent_digest = b""
        if not digest:
            return
        self._merged.warn_if_final_is_unevaluated()
        self._merged.flush(REPORT_SECONDS_MAX)
        if not self._runtime.orphaned_reason:  # else the syncer has given up waiting
            self._core.request_leave("finished", digest)
            self._runtime.notify()
            self._runtime.wait(lambda: self._core.state.left, LEAVE_SECONDS_MAX)
        self._has_left = self._core.state.left
        self._end(finished=True)

    def leave(self, reason: LeaveReason, seconds: float, checkpoint: bool = True) -> None:
        """Leaves the run within `seconds`, with a last checkpoint unless told otherwise."""
        try:
            if self._core.state.is_active and not self._ended:
                result = leave_run(self._runtime, reason, seconds, checkpoint)
                self._has_left = result.is_delivered
                self._runtime.log.info(
                    "leaves",
                    is_kept=result.is_delivered,
                    checkpoint=result.checkpoint_status,
                    about="protocol",
                )
        finally:
            self._end(self._finished)

    def fail(self, error: BaseException) -> None:
        self.leave("failed", LEAVE_SECONDS_MAX)

    def _update_progress(self) -> None:
        """Recomputes the run's progress, and this learner's part of the work, for `view`."""
        state = self._core.state
        progress_min = 1.0 if state.closing else progress(state.end, state.step, tokens=0)
        others = OthersTokens(state.opening.tokens) if _is_at_start(state) else state.others
        self._heard = HeardProgress(others, state.end.tokens, progress_min)
        self._run_tokens, self._progress = self._heard.at(state.tokens_trained, self._run_tokens)
        slot = _slot_of(state)
        first_learners = max(state.settings.first_learners, state.settings.quorum)
        shares = () if _leaves_parts(state) else state.shares
        self._stripe = stripe_of(shares, slot, first_learners)
        self._learners = sharing_learners(shares, slot, first_learners)

    def _check(self) -> None:
        """Ends the learner and raises, if its run, its model or its device cannot go on."""
        self._check_run()
        try:
            self._core.tensors.check()
        except ModelUnfit, DeviceFailed:
            # After these errors the optimizer's state is unreadable, or not that of the run's
            # model.
            self.leave("failed", LEAVE_SECONDS_MAX, checkpoint=False)
            raise

    def _check_run(self) -> None:
        """Ends the learner and raises, if it was replaced, its I/O failed or the run is silent."""
        self._check_incarnation()
        try:
            self._runtime.raise_failure()
        except BaseException:
            self._end()
            raise
        why = self._runtime.orphaned_reason
        if why:
            incarnation = self._core.state.incarnation
            self._runtime.log.info("leaves because the run is silent", incarnation=incarnation)
            try:
                result = leave_run(self._runtime, "failed", LEAVE_SECONDS_MAX)
            finally:
                self._end()
            raise Orphaned(f"{why} ({result.checkpoint_status})")

    def _check_incarnation(self) -> None:
        """Ends the learner and raises, if it is quarantined or a newer incarnation has joined."""
        state = self._core.state
        if state.quarantined_for:
            self._end()
            hint = ""
            if state.quarantined_for.startswith(EXTREME_NORM):
                hint = ". If its gradients may jump this much, raise gates.norm_extreme instead"
            raise Quarantined(
                f"run {self._core.run.name}: learner {state.learner} is quarantined since "
                f"position {state.ended_by}, for {state.quarantined_for}; `replay show --learner "
                f"{state.learner}` lists its excluded deltas. Fix the machine or its "
                f"data, then restart it: a new incarnation has no penalty points{hint}"
            )
        if state.ended_by:
            self._end()
            raise LifeEnded(
                f"run {self._core.run.name}: a newer incarnation of learner {state.learner} "
                f"joined at position {state.ended_by}; this one has ended"
            )

    def _finish(self) -> None:
        """Reports the digest of the final model and waits until the tape has it."""
        digest = self._core.digest()
        closed = self._core.state.closed
        # The syncer may exit once all learners have left, so `conclude` sends `LearnerLeft` after
        # the final loss.
        is_run_model = closed is not None and digest == closed.digest
        if self._stays and is_run_model:
            self._merged.agree_on_statistics(is_oldest=self._is_oldest())
            self._runtime.waits.held_for = FINAL_EVALUATION
            self._unsent_digest = digest
            self._ended = True
            self._finished = True
            return
        self._core.request_leave("finished", digest)
        self._runtime.notify()
        timeout_seconds = self._core.run.times.orphan_seconds_max
        try:
            self._runtime.wait(
                lambda: self._core.state.left or bool(self._core.state.ended_by), timeout_seconds
            )
        except BaseException:
            self._end()
            raise
        self._check_incarnation()
        has_left = self._core.state.left
        self._has_left = has_left
        self._end(finished=has_left)
        self._check_digest(digest)
        if not has_left:
            raise Orphaned(
                f"run {self._core.run.name}: the model is final, but no syncer recorded the last "
                f"message of learner {self._core.state.learner} for {timeout_seconds:.0f} s"
            )

    def _is_oldest(self) -> bool:
        """Whether no learner with a lower slot takes part."""
        shares = self._core.state.shares
        slot = self.view.slot
        if not shares:  # the tape does not say who takes part
            return slot == 0
        return not any(shares[:slot])

    def _check_digest(self, digest: bytes) -> None:
        """Raises Disagreement unless this is the digest of the closed run's model."""
        closed = self._core.state.closed
        assert closed is not None
        if digest != closed.digest:
            self._finished = False
            raise Disagreement(
                f"run {self._core.run.name}: learner {self._core.state.learner} ended with model "
                f"digest {digest.hex()[:16]}, but the run's is {closed.digest.hex()[:16]}; "
                "run `decodiloco verify`"
            )

    def _end(self, finished: bool = False) -> None:
        """Closes threads and connections. A learner that has finished also clears its disk."""
        self._ended = True
        self._finished = finished
        self._core.tensors.unhook()
        self._runtime.close()
        if finished:
            self._core.disk.remove(self._core.run.name)


def counts_of(joined: LearnerJoined | None) -> CountValues:
    """What a join has told of how the script counts."""
    return joined.counts.values if joined and joined.counts else NO_COUNTS


def _is_at_start(state: LearnerState) -> bool:
    """Whether this is one of a script's first learners, and has yet to make a step.

    Its part was kept for it, so it begins at the start, however far the others have come.
    """
    has_parts = state.opening.run.is_scripted and rules_of(state.rules).follows_the_script
    is_first = state.joined is not None and not state.joined.shares
    return has_parts and is_first and not state.learner_step


def _leaves_parts(state: LearnerState) -> bool:
    """Whether this learner keeps to its equal part, although expected ones are still missing."""
    run = state.opening.run
    is_first = state.joined is not None and not state.joined.shares
    lacks_learners = sum(map(bool, state.shares)) < run.learners_expected
    return (
        is_first and lacks_learners and is_starting(run, state.learner_step, state.tokens_trained)
    )


def _slot_of(state: LearnerState) -> int:
    return state.joined.slot if state.joined is not None else 0
