"""Numbers for values of which every rank keeps a part, such as a copy or a staged version.

Rank 0 refers to its own part by a `Handle`, and names it to the other ranks by the handle's number.
When rank 0 drops the handle, a later request tells them to drop their parts.
"""

from __future__ import annotations

import itertools
import weakref
from collections import deque
from collections.abc import Iterable
from concurrent.futures import Future
from typing import Any

from decodiloco.learner.tensors.model import Handle


class RootHandles:
    """Numbers rank 0's values, and notes when it drops them, so that the peers can too.

    Any thread may make a handle. Only one thread at a time may take each kind of released numbers.
    """

    def __init__(self, fragments: int) -> None:
        self._numbers = itertools.count(1)
        self._released: deque[int] = deque()
        self._released_copies: deque[int] = deque(maxlen=fragments)

    def new(self, value: Any = None, is_copy: bool = False) -> Handle[Any]:
        """A handle with a new number, which is released when the handle is garbage."""
        handle = Handle(value, next(self._numbers))
        weakref.finalize(handle, self._released.append, handle.number)
        if is_copy:
            weakref.finalize(handle, self._released_copies.append, handle.number)
        return handle

    def take_released(self) -> list[int]:
        """The numbers that the other ranks may forget at a step boundary."""
        return _drain(self._released)

    def take_released_copies(self) -> list[int]:
        """The copies that the other ranks may free at once, to have room for a version."""
        return _drain(self._released_copies)


class PeerHandles:
    """A peer's values by their numbers. Any thread may use it."""

    def __init__(self, seconds_max: float) -> None:
        self._seconds_max = seconds_max
        self._values: dict[int, Future[Any]] = {}

    def put(self, number: int, value: object) -> None:
        self._values.setdefault(number, Future()).set_result(value)

    def get(self, number: int) -> Any:
        """Waits for the value: rank 0 may ask for a copy that this rank is still making."""
        return self._values.setdefault(number, Future()).result(self._seconds_max)

    def pop(self, number: int) -> Any:
        return self._values.pop(number).result(self._seconds_max)

    def release(self, numbers: Iterable[int]) -> None:
        """Drops these values, if this rank has them."""
        for number in numbers:
            self._values.pop(number, None)


def _drain(numbers: deque[int]) -> list[int]:
    """Removes and returns the numbers that are there now; other threads may add more."""
    return [numbers.popleft() for _ in range(len(numbers))]
