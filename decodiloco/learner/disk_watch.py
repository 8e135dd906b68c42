"""Limits the wait for a disk that hangs, such as a network mount whose server is gone.

A system call cannot be interrupted, so each call runs in a daemon thread that may be left behind.
The limit counts from the call's last progress: a slow disk may take any time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TypeVar

from decodiloco.config.times import DISK_SILENCE_SECONDS_MAX
from decodiloco.errors import StoreUnreachable
from decodiloco.process.host import REAL_HOST, Host

T = TypeVar("T")

SILENT_LOOKS_MAX = 30  # looks are counted, not seconds: a pause of this process is no silence


@dataclass(slots=True, eq=False)
class DiskCall:
    """How work of several steps reports its progress."""

    silent_looks: int = 0
    is_elsewhere: bool = False
    is_abandoned: bool = False

    def advance(self) -> None:
        """Notes that the disk has answered. Raises if nobody waits for the work any more."""
        if self.is_abandoned:
            raise StoreUnreachable("the disk answered too late")
        self.silent_looks = 0

    @contextmanager
    def elsewhere(self) -> Iterator[None]:
        """Like `advance`, around a wait that is not for the disk, such as a download."""
        self.advance()
        self.is_elsewhere = True
        try:
            yield
        finally:
            self.is_elsewhere = False


class DiskWatch:
    """Runs the calls of one disk. Any thread but that of the event loop may call `run`."""

    def __init__(self, url: str, host: Host = REAL_HOST) -> None:
        self.activity = 0  # rises for as long as the disk is used or waited for
        self._url = url
        self._host = host
        self._calls: set[DiskCall] = set()

    @property
    def is_awaited(self) -> bool:
        """Whether a thread has been waiting for the disk since an earlier look."""
        return any(call.silent_looks and not call.is_abandoned for call in self._calls.copy())

    @property
    def silence(self) -> str:
        """An error message while a call that was left behind has not returned, otherwise empty."""
        return self._describe() if any(call.is_abandoned for call in self._calls.copy()) else ""

    def run(self, work: Callable[[DiskCall], T]) -> T:
        """The result of the work. Raises StoreUnreachable at the limit, and at once in `silence`.

        So threads do not pile up, and a late call cannot undo the work of a newer one.
        """
        if silence := self.silence:
            raise StoreUnreachable(silence)
        call, executor = DiskCall(), self._host.daemon_executor(1, "decodiloco-disk-call")
        self._calls.add(call)
        running = executor.submit(work, call)
        running.add_done_callback(lambda _: self._calls.remove(call))
        try:
            while not self._host.wait(running, DISK_SILENCE_SECONDS_MAX / SILENT_LOOKS_MAX):
                if not call.is_elsewhere:
                    self.activity += 1
                    call.silent_looks += 1
                if call.silent_looks > SILENT_LOOKS_MAX:
                    call.is_abandoned = True
                    raise StoreUnreachable(self._describe())
            self.activity += 1
            return running.result()
        finally:
            executor.shutdown(wait=False)
            del running  # its error refers to this frame, and the cycle would keep tensors alive

    def _describe(self) -> str:
        return (
            f"disk {self._url} has not answered for {DISK_SILENCE_SECONDS_MAX:.0f} s; "
            "check its device or mount"
        )
