"""Runs a list of tasks on several threads, of which the caller is one.

The other threads are daemons, so a task that hangs cannot keep the process from exiting.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future


class SharedWork[T]:
    """Tasks start in their order. After one has failed, those not started fail with its error.

    With one thread, a task runs only when its result, or a later one, is asked for.
    """

    def __init__(self, tasks: Sequence[Callable[[], T]], threads: int) -> None:
        self._futures: list[Future[T]] = [Future() for _ in tasks]
        self._waiting = deque(zip(tasks, self._futures, strict=True))
        self._error: BaseException | None = None
        for _ in range(min(threads, len(tasks)) - 1):
            threading.Thread(target=self._run_all, name="decodiloco-coding", daemon=True).start()

    def result(self, index: int) -> T:
        """Runs other tasks while this one is not done."""
        while not self._futures[index].done() and self._run_next():
            pass
        return self._futures[index].result()

    def results(self) -> list[T]:
        return [self.result(index) for index in range(len(self._futures))]

    def _run_all(self) -> None:
        while self._run_next():
            pass

    def _run_next(self) -> bool:
        try:
            task, future = self._waiting.popleft()
        except IndexError:
            return False
        if self._error is None:
            try:
                future.set_result(task())
                return True
            except Exception as error:
                self._error = error
        future.set_exception(self._error)
        return True


def run_tasks[T](tasks: Sequence[Callable[[], T]], threads: int) -> list[T]:
    """The results of `SharedWork`. One thread needs no futures, which outweigh small tasks."""
    return SharedWork(tasks, threads).results() if threads > 1 else [task() for task in tasks]
