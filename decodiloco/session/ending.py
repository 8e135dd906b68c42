"""How a script's training ends: the states of its session, and the wait for the final model.

    TRAINING --its last step, or `finish`------------------------------> FINISHED
    TRAINING --the loop is left--> STOPPED --`finish`------------------> FINISHED
                                   STOPPED --the loop goes on----------> TRAINING
    TRAINING or STOPPED --`finish`, but the run goes on without it-----> PARTED
    all but FINISHED --`leave`, a signal, an exception, or its exit----> LEFT

Python closes a loop's generator in the same way after `break` as after an exception. So STOPPED
does nothing yet: only the script's next use of the session shows that it has meant to stop.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum, auto

from decodiloco.errors import warn
from decodiloco.learner.membership import Ending
from decodiloco.process.signals import STOP_SIGNALS, watching_signals
from decodiloco.session.hang_watch import Activity
from decodiloco.session.loops.loop import SharedLoop
from decodiloco.session.policy import SharedLength
from decodiloco.session.weights.shown_weights import ShownWeights
from decodiloco.session.weights.siblings import AFTER_EVALUATION
from streams.errors import UsageError


class State(Enum):
    """See the diagram above."""

    TRAINING = auto()
    STOPPED = auto()
    PARTED = auto()  # its work is merged, and it may still evaluate, but not train
    FINISHED = auto()  # it has got the final model
    LEFT = auto()


class ScriptEnd:
    """The state machine above. Every rank must make the same calls. A trainer has no `loop`."""

    def __init__(
        self, policy: SharedLength, weights: ShownWeights, loop: SharedLoop | None
    ) -> None:
        self.was_early = False  # the script has ended its training before its last step
        self._policy = policy
        self._member = policy.member
        self._weights = weights
        self._loop = loop
        self._state = State.TRAINING  # never FINISHED or LEFT: `state` takes those from the member
        self._has_failed = False  # an exception has ended the loop, even if it is handled since
        # An exception that was being handled at the join, and so is no failure: a script may do all
        # its work in an `except` block.
        self._handled = sys.exception()
        if policy.hang_watch is not None:
            policy.hang_watch.start(self._activity)

    @property
    def state(self) -> State:
        view = self._member.view
        if view.has_ended:
            return State.FINISHED if view.is_finished else State.LEFT
        return self._state

    @property
    def is_due(self) -> bool:
        """Whether the script has made its last step, or has left its loop."""
        is_training = self._loop is not None and self._loop.has_batch
        return self.state is State.STOPPED or (self._is_over and not is_training)

    @property
    def is_exit_due(self) -> bool:
        """Whether the ranks have agreed to stop, and no handler of the script sees to that."""
        view = self._member.view
        stop = self._policy.stages.stop
        if view.leave_reason != "preempted":
            return False
        if view.has_ended:  # in that very step: after SIGTERM, the script may still save its model
            return stop.number == signal.SIGINT and not stop.is_raised
        return bool(stop.number) or signal.SIGTERM in stop.taken or self.state is State.PARTED

    def stop_exception(self) -> BaseException:
        """What to raise after the leave. All scripts of a machine may then save the same file."""
        exception = self._policy.stages.stop_exception()
        if isinstance(exception, KeyboardInterrupt):
            self._weights.file_locks.take(AFTER_EVALUATION)
        return exception

    def through[T](self, items: Iterator[T]) -> Iterator[T]:
        """Yields the epochs or steps of the script's loop, and notices if that is left."""
        self.resume()
        self._policy.hooks.enter_context(self._policy.stages.training())
        try:
            yield from items
        except GeneratorExit:
            has_ended = self._member.view.has_ended or self.was_early
            if self._policy.steps and not has_ended:
                self._state = State.STOPPED
                with suppress(RuntimeError):  # an error of the device may be what has ended it
                    self._weights.set_aside()
            elif self.state is State.FINISHED:
                with suppress(RuntimeError):
                    self._weights.restore_statistics()
            raise
        if self._is_over or not self._is_interrupted:  # it may have cut its epochs short
            self._wait("last step")

    def resume(self) -> None:
        """Returns to TRAINING. Raises UsageError if the script has already ended its training."""
        if self.was_early:
            raise UsageError(
                "this script trains on after it has left its loop, which has ended its training; "
                "use one loop over session.epochs() or session.steps() for all its phases"
            )
        self._state = State.TRAINING
        self._has_failed = False

    def finish(self, is_exiting: bool = False) -> None:
        """Waits for the final model, unless a signal, an exception or `leave` has stopped it."""
        if self.state not in (State.TRAINING, State.STOPPED):
            return
        stages = self._policy.stages
        error = sys.exception()
        self._has_failed |= is_failure(error) and error is not self._handled
        if self._weights.are_converted:
            if not self._is_interrupted:
                stages.launch.mark("stopped")
            warn(
                "the model was moved or cast, so it gets no last merge; call session.finish() first"
            )
        elif self._is_over:
            self._wait("last step")
        elif self._is_interrupted:
            warn("after a signal, an exception or `leave`, this script does not end the run")
        elif is_exiting and not self._policy.steps:  # it has never trained
            return
        elif is_exiting:  # perhaps by `sys.exit(1)`, which only the launcher can see
            warn(
                "the script has left its loop early, and exits without the final model; call "
                "session.finish() after the loop"
            )
            self._stop("exit")
        else:
            self._stop("stop" if stages.launch.role == "sibling" else "stop run")

    def on_finished(self) -> None:
        """Tells the launcher that the model has the final weights, and keeps them from changing."""
        loop = self._loop
        self._policy.stages.launch.mark("finished")
        if loop is None or self.was_early:
            self._weights.finish(may_train=False)
        else:
            is_lazy = self._policy.is_hooked and not loop.reads_ahead
            self._weights.finish(may_train=True, is_lazy=is_lazy)

    @property
    def _is_over(self) -> bool:
        """Whether the script has had all its steps."""
        return (self._loop or self._policy.position).is_over

    @property
    def _is_interrupted(self) -> bool:
        """Whether an exception, a `leave` or a signal is what stops the script."""
        is_leaving = self._member.view.leave_reason is not None
        return self._has_failed or is_leaving or self._policy.stages.was_signalled

    def _activity(self) -> Activity:
        """What the script is doing. The thread of the `HangWatch` asks."""
        state = self.state
        steps = self._policy.steps
        if state not in (State.TRAINING, State.STOPPED):
            return Activity("over", steps)
        if state is State.STOPPED:
            return Activity("after loop", steps)
        if self._member.view.is_held:
            return Activity("waiting", steps)
        if self._weights.is_evaluating:
            return Activity("evaluation", steps)
        return Activity("step" if steps else "first step", steps)

    def _stop(self, ending: Ending) -> None:
        """Ends the training before the script's last step."""
        self.was_early = True
        self._policy.stages.launch.mark("stopped")
        self._wait(ending)

    def _wait(self, ending: Ending) -> None:
        """Tells the run that this script trains no more, and waits as long as the run holds it.

        Afterwards the model has the final weights, unless the run goes on without this learner.
        """
        if self.state not in (State.TRAINING, State.STOPPED):
            return
        member = self._member
        stages = self._policy.stages
        stages.launch.mark("steady")  # also if it had fewer than H steps
        self._state = State.PARTED
        with stages.following_forks(), self._weights.own():
            member.end_training(ending, self._policy.global_step)
            with watching_signals(STOP_SIGNALS) as signals:
                while member.view.is_held:
                    member.hold(bool(signals) or bool(stages.stop.number))
            if member.view.is_finished:
                self.on_finished()


def is_failure(error: BaseException | None) -> bool:
    """Whether this exception means that the script has failed, which `sys.exit(0)` does not."""
    return bool(error.code) if isinstance(error, SystemExit) else error is not None
