"""Stands in for the run when a script has neither a launcher nor a config.

The script must then give the same bits as without decodiloco. So nothing here starts a thread,
writes a file, installs a hook, draws a random number or reads a batch ahead.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, cached_property
from itertools import count
from typing import Any

import torch.distributed as dist

from decodiloco.config import RunConfig
from decodiloco.learner.inner_rate import InnerRate
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.membership import RunProgress, SessionView
from decodiloco.process.launch import Launch
from decodiloco.session.machine.length import ScriptLength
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
            clock=RunProgress(),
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
        clock = RunProgress(tokens=round(progress * self._tokens), is_closing=progress == 1)
        self.view = self.view._replace(progress=progress, clock=clock, is_finished=progress == 1)

    def note_leave(self, reason: LeaveReason | None) -> None:
        """Remembers the first reason to leave that a step reports."""
        if reason and not self.view.leave_reason:
            self.view = self.view._replace(leave_reason=reason)

    def leave(self, reason: LeaveReason, seconds: float) -> None:
        """Ends the session at once."""
        self.view = self.view._replace(has_ended=True, has_left=True)

    def _ignore(self, *_: object) -> None:
        """Does nothing: there is no run to wait for or report to, and no other merged weights."""

    step = hold = end_training = conclude = fail = _ignore
    show_merged = report_result = hide_merged = _ignore


class LateLoader:
    """The loader of slot 0, made at its first use: its sampler may need a process group."""

    def __init__(self, make: Callable[[int], Any]) -> None:
        self._make = make

    @cached_property
    def _loader(self) -> Any:
        return self._make(0)

    def __iter__(self) -> Iterator[Any]:
        batches: Iterable[Any] = self._loader
        return iter(batches)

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
