"""Runs a script's evaluations on the merged weights, and sends their results to the run.

`shown_weights` swaps the weights, and `validation_results` says what each result means.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Protocol

import torch

from decodiloco.errors import warn
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.session.alone import AloneMember
from decodiloco.session.ending import ScriptEnd, State
from decodiloco.session.policy import OwnLength, SharedLength
from decodiloco.session.stages import EVALUATION_NOTE
from decodiloco.session.weights.lost_best import LostBestWatch
from decodiloco.session.weights.shown_weights import ShownWeights
from decodiloco.session.weights.validation_results import Call, ValidationResults, check_name
from streams.errors import UsageError

if TYPE_CHECKING:
    from decodiloco.session.loops.alone_loop import AloneLoop
    from decodiloco.session.loops.loop import SharedLoop

Modes = dict[torch.nn.Module, bool]  # `training` of each module

# In torch's errors for a backward pass, a hook or `retain_grad` on a tensor without a graph.
NEEDS_GRADIENTS = re.compile(r"(does not|doesn't) require grad|requires_grad=False")
# What code raises if a model gives other outputs in evaluation mode, or a tensor has no `grad`.
WRONG_OUTPUT_ERRORS = (AssertionError, AttributeError, LookupError, TypeError, ValueError)


class Report(Protocol):
    """Records a result for the weights that the model holds, with a name if there are several."""

    def __call__(self, value: float, /, name: str = "") -> None: ...


class Evaluations:
    """Implements `Session.evaluate` and `merged_weights`. Every rank must make the same calls."""

    def __init__(
        self,
        trained: UserModel,
        policy: OwnLength,
        weights: ShownWeights,
        results: ValidationResults,
        loop: SharedLoop | AloneLoop | None,
        end: ScriptEnd | None,
    ) -> None:
        self.is_running = False  # whether the script is in `merged_weights`
        self._model = trained.module
        self._policy = policy
        self._member = policy.member
        self._weights = weights
        self._results = results
        self._loop = loop
        self._end = end
        self._is_alone = isinstance(self._member, AloneMember)
        self._is_recorded = False  # whether the weights of the running evaluation are the run's
        self._has_final_loss = False  # the deciding result of the final model was sent
        self._has_worked = False  # some function has returned, so the mode is no cause of errors
        self._left_modes: Modes = {}  # as the last evaluation has left them, until training goes on
        # Warns if a restart has forgotten the best loss, so that a worse model may be saved.
        stage_file = weights.file_locks.stage_file
        self.best = LostBestWatch(trained.state, stage_file, self._member.view.is_restart)
        if results.sign < 0 and not self._member.opened.evaluates_reward:
            warn(
                "this script's result is a score, but the run shows it as a negative loss; create "
                "the run with the setting evaluates_reward = true"
            )

    def evaluate[T](self, name: str, call: Call[T]) -> T:
        """Makes the call on the merged weights, and records what it returns under `name`."""
        if self._is_alone:
            with self.merged_weights():
                return call.run()
        is_last = self._member.view.is_finished
        cores = self._weights.file_locks.using_idle_cores() if is_last else nullcontext()
        with self._evaluation_mode(), self.merged_weights(), torch.no_grad(), cores:
            result = self._run_explained(call)
            self._record(self._results.read(result, name, call), name, call)
            if result is None:
                self.best.note_own_best()
                self.best.follow_own()
        return result

    @contextmanager
    def merged_weights(self) -> Iterator[Report]:
        """In this block the model holds the merged weights, unless the script has loaded others."""
        if self.is_running:  # within another such block
            yield self._report
            return
        if self._is_alone:
            with self._running(is_recorded=False):
                yield self._report
            return
        view = self._member.view
        if view.has_ended and not view.is_finished:
            self._check_stopped_by_signal()
            yield self._report  # the script may evaluate or save in its `except KeyboardInterrupt`
            return
        is_loaded = self._has_loaded_weights()
        is_shown = not (view.is_finished or is_loaded)
        if is_shown:
            self._weights.show()
        elif self._end and self._end.state is State.TRAINING:
            warn("the script has replaced the weights, so those are evaluated, but not recorded")
        try:
            with self._running(is_recorded=not is_loaded), self._weights.file_locks.evaluating():
                yield self._report
        finally:
            self._after_evaluation(is_shown)

    def note_extra_step(self) -> None:
        self._results.note_new_weights()

    def resume_training(self) -> None:
        self._left_modes = {}
        self.best.note_own_best()

    def end_training(self) -> None:
        """Gives a script that stops after an evaluation the modes that it would have alone."""
        _set_modes(self._left_modes)
        self._left_modes = {}

    def close(self) -> None:
        """Gives the warnings that only the end of the session can decide."""
        self.best.warn_if_replaced(self._results.sign)
        if self._member.view.is_finished:
            self._results.warn_if_none_decides()

    def _has_loaded_weights(self) -> bool:
        """Whether the script has put weights of its own into the model."""
        if not self._member.view.is_finished:
            return self._weights.are_loaded
        # Its best weights may be the final ones. A test of them is no second validation.
        is_reloaded = self._has_final_loss and self._weights.are_overwritten
        return is_reloaded or bool(self._weights.changed())

    @contextmanager
    def _evaluation_mode(self) -> Iterator[None]:
        """In this block the model is in evaluation mode. If training may go on, only in it."""
        modes = _modes_of(self._model)
        try:
            self._model.eval()
            yield
        finally:
            if not self._member.view.has_ended:
                self._left_modes = _modes_of(self._model)
                _set_modes(modes)

    @contextmanager
    def _running(self, is_recorded: bool) -> Iterator[None]:
        self.is_running = True
        self._is_recorded = is_recorded
        try:
            yield
        finally:
            self.is_running = False
            self._is_recorded = False

    def _check_stopped_by_signal(self) -> None:
        """Raises UsageError, unless a signal is why this learner has left before the run's end."""
        if not (isinstance(self._policy, SharedLength) and self._policy.stages.was_stopped):
            raise UsageError("this learner has left the run, and has no merged weights")
        warn("this learner has left the run after a signal, so the model has its own weights")

    def _run_explained[T](self, call: Call[T]) -> T:
        """Makes the call. An error that it would not raise alone says which line to change."""
        try:
            result = call.run()
        except RuntimeError as error:
            if not NEEDS_GRADIENTS.search(str(error)):
                raise
            raise UsageError(
                f"session.evaluate runs `{call.label}` without gradients, but it needs them; put "
                f"the line `@torch.enable_grad()` above its `def` (torch says: {error})"
            ) from error
        except WRONG_OUTPUT_ERRORS as error:
            if not self._has_worked:
                error.add_note(EVALUATION_NOTE)
            raise
        self._has_worked = True
        return result

    def _after_evaluation(self, is_shown: bool) -> None:
        """Lets the script save the evaluated weights, and leaves after its last result."""
        if self._has_final_loss and not self._results.has_names:
            self._member.conclude()
        # Without a stated length, it cannot tell when training goes on.
        if not self._policy.length.batches:
            self._weights.hide()
        elif is_shown:
            # The merged weights stay until training goes on, so that the script can save them.
            self._weights.keep(bool(self._loop and self._loop.has_batch))
            # A plain loop may save next, so it waits for the lock on the script's files.
            if self._loop is not None:  # trainers have folders of their own
                self._weights.file_locks.take_after_evaluation()

    def _report(self, value: float, /, name: str = "") -> None:
        """The `Report` that `merged_weights` yields."""
        if name:
            check_name("report", name)
        if self._is_recorded:
            self._record({name: float(value)}, name, None)

    def _record[T](self, values: Mapping[str, float], name: str, call: Call[T] | None) -> None:
        """Sends the results of one call, which the script has given this `name` or none."""
        if not self._is_recorded:
            return
        view = self._member.view
        for result in self._results.judge(values, name, call, view.is_finished):
            if result.decides:
                self.best.note(result.value)
                self._has_final_loss = view.is_finished
            if view.has_left:
                warn(
                    "this learner has left the finished run, so a result is not recorded. It stays "
                    "for one evaluation if it has evaluated before, and for several if it has "
                    "passed monitor= to join"
                )
            else:
                self._member.report_result(result._replace(global_step=self._policy.global_step))


def _modes_of(model: torch.nn.Module) -> Modes:
    return {module: module.training for module in model.modules()}


def _set_modes(modes: Modes) -> None:
    for module, mode in modes.items():
        module.training = mode
