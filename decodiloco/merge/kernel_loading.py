"""Loads the compiled kernels: on first use, or in a background thread.

Loading takes half a second, and several seconds on a machine that has not compiled them yet. The
numpy definition gives the same bits, so a process that must not wait can defer the kernels and load
them in the background once it merges.
"""

from __future__ import annotations

import importlib
import threading
from collections.abc import Callable
from concurrent.futures import Future

from streams.errors import Trouble

_KERNELS = "decodiloco.merge.compiled"

_lock = threading.Lock()
_loading: Future[None] | None = None
_is_deferred = False


def defer() -> None:
    """Make `are_ready` return False instead of loading, until `load_in_background` is done."""
    global _is_deferred
    _is_deferred = True


def load_in_background(then: Callable[[], None]) -> None:
    """Load the kernels in a thread, which then calls `then`; only the first call has an effect.

    The next `are_ready` raises what fails here.
    """
    global _loading
    with _lock:
        if _loading is not None:
            return
        _loading = Future()
    threading.Thread(target=_load, args=(_loading, then), name="loops", daemon=True).start()


def are_ready() -> bool:
    """Whether the kernels can be used now. Loads them first, unless that is deferred.

    Raises Trouble if they could not be loaded.
    """
    if not _is_deferred:
        try:
            importlib.import_module(_KERNELS)
        except Exception as failure:
            raise _loading_error(failure) from failure
        return True
    if _loading is None or not _loading.done():
        return False
    error = _loading.exception()
    if error is not None:
        raise _loading_error(error) from error
    return True


def _loading_error(error: BaseException) -> Trouble:
    return Trouble(
        f"cannot load the compiled merge kernels: {type(error).__name__}: {error}; set "
        "NUMBA_CACHE_DIR to a writable folder with free space, or reinstall numba"
    )


def _load(loading: Future[None], then: Callable[[], None]) -> None:
    try:
        importlib.import_module(_KERNELS)
        then()
    except BaseException as error:
        loading.set_exception(error)
    else:
        loading.set_result(None)
