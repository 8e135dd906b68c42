"""Kills every process that a test run leaves behind, even if pytest itself is killed. Linux only.

Servers start in their own sessions and some get a new environment, so neither a process group nor
a variable identifies them. Resource limits are always inherited: pytest sets RLIMIT_LOCKS, which
Linux ignores, to a random tag. The watchdog waits until its pipe from pytest closes, and then kills
the processes with that tag by pid.
"""

from __future__ import annotations

import os
import resource
import secrets
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress

import psutil


def start_watchdog() -> Callable[[], object]:
    """Tags all future descendants of this process. Returns a function that kills them."""
    tag = 2**61 + secrets.randbits(60)
    watchdog = subprocess.Popen(
        [sys.executable, "-P", __file__, str(tag), str(os.getpid())],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        start_new_session=True,  # a signal to pytest's process group must not reach it
    )
    # In a nested test run, the outer watchdog must not kill this one before it has cleaned up.
    _set_tag(watchdog.pid, resource.RLIM_INFINITY)
    _set_tag(os.getpid(), tag)
    return watchdog.communicate


def _set_tag(pid: int, tag: int) -> None:
    psutil.Process(pid).rlimit(psutil.RLIMIT_LOCKS, (tag, resource.RLIM_INFINITY))


def _kill_tagged(tag: int, pytest_pid: int) -> int:
    killed = 0
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            tagged = process.rlimit(psutil.RLIMIT_LOCKS)[0] == tag
            if tagged and process.pid != pytest_pid and process.status() != psutil.STATUS_ZOMBIE:
                process.kill()
                killed += 1
    return killed


if __name__ == "__main__":
    sys.stdin.read()
    for _ in range(100):  # a supervisor may start a child during a pass
        if not _kill_tagged(*map(int, sys.argv[1:])):
            break
