"""Records one start of a script under `up --check`. A plain loop and a trainer both tell it."""

from __future__ import annotations

import atexit
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch.distributed as dist

from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.process.launch import Launch
from decodiloco.session.check.file_writes import (
    Opened,
    forbid_uploads,
    open_for_writing,
    watch_writes,
)
from decodiloco.session.check.held_results import HeldResults, numbers_in
from decodiloco.session.check.lock_step import LockStep
from decodiloco.session.check.model_calls import ModelCalls
from decodiloco.session.check.script_code import own_line
from decodiloco.session.check.trace import Phase, Step, Trace, Write
from decodiloco.session.check.variables import VariableWatch, weights_checksum

CANNOT_RUN_ALONE = (
    "the check compares a script with itself alone, so the script must state its length, and "
    "name no run of its own; pass `epochs` or `steps` to join, and no config"
)


class Trial:
    """Create it before the join, on every rank. Only the first rank records and waits."""

    def __init__(self, trained: UserModel, is_trainer: bool, has_loader: bool = True) -> None:
        launch = Launch.read()
        rank = dist.get_rank() if dist.is_available() and dist.is_initialized() else 0
        self._folder = Path(launch.check)
        self._trained = trained
        self._untrained = weights_checksum(trained.module)
        self._is_first_rank = not rank
        self._pid = os.getpid()
        is_restart = (self._folder / f"{launch.learner}.step").exists()
        self._trace = Trace(launch.learner, is_restart, is_trainer, has_loader)
        self._results = HeldResults(self._folder / f"{launch.learner}-{rank}.results")
        self._lock_step = LockStep(self._folder, launch) if launch.run and not rank else None
        self._step = 0
        self._evaluated = 0  # own steps before the last evaluation
        self._has_left_loop = False
        self._phase: Phase = "start"
        self._trainer_line = ""  # what a trainer writes by itself is no doing of the script
        self._variables: VariableWatch | None = None  # while the loop runs
        self._calls: ModelCalls | None = None
        if self._is_first_rank:
            opened = (each for each in open_for_writing() if not self._is_ours(each))
            self._trace.writes += [self._write_of(each, "") for each in opened]
            watch_writes(trained.module, self._note_write)
            atexit.register(self._on_exit)

    def begin_loop(self, step: int, roots: Mapping[str, Any]) -> None:
        """`roots` are as in `VariableWatch`. A later call does nothing."""
        if self._calls is not None or not self._is_first_rank:
            return
        self._step = step
        self._trace.loads_late = not (self._trace.learner or self._is_untrained())
        self._trainer_line = own_line() if self._trace.is_trainer else ""
        self._variables = VariableWatch(self._trained, roots)
        self._trace.variables = self._variables.variables
        self._calls = ModelCalls(self._trained.module, self._note_own_evaluation)
        if self._lock_step:
            self._lock_step.wait(step)

    def note_step(self, number: int, shown: int, epoch: int, loss: float | None) -> None:
        """Call it after the optimizer's step, and before the run hears of it."""
        self._phase = "training"
        if self._calls is None or self._has_left_loop:
            return
        groups = (group for each in self._trained.optimizers for group in each.param_groups)
        rates = [float(group["lr"]) for group in groups if group.get("lr") is not None]
        self._trace.steps.append(Step(number, shown, epoch, rates, loss, self._calls.take_rows()))
        self._record_variables()

    def pace(self, step: int, steps: float) -> bool:
        """Call it between two steps. Returns whether this learner has waited for a restart."""
        self._step = step
        if step >= steps:
            self._phase = "end"
            self._trace.is_complete = True
        if self._lock_step is None or step >= steps or self._has_left_loop:
            return False
        was_down = self._lock_step.wait(step)
        if self._lock_step.is_kill_due(step / steps, len(self._trace.steps) - self._evaluated):
            self._record_variables()
            self._trace.save(self._folder)
            self._lock_step.kill()
        return was_down

    def end_first_epoch(self, pass_fraction: float) -> None:
        self._trace.pass_fraction = pass_fraction
        if self._variables is not None:
            self._trace.epoch_numbers = self._variables.numbers()

    def note_evaluation(self) -> None:
        self._evaluated = len(self._trace.steps)
        if self._phase != "start" and not self._has_left_loop:
            self._trace.evaluations.append(self._step)

    @contextmanager
    def merged_weights(self, phase: Phase) -> Iterator[None]:
        before = self._phase
        self._phase = phase if before in ("training", "merged") else before
        try:
            yield
        finally:
            self._phase = "merged" if before == "training" else before

    def hold(self, name: str, result: Any) -> Any:
        """What the script gets for this result of an evaluation; see `held_results`."""
        if self._has_left_loop:
            return result
        self._trace.has_own_results |= not [*numbers_in(result)]
        return self._results.hold(f"{name} {own_line()}", result)

    def end_steps(self) -> None:
        """The script makes no further step, so no learner shall wait for one."""
        self._phase = "end"
        if self._lock_step:
            self._lock_step.end()

    def end_loop(self, is_complete: bool) -> None:
        """A loop may be left by `break` or by an exception, which look the same."""
        self._trace.is_complete |= is_complete
        if self._has_left_loop:
            return
        self._has_left_loop = True
        self._variables = None
        if self._calls is not None:
            self._calls.close()
        self.end_steps()
        forbid_uploads()

    def _is_untrained(self) -> bool:
        return weights_checksum(self._trained.module) == self._untrained

    def _record_variables(self) -> None:
        if self._variables is not None:
            self._variables.record_values()

    def _note_own_evaluation(self) -> None:
        if self._phase == "training" and not self._trace.is_trainer:
            self._trace.own_evaluation = own_line()

    def _note_write(self, opened: Opened) -> None:
        line = own_line()
        if self._is_ours(opened) or line in ("", self._trainer_line):
            return
        self._trace.writes.append(self._write_of(opened, line))
        if opened.has_weights:  # a restart may load its variables from this file
            self._record_variables()

    def _is_ours(self, opened: Opened) -> bool:
        """Whether it is a log or another file of the run."""
        return opened.path.is_relative_to(self._folder.parent)

    def _write_of(self, opened: Opened, line: str) -> Write:
        path, *how = opened
        return Write(str(path), line, self._step, self._phase, *how)

    def _on_exit(self) -> None:
        if os.getpid() != self._pid:
            return
        self.end_steps()
        self._trace.ends_untrained = self._is_untrained()
        self._trace.save(self._folder)
