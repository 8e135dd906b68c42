"""Loads a module of compiled kernels in a thread, at most once in a process.

The process waits for these threads when it exits: an exit in the middle of LLVM's work can abort.
"""

from __future__ import annotations

import atexit
import threading
from collections.abc import Callable
from concurrent.futures import Future

NUMBA_ADVICE = "set NUMBA_CACHE_DIR to a writable folder with free space, or reinstall numba"

_lock = threading.Lock()
_loading: dict[str, Future[None]] = {}  # by module, from the start of its thread on


def start_once(module: str, load: Callable[[], None], name: str) -> None:
    """Calls `load` in a new thread, unless the module has had one, or the process is exiting."""
    with _lock:
        if module in _loading or not threading.main_thread().is_alive():
            return
        loading = _loading[module] = Future()

    def run() -> None:
        try:
            load()
        except BaseException as error:
            loading.set_exception(error)
        else:
            loading.set_result(None)

    thread = threading.Thread(target=run, name=name, daemon=True)
    thread.start()
    atexit.register(thread.join)


def loading_of(module: str) -> Future[None] | None:
    """The outcome of a module's thread; None if it has had none."""
    return _loading.get(module)
