"""Keeps the workers of a script's DataLoaders from turning a stop into a crash.

A terminal, systemd, SLURM and torchrun signal the workers along with the script. If one dies, torch
raises an error wherever the script is, and its ranks cannot finish their step together. So the
workers of every loader ignore stop signals, and their loader ends them with SIGKILL if it must.

A worker that was started before `shield_workers` still dies. After a stop signal, that is no error:
it goes unnoticed, or raises the stop's own exception if the script needs a batch of that worker.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial, partialmethod
from multiprocessing import forkserver, resource_tracker, util
from typing import Any, Protocol

from torch.utils.data import dataloader
from torch.utils.data._utils import signal_handling

from decodiloco.process.signals import STOP_SIGNALS, ignore_stop_signals

FORK_SERVER_MODULE = "decodiloco.process.fork_server"


class Stop(Protocol):
    """What a session knows of the signals that its process has got."""

    @property
    def was_stopped(self) -> bool: ...

    def stop_exception(self) -> BaseException: ...


_stop: Stop | None = None  # of this process's newest session


@cache
def shield_workers() -> None:
    """Applies to all DataLoaders of this process from now on. Further calls do nothing."""
    iterator: Any = dataloader._MultiProcessingDataLoaderIter
    iterator.__init__ = partialmethod(_start_workers, iterator.__init__)
    iterator._get_data = partialmethod(_get_data, iterator._get_data)
    handling: Any = signal_handling
    check = handling._error_if_any_worker_fails
    handling._error_if_any_worker_fails = partial(_check_workers, check)


def excuse_workers_after(stop: Stop) -> None:
    """From this session's first stop signal on, a dead worker is no error."""
    global _stop
    _stop = stop


def _start_workers(iterator: Any, start: Callable[[Any, Any], None], loader: Any) -> None:
    own_init = loader.worker_init_fn
    loader.worker_init_fn = partial(_init_worker, own_init)
    try:
        with _shielded_start(loader.multiprocessing_context or multiprocessing):
            start(iterator, loader)
    finally:
        loader.worker_init_fn = own_init
    for worker in iterator._workers:
        # Torch terminates a worker that is stuck, and multiprocessing all that are left at exit.
        worker._popen.terminate = partial(_kill, worker.pid)


@contextmanager
def _shielded_start(context: Any) -> Iterator[None]:
    """Protects processes from their start until `_init_worker`, which may be seconds later."""
    method = context.get_start_method()
    if method != "fork":
        with _blocked_stop_signals():
            resource_tracker.ensure_running()  # its start unblocks signals, so it must come first
    if method != "forkserver":
        with _blocked_stop_signals():
            yield
        return
    # A fork server would pass blocked signals on to all its children, also to those of a pool.
    server: Any = forkserver._forkserver
    if FORK_SERVER_MODULE not in server._preload_modules:
        forkserver.set_forkserver_preload([FORK_SERVER_MODULE, *server._preload_modules])
    yield


@contextmanager
def _blocked_stop_signals() -> Iterator[None]:
    """For this thread, and for the processes that it starts meanwhile."""
    earlier = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, earlier)


def _init_worker(own_init: Callable[[int], None] | None, worker: int) -> None:
    """Runs in a worker, after torch has installed its handler for SIGTERM."""
    ignore_stop_signals()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    sys.excepthook = partial(_report_unless_hung_up, sys.excepthook)
    # If a stop kills its fork server, the script cannot wait for this worker before it deletes its
    # temporary folder. So the worker keeps its socket in one of its own.
    process: Any = multiprocessing.current_process()
    process._config["tempdir"] = None
    if own_init is not None:
        own_init(worker)


def _report_unless_hung_up(
    report: Callable[..., None], kind: type[BaseException], *details: object
) -> None:
    """For the thread that hands over a batch. A stop's exception may cut that short."""
    if not issubclass(kind, (ConnectionError, EOFError)):
        report(kind, *details)


def _kill(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def _get_data(iterator: Any, get_data: Callable[[Any], Any]) -> Any:
    try:
        return get_data(iterator)
    except Exception:
        if _stop is not None and _stop.was_stopped:
            raise _stop.stop_exception() from None
        raise


def _check_workers(check: Callable[[], None]) -> None:
    """Torch calls this on SIGCHLD. It raises if a worker has died, unless that was to be."""
    is_stopped = _stop is not None and _stop.was_stopped
    if not (is_stopped or util.is_exiting()):
        check()
