"""Stands in for the run when a script has neither a launcher nor a config.

The script must then give the same bits as without decodiloco. So nothing here starts a thread,
writes a file, installs a hook, draws a random number or reads a batch ahead.

The *peak* is the highest learning rate that an optimizer or its scheduler states.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import cache, cached_property
from itertools import count, islice
from typing import Any

import torch.distributed as dist

from decodiloco.config import RunConfig
from decodiloco.learner.inner_rate import InnerRate
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.membership import SessionView, StepReport
from decodiloco.process.launch import Launch
from decodiloco.session.data.length import ScriptLength
from decodiloco.session.loops.handed_loader import LoaderProxy
from decodiloco.session.loops.loop import NO_BATCH_TAKEN
from streams.errors import UsageError


def is_alone(config: object) -> bool:
    """Whether the script has no run to join: it got no config, and no launcher names a run."""
    return config is None and not Launch.read().run


@cache
def _print_alone_notice() -> None:
    """Prints that the script runs alone, once in a process and on the first rank only."""
    if not (dist.is_available() and dist.is_initialized() and dist.get_rank()):
        line = "this script runs alone; `decodiloco up -- COMMAND` trains it with several learners"
        print(f"decodiloco: {line}", file=sys.stderr)


class AloneMember:
    """The `Member` of no run. Its settings have the script's peak learning rate and its length."""

    hang_report = None

    def __init__(self, optimizers: Sequence[Any], length: ScriptLength) -> None:
        _print_alone_notice()
        # Tokens are not counted. A batch stands for one, so that `clock` and `lr` still advance.
        self._tokens = length.tokens or math.ceil(length.batches) or 1
        training = {"lr": InnerRate(optimizers).peak or 1.0}
        settings = {"name": "alone", "training": training, "end": {"tokens": self._tokens}}
        self.opened = RunConfig.model_validate(settings)
        self.view = SessionView(
            incarnation=0,
            slot=0,
            cursor=b"",
            clock=(0, 0, False),
            leave_reason=None,
            is_finished=False,
            has_ended=False,
            has_left=False,
        )

    def advance(self, progress: float) -> None:
        """Sets the progress that the session shows, from 0 to 1.

        Only a leave ends the session, so a script may train beyond the length that it stated.
        """
        progress = min(1.0, progress)
        clock = 0, round(progress * self._tokens), progress == 1
        self.view = self.view._replace(progress=progress, clock=clock, is_finished=progress == 1)

    def step(self, report: StepReport) -> None:
        """Remembers the first reason to leave that a step reports."""
        self.view = self.view._replace(leave_reason=self.view.leave_reason or report.leave)

    def leave(self, reason: LeaveReason, seconds: float) -> None:
        """Ends the session at once."""
        self.view = self.view._replace(has_ended=True, has_left=True)

    def _ignore(self, *_: object) -> None:
        """Does nothing: there is no run to wait for or report to, and no other merged weights."""

    hold = end_training = show_merged = report_result = hide_merged = conclude = fail = _ignore


class AloneLoop:
    """Hands a plain loop all of its epochs or steps, and estimates its progress by its reports."""

    tokens = 0  # of the next step: no batch is looked at
    has_batch = uses_every = False

    def __init__(self, member: AloneMember, length: ScriptLength, loader: Any) -> None:
        self.has_data = loader is not None
        self._member = member
        self._length = length
        self._loader = loader
        self._total = length.steps  # the script's batches, over all epochs
        self._steps = 0  # reported so far
        self._part = range(0)  # the batches of the current epoch or step
        self._reports = 0  # steps reported in that part
        # The most steps in one epoch; fewer than its batches under accumulation.
        self._epoch_reports = 0

    def epochs(self, start: int) -> Iterator[tuple[int, Any]]:
        """Yields each epoch's number and the script's own loader, cut short for a partial epoch."""
        loader = self._loader
        whole = self._length.pass_batches
        for epoch, batches in enumerate(self._part_sizes(whole or self._total), start):
            first = islice(endless(loader), batches)
            yield epoch, loader if batches == whole else _FirstBatches(loader, first)
            self._epoch_reports = max(self._epoch_reports, self._reports)

    def steps(self) -> Iterator[int]:
        """Yields the number of every step, from 0."""
        return (step for step, _ in enumerate(self._part_sizes(1)))

    def global_steps(self) -> tuple[int, int]:
        """Returns the number of steps before the last reported one, and after it."""
        return max(0, self._steps - 1), self._steps

    def end_step(self, tokens: int, cursor: bytes) -> bytes:
        """Counts a reported step and advances the progress. Returns `cursor` unchanged."""
        if not self._part:
            raise UsageError(NO_BATCH_TAKEN)
        self._steps += 1
        self._reports += 1
        batches = self._reports
        if self._epoch_reports:  # an earlier epoch has shown how many batches make a step
            batches = self._reports * self._length.pass_batches // self._epoch_reports
        self._member.advance((self._part.start + min(batches, len(self._part))) / self._total)
        return cursor

    def _part_sizes(self, size: int) -> Iterator[int]:
        """Cuts the length into parts of `size` batches and yields their sizes, until a leave."""
        for first in range(0, self._total, size):
            if self._member.view.has_ended:
                return
            self._part = range(first, min(first + size, self._total))
            self._reports = 0
            yield len(self._part)
            self._member.advance(self._part.stop / self._total)


class _FirstBatches(LoaderProxy):
    """An epoch that `steps` ends early. A pass after those batches is the loader's own."""

    __slots__ = ("_batches", "_is_used_up")

    def __init__(self, loader: Any, batches: Iterator[Any]) -> None:
        super().__init__(loader)
        self._batches = batches
        self._is_used_up = False

    def __iter__(self) -> Iterator[Any]:
        yield from self._loader if self._is_used_up else self._batches
        self._is_used_up = True


class LateLoader:
    """The loader of slot 0, made at its first use: its sampler may need a process group."""

    def __init__(self, make: Callable[[int], Any]) -> None:
        self._make = make

    @cached_property
    def _loader(self) -> Any:
        return self._make(0)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._loader)

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # as when it is pickled for a spawned rank
            raise AttributeError(name)
        return getattr(self._loader, name)


def endless(loader: Any) -> Iterator[Any]:
    """Yields the batches of `loader` pass after pass. Raises UsageError if a pass is empty."""
    for number in count(1):
        is_empty = True
        for batch in loader:
            is_empty = False
            yield batch
        if is_empty:
            raise UsageError(f"pass {number} over the data has no batch")
