"""Turns a step of the training loop into a `StepReport`, and hands it to the run's member.

Within that call the learner copies fragments for deltas and applies merged weights. The run may
then make the learner wait, because further steps would be wasted.
"""

from __future__ import annotations

from decodiloco.config.rate_schedule import SCHEDULE_KEYS
from decodiloco.learner.inner_rate import InnerRate
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.membership import StepReport
from decodiloco.learner.step_hook import Loss, LossReader
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.process.host import REAL_HOST, Host
from decodiloco.process.signals import watching_signals
from decodiloco.session.alone import AloneMember
from decodiloco.session.check.outside import OutsideWatch
from decodiloco.session.policy import OwnLength, SharedLength
from decodiloco.session.weights.validation_results import ValidationResults


class StepReporter:
    """Reports each step with what the session has measured, and waits while the learner is held."""

    def __init__(
        self, trained: UserModel, policy: OwnLength, host: Host, results: ValidationResults
    ) -> None:
        self.stays = False  # whether to stay in the run after its end, to evaluate the final model
        self.has_paused = False  # whether an evaluation or a new epoch came since the last step
        # Whether a changed learning rate needs no warning: the session applies it, the loop reads
        # the settings, or it has been warned.
        self.knows_settings = policy.scales_rates
        self._trained = trained
        self._policy = policy
        self._member = policy.member
        self._host = host
        self._results = results
        self._losses = LossReader()
        self._rate = InnerRate(trained.optimizers)
        self._numbers: list[float] = []  # of the registered state, after the last pause
        is_watched = host is REAL_HOST and not isinstance(self._member, AloneMember)
        self._watch = OutsideWatch(trained) if is_watched else None

    def report(self, tokens: int, loss: Loss, cursor: bytes, leave: LeaveReason | None) -> None:
        """Reports one step. Returns when the loop may train on, or the model is the final one."""
        policy = self._policy
        factor = policy.rate_factor()
        report = StepReport(
            tokens=tokens,
            loss=self._read(loss),
            cursor=cursor,
            leave=leave,
            lr_fraction=self._rate.fraction_of_peak(),
            rate=self._rate.current * factor,
            adam_rate=self._rate.of_adam * factor,
            stays=self.stays,
            has_new_state=self._has_new_state(),
        )
        self._results.note_step(report.loss)
        if isinstance(policy, SharedLength):
            self._report_shared(policy, report)
        else:
            self._member.step(report)
            self._wait_while_held()
        self._warn_of_unread_rate()
        if self._watch is not None:
            self._watch.after_step()

    def _read(self, loss: Loss) -> float:
        """The loss to report. A GPU's comes late, except while it is compared with the rows."""
        is_compared = isinstance(self._policy, SharedLength) and self._policy.report.is_probing
        return self._losses.read_now(loss) if is_compared else self._losses.read(loss)

    def _report_shared(self, policy: SharedLength, report: StepReport) -> None:
        """Reports a step of a script whose length is divided, and moves its position on."""
        tokens, work = policy.begin_report(report.tokens)
        leave = "preempted" if policy.stages.stop.number else report.leave
        pace = round(policy.report.times.steps_per_second)
        report = report._replace(tokens=tokens, leave=leave, work=work, steps_per_second=pace)
        with policy.stages.following_forks():
            self._member.step(report)
            if self._member.view.is_held:  # perhaps for a learner that has failed
                policy.stages.launch.mark("steady")
                self._wait_while_held()
                policy.report.times.forget()  # it may have had the machine to itself
        policy.end_report(report.loss)

    def _wait_while_held(self) -> None:
        """Waits while the run holds this learner, and tells the member of any signal."""
        if self._member.view.is_held:
            with watching_signals() as signals:
                while self._member.view.is_held:
                    self._member.hold(bool(signals) or self._has_stop_signal)

    @property
    def _has_stop_signal(self) -> bool:
        """It may have come just before the wait."""
        return isinstance(self._policy, SharedLength) and bool(self._policy.stages.stop.number)

    def _has_new_state(self) -> bool:
        """Whether an evaluation or an epoch has changed a registered number, such as the best."""
        before = self._numbers
        if self.has_paused:
            self.has_paused = False
            self._numbers = self._trained.state.numbers()
        return self._numbers != before

    def _warn_of_unread_rate(self) -> None:
        """Warns once if the run's rate or schedule was changed, and this loop would not notice."""
        changed = () if self.knows_settings else self._member.view.changed
        if any(key in ("training.lr", *SCHEDULE_KEYS) for key, _ in changed):
            self.knows_settings = True
            self._host.logger("learner").warning(
                "the run's learning rate or end was changed, but this loop keeps its own schedule; "
                "to follow the run, read session.lr or session.settings in every step"
            )
