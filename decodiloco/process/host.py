"""What a process takes from its machine: clocks, randomness, threads and the log.

Syncers, mergers and learners get these from a `Host` only, so that `replay simulate` can run them
unchanged in virtual time.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from decodiloco.process.daemon_executor import DaemonExecutor, wait_until_done
from decodiloco.process.logs import get_logger
from decodiloco.process.network_thread import BackgroundLoop, NetworkThread


@dataclass(frozen=True, slots=True)
class Host:
    """The defaults are those of the real machine."""

    monotonic: Callable[[], float] = time.monotonic
    """Seconds on the clock of the process's event loop."""

    wall_time: Callable[[], float] = time.time
    """Unix time, for display only."""

    random_bytes: Callable[[int], bytes] = secrets.token_bytes

    executor: Callable[[int, str], Executor] = ThreadPoolExecutor
    """So many threads of this name; the process waits for them when it exits."""

    daemon_executor: Callable[[int, str], Executor] = DaemonExecutor
    """Threads that do not delay the exit."""

    loop_thread: Callable[[str], BackgroundLoop] = NetworkThread
    """An event loop beside the calling thread."""

    wait: Callable[[Future[Any], float | None], bool] = wait_until_done
    """The one way to block a thread: until a future is done, or so many seconds."""

    logger: Callable[[str], Any] = get_logger

    fingerprint: str = ""
    """Recorded on the tape instead of the real processor and versions."""


REAL_HOST = Host()
