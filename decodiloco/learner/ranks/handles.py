"""Values of which every rank keeps a part, under one number, while rank 0 refers to its own."""

from __future__ import annotations

import itertools
import weakref
from collections import deque
from collections.abc import Iterable
from concurrent.futures import Future
from typing import Any

from decodiloco.learner.tensors.model import Handle


class RootHandles:
    """Any thread may make one. Only one thread at a time may take each kind of released numbers."""

    def __init__(self, fragments: int) -> None:
        self._numbers = itertools.count(1)
        self._released: deque[int] = deque()
        self._released_copies: deque[int] = deque(maxlen=fragments)

    def new(self, value: Any = None, is_copy: bool = False) -> Handle[Any]:
        handle = Handle(value, next(self._numbers))
        weakref.finalize(handle, self._released.append, handle.number)
        if is_copy:
            weakref.finalize(handle, self._released_copies.append, handle.number)
        return handle

    def take_released(self) -> list[int]:
        """The numbers that the other ranks may forget at a step boundary."""
        return _drain(self._released)

    def take_released_copies(self) -> list[int]:
        """Those that they may forget at once, to have room for a version."""
        return _drain(self._released_copies)


class PeerHandles:
    """For any thread."""

    def __init__(self, seconds_max: float) -> None:
        self._seconds_max = seconds_max
        self._values: dict[int, Future[Any]] = {}

    def put(self, number: int, value: object) -> None:
        self._values.setdefault(number, Future()).set_result(value)

    def get(self, number: int) -> Any:
        """Rank 0 may ask for a copy that this rank's training thread is still making."""
        return self._values.setdefault(number, Future()).result(self._seconds_max)

    def pop(self, number: int) -> Any:
        return self._values.pop(number).result(self._seconds_max)

    def release(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            self._values.pop(number, None)


def _drain(numbers: deque[int]) -> list[int]:
    return [numbers.popleft() for _ in range(len(numbers))]
