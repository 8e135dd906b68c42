"""The calls of a session on the ranks of a learner.

Rank 0 (`RootMember`) talks to the run, and the others (`PeerMember`) follow it. Both implement
`Member`, whose methods say what each call does. In each call the peers report to rank 0 and then
follow its requests, until it sends them the session's new view. So all ranks copy, apply merged
weights, checkpoint and finish at the same step.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch.optim import Optimizer

from decodiloco.config import Config
from decodiloco.config.times import LEAVE_SECONDS_MAX, RANK_LOAD_SECONDS_MAX
from decodiloco.connect.backends import Backends
from decodiloco.learner.disk import open_disk
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.membership import (
    Ending,
    Member,
    Membership,
    RunProgress,
    SessionView,
    StepReport,
)
from decodiloco.learner.merged_model import Result
from decodiloco.learner.ranks.sharding import gather_untrained, send_untrained
from decodiloco.learner.ranks.tensors import PeerTensors, RootTensors
from decodiloco.learner.ranks.wire import Channel, Wire, restart_warning
from decodiloco.learner.runtime import LearnerRuntime
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.opening import Opening
from streams.errors import Failure, UsageError

# All ranks must call `leave` within this fraction of its time limit. If one does not, the rest of
# the time lets rank 0 leave alone.
MEETING_FRACTION = 0.5


def join_as_rank(
    config: Config, learner: str, model: UserModel, wire: Wire, places: Backends | None
) -> Member:
    """Joins together with the other ranks. All raise the first error of any."""
    with wire.collective("join", RANK_LOAD_SECONDS_MAX):
        if wire.group.rank:
            return PeerMember(config, model, wire, places)
        if warning := restart_warning():
            wire.log.warning(warning)
        return RootMember(LearnerRuntime(config, learner, places), model, wire)


def add_reports(reports: Sequence[StepReport]) -> StepReport:
    """The learner's step from those of its ranks: all tokens, and their mean loss."""
    tokens = sum(report.tokens for report in reports)
    # A rank without tokens has a loss of NaN, which must not spoil the mean.
    nats = sum(report.tokens * report.loss for report in reports if report.tokens)
    leave = next((report.leave for report in reports if report.leave), None)
    loss = nats / tokens if tokens else reports[0].loss
    return reports[0]._replace(tokens=tokens, loss=loss, leave=leave)


class RootMember:
    """Rank 0: the only one that talks to the run."""

    def __init__(self, runtime: LearnerRuntime, model: UserModel, wire: Wire) -> None:
        def open_tensors(opening: Opening) -> RootTensors:
            self._tensors = RootTensors(opening, model, wire)
            model.check_untrained(opening, partial(gather_untrained, wire))
            return self._tensors

        self._wire = wire
        self._clock = runtime.host.monotonic
        self._membership = Membership(runtime, open_tensors)
        self.opened = self._membership.opened
        self.hang_report = self._membership.hang_report
        self._steps = _StepCounter(model.optimizers[0])
        with self._collective("join", RANK_LOAD_SECONDS_MAX):
            self.view = self._membership.view

    def step(self, report: StepReport) -> None:
        with self._with_peers("step") as reports:
            of_peers = (StepReport(*fields) for fields in reports)
            self._membership.step(add_reports([report, *of_peers]))

    def hold(self, has_signal: bool) -> None:
        with self._with_peers("step") as signals:
            self._membership.hold(has_signal or any(signals))

    def end_training(self, ending: Ending, global_step: int) -> None:
        with self._with_peers("finish"):
            self._membership.end_training(ending, global_step)

    def show_merged(self) -> None:
        with self._with_peers("evaluate"):
            self._membership.show_merged()

    def hide_merged(self) -> None:
        with self._with_peers("evaluate"):
            self._membership.hide_merged()

    def report_result(self, result: Result) -> None:
        self._membership.report_result(result)

    def conclude(self) -> None:
        self._membership.conclude()
        self.view = self._membership.view

    def leave(self, reason: LeaveReason, seconds: float) -> None:
        """Leaves with all ranks, or alone if they do not come in time. A failure is only logged."""
        deadline_seconds = self._clock() + seconds
        try:
            with self._collective("leave", MEETING_FRACTION * seconds):
                self._meet_peers("leave")
                self._membership.leave(reason, deadline_seconds - self._clock())
        except Failure as error:
            _log_failure(self._wire, error)

    def fail(self, error: BaseException) -> None:
        _log_failure(self._wire, error)
        self._leave_alone(LEAVE_SECONDS_MAX)

    @contextmanager
    def _with_peers(self, call: str) -> Iterator[list[Any]]:
        """Runs the block once all peers are in this call; gives it their arguments."""
        with self._collective(call, self.opened.times.orphan_seconds_max):
            yield self._meet_peers(call)

    def _meet_peers(self, call: str) -> list[Any]:
        """Waits for all peers to make this call, and returns their arguments.

        Raises UsageError if one is elsewhere in the loop.
        """
        calls = self._wire.receive(Channel.STEP, self._wire.peers)
        group = self._wire.group
        for rank, (their_call, steps, _) in enumerate(calls, 1):
            if (their_call, steps) != (call, self._steps.count):
                raise UsageError(
                    f"{group.label}: {group.describe([0])} is in `{call}` after "
                    f"{self._steps.count} optimizer steps, but {group.describe([rank])} is in "
                    f"`{their_call}` after {steps}; every rank must call `step` equally often, "
                    "and `evaluate` too. To stop all ranks from one, pass `leave` to `step`"
                )
        return [arguments for _, _, arguments in calls]

    @contextmanager
    def _collective(self, call: str, seconds_max: float) -> Iterator[None]:
        """Runs the block while the peers follow, then sends them the new view.

        If the block raises, the learner ends on all ranks and rank 0 leaves alone.
        """
        try:
            with self._wire.collective(call, seconds_max):
                yield
                self.view = self._membership.view
                self._tensors.resume_peers(tuple(self.view))
        except BaseException:
            self._leave_alone(min(seconds_max, LEAVE_SECONDS_MAX))
            raise
        if self.view.has_ended:
            self._wire.finish()
            self._steps.close()

    def _leave_alone(self, seconds: float) -> None:
        """Leaves without a checkpoint, which needs all ranks. A restart uses the previous one."""
        self._wire.close()
        self._steps.close()
        self._membership.leave("failed", seconds, checkpoint=False)
        self.view = self._membership.view


class PeerMember:
    """A rank other than 0."""

    hang_report = None

    def __init__(
        self, config: Config, model: UserModel, wire: Wire, places: Backends | None
    ) -> None:
        self._wire = wire
        self._owns_store = places is None  # it has opened the store itself, and must close it
        if places:
            self._store = places.store
        else:
            self._store = open_store(config.here.store, config.here.store_endpoint)
        self._steps = _StepCounter(model.optimizers[0])
        try:
            self._tensors = PeerTensors(
                model, wire, self._store, partial(open_disk, config, places)
            )
            opening = self._tensors.local.opening
            self.opened = opening.run
            if opening.untrained is not None:
                send_untrained(wire, model.module, opening.run.unchecked_tensors)
            self._follow_root()
        except BaseException:
            self._release_resources()
            raise

    def step(self, report: StepReport) -> None:
        with self._collective("step", 2 * self.opened.times.orphan_seconds_max):
            self._tensors.local.check()
        self._call("step", tuple(report))

    def hold(self, has_signal: bool) -> None:
        self._call("step", has_signal)

    def end_training(self, ending: Ending, global_step: int) -> None:
        self._call("finish", None)

    def show_merged(self) -> None:
        self._call("evaluate", None)

    def hide_merged(self) -> None:
        self._call("evaluate", None)

    def conclude(self) -> None:
        """Does nothing: only rank 0 stays in the run to report on the final model."""

    def report_result(self, result: Result) -> None:
        """Does nothing: only rank 0 reports."""

    def leave(self, reason: LeaveReason, seconds: float) -> None:
        """Takes part in rank 0's leave and its checkpoint. A failure is only logged."""
        try:
            with self._collective("leave", seconds):
                self._wire.send(Channel.STEP, [0], "leave", self._steps.count, ())
                self._follow_root()
        except Failure as error:
            _log_failure(self._wire, error)

    def fail(self, error: BaseException) -> None:
        _log_failure(self._wire, error)
        self._end()

    def _call(self, call: str, arguments: Any) -> None:
        """Tells rank 0 of this call, and carries out its requests until the call is over."""
        # Twice the limit of rank 0, which knows better whom everybody is waiting for.
        with self._collective(call, 2 * self.opened.times.orphan_seconds_max):
            self._wire.send(Channel.STEP, [0], call, self._steps.count, arguments)
            self._follow_root()

    def _follow_root(self) -> None:
        """Carries out rank 0's requests until it sends the new view; cleans up at the end."""
        view = SessionView(*self._tensors.follow())
        self.view = view._replace(clock=RunProgress(*view.clock))  # it comes as a plain tuple
        if self.view.has_ended:
            self._wire.finish()
            self._release_resources()
        if self.view.is_finished and self._tensors.disk is not None:
            self._tensors.disk.remove(self._tensors.local.opening.run.name)

    @contextmanager
    def _collective(self, call: str, seconds_max: float) -> Iterator[None]:
        """Limits each wait in the block, and ends the learner on all ranks if the block raises."""
        try:
            with self._wire.collective(call, seconds_max):
                yield
        except BaseException:
            self._end()
            raise

    def _end(self) -> None:
        """Ends this rank without waiting for the others."""
        self.view = self.view._replace(has_ended=True)
        self._wire.close()
        self._release_resources()

    def _release_resources(self) -> None:
        self._steps.close()
        if self._owns_store:
            self._store.close()


class _StepCounter:
    """Counts optimizer steps, to notice a rank that skipped `Session.step` and trained on."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.count = 0
        has_hooks = hasattr(optimizer, "_optimizer_step_post_hooks")  # some wrappers have none
        self._hook = optimizer.register_step_post_hook(self._on_step) if has_hooks else None

    def close(self) -> None:
        if self._hook is not None:
            self._hook.remove()

    def _on_step(self, *_: object) -> None:
        self.count += 1


def _log_failure(wire: Wire, error: BaseException) -> None:
    """Logs which rank failed, since the user's own collectives only raise a socket error."""
    wire.log.error("the learner stops on all ranks", cause=str(wire.fail(error)))
