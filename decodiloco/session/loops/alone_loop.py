"""The plain loop of a script that runs alone: the one learner that takes everything.

It counts by the same machine as a learner. It refuses nothing, and reads no batch ahead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from decodiloco.session.alone import AloneMember
from decodiloco.session.loops.handed_loader import LoaderProxy
from decodiloco.session.machine import events
from decodiloco.session.machine.fold import begin
from decodiloco.session.machine.length import ScriptLength
from decodiloco.session.machine.position import Position
from decodiloco.session.tracker import PositionTracker


class AloneLoop:
    """Hands a plain loop all of its epochs or steps."""

    tokens = 0  # of the next step: no batch is looked at
    has_batch = uses_every = False
    is_evaluating: Callable[[], bool]  # the session sets it

    def __init__(self, member: AloneMember, length: ScriptLength, loader: Any) -> None:
        self.has_data = loader is not None
        self._member = member
        self._length = length
        self._loader = loader
        self._tracker = PositionTracker(begin(length))
        # False while the script reads its own loader in place of the one that it is handed.
        self._sees_batches = False

    def counted_position(self) -> Position:
        return self._tracker.position

    def epochs(self, start: int) -> Iterator[tuple[int, Any]]:
        """Yields each epoch's number and the script's loader, cut short for a partial epoch."""
        self._begin_loop()
        while self._tracker.position.has_epochs_left and not self._member.view.has_ended:
            position = self._tracker.send(events.EpochBegun())
            self._sees_batches = False
            yield start + position.epoch, self._loader_for(position)
            position = self._tracker.send(events.EpochEnded(is_cut=False))
            if not position.total:  # only its epochs tell the progress of a stream
                self._member.advance(position.epochs_done / self._length.epochs)
        self._end_loop()

    def steps(self) -> Iterator[int]:
        """Yields the number of every step, from 0."""
        self._begin_loop()
        self._sees_batches = True
        position = self._tracker.position
        while position.next_batch < position.total and not self._member.view.has_ended:
            self._tracker.send(events.BatchTaken())
            yield position.script_batch
            position = self._tracker.position
        self._end_loop()

    def count_step(self) -> None:
        """Counts a reported step, and advances the progress."""
        for _ in range(0 if self._sees_batches else self._length.accumulation_steps):
            self._tracker.send(events.BatchTaken())
        position = self._tracker.send(events.Stepped())
        if position.total:
            self._member.advance(position.progress)

    def count_batch(self, number: int) -> None:
        """Counts the batch with this number in its pass, unless an earlier pass has had one."""
        if number == self._tracker.position.epoch_batches and not self.is_evaluating():
            self._sees_batches = True
            self._tracker.send(events.BatchTaken())

    def restart_epoch(self) -> bool:
        """Takes back this epoch's batches, unless it has had a step. Returns whether it did."""
        if self._tracker.position.epoch_steps:
            return False
        self._tracker.send(events.EpochRestarted())
        return True

    def end_pass(self) -> None:
        if not self.is_evaluating():
            self._tracker.send(events.LoaderEnded())

    def _begin_loop(self) -> None:
        """Lets a script that has had its whole length train again, as it would unconverted."""
        if self._member.view.is_finished:
            self._tracker = PositionTracker(begin(self._length))
            self._member.advance(0.0)

    def _end_loop(self) -> None:
        if not self._member.view.has_ended:
            self._member.advance(1.0)

    def _loader_for(self, position: Position) -> Any:
        is_whole = not position.total or position.epoch_length == self._length.pass_batches > 0
        if not is_whole:
            return _CountedLoader(self._loader, self, position.epoch_length or position.total)
        if isinstance(self._loader, Iterator):  # the script may call `next` on it
            return self._loader
        return _CountedLoader(self._loader, self, None)


class _CountedLoader(LoaderProxy):
    """Stands in for the script's loader, even for `isinstance`, so that its batches are counted.

    With a `limit`, the pass that is trained on has so many batches, and later iterators share it.
    """

    __slots__ = ("_limit", "_limited", "_loop")

    def __init__(self, loader: Any, loop: AloneLoop, limit: int | None) -> None:
        super().__init__(loader)
        self._loop = loop
        self._limit = limit
        self._limited: _CountedPass | None = None

    @property  # type: ignore[misc]  # it is read-only, unlike that of `object`
    def __class__(self) -> type:
        return type(self._loader)

    def __iter__(self) -> Iterator[Any]:
        if self._loop.is_evaluating():
            return _CountedPass(iter(self._loader), self._loop)
        starts_over = self._loop.restart_epoch()
        if self._limit is not None and (starts_over or self._limited is None):
            self._limited = _CountedPass(islice(_repeated(self._loader), self._limit), self._loop)
        if self._limited is None or self._limited.has_ended:
            return _CountedPass(iter(self._loader), self._loop)
        return self._limited

    def __getitem__(self, key: Any) -> Any:
        return self._loader[key]

    def __setitem__(self, key: Any, value: Any) -> None:
        self._loader[key] = value

    def __eq__(self, other: object) -> bool:
        return bool(self._loader == other)

    def __hash__(self) -> int:
        return hash(self._loader)

    def __bool__(self) -> bool:
        return bool(self._loader)

    def __repr__(self) -> str:
        return repr(self._loader)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._loader.__reduce_ex__(protocol)


class _CountedPass(LoaderProxy):
    """Stands in for the loader's iterator, which may have a length and further attributes."""

    __slots__ = ("_loop", "_taken", "has_ended")

    def __init__(self, batches: Iterator[Any], loop: AloneLoop) -> None:
        super().__init__(batches)
        self.has_ended = False
        self._loop = loop
        self._taken = 0

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        try:
            batch = next(self._loader)
        except StopIteration:
            self.has_ended = True
            self._loop.end_pass()
            raise
        self._loop.count_batch(self._taken)
        self._taken += 1
        return batch

    def __bool__(self) -> bool:
        return True


def _repeated(loader: Any) -> Iterator[Any]:
    """Yields the batches of `loader` pass after pass, until one is empty."""
    is_empty = False
    while not is_empty:
        is_empty = True
        for batch in loader:
            is_empty = False
            yield batch
