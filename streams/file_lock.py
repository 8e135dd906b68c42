"""Locks a whole file or folder against other processes, until it is closed or the process ends."""

from __future__ import annotations

import fcntl
from typing import IO, Any


def try_lock(file: IO[Any] | int) -> bool:
    """Takes the exclusive lock of an open file without waiting; False if another holder has it.

    Raises OSError if the file system has no such locks.
    """
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
