"""Loads the compiled kernels of the merge and of the codecs: on first use, or in a thread.

Loading takes half a second, and several seconds on a machine that has not compiled them yet. The
numpy definition gives the same bits, so a process that must not wait can defer the merge's kernels
and load them in the background once it merges.

The loops of q4 and q2 are loaded in the background once a large tensor is encoded, or many small
ones. So nobody waits for the compiler, and a process that codes little never imports numba.
"""

from __future__ import annotations

import atexit
import importlib
import itertools
import threading
from collections.abc import Callable
from concurrent.futures import Future
from types import ModuleType

from decodiloco.process.logs import get_logger
from streams.errors import TransientError

LARGE_ELEMENTS_MIN = 1 << 16
SMALL_CODINGS_MAX = 2000  # by then numpy has taken about as long as loading does

_MERGE_KERNELS = "decodiloco.merge.compiled"
_CODEC_KERNELS = "decodiloco.store.formats.rotated_kernels"
_ADVICE = "set NUMBA_CACHE_DIR to a writable folder with free space, or reinstall numba"

_lock = threading.Lock()
_loading: dict[str, Future[None]] = {}  # by module, from the start of its thread on
_is_deferred = False
_codings = itertools.count()
_codec_kernels: ModuleType | None = None


def defer() -> None:
    """Make `are_ready` return False instead of loading, until `load_in_background` is done."""
    global _is_deferred
    _is_deferred = True


def load_in_background(then: Callable[[], None]) -> None:
    """Load the merge's kernels in a thread, which then calls `then`; later calls have no effect.

    The next `are_ready` raises what fails here.
    """

    def load() -> None:
        importlib.import_module(_MERGE_KERNELS)
        then()

    _start_once(_MERGE_KERNELS, load, "loops")


def are_ready() -> bool:
    """Whether the merge's kernels can be used now. Loads them first, unless that is deferred.

    Raises TransientError if they could not be loaded.
    """
    if not _is_deferred:
        try:
            importlib.import_module(_MERGE_KERNELS)
        except Exception as failure:
            raise _loading_error(failure) from failure
        return True
    loading = _loading.get(_MERGE_KERNELS)
    if loading is None or not loading.done():
        return False
    if (error := loading.exception()) is not None:
        raise _loading_error(error) from error
    return True


def codec_kernels_for(elements: int) -> ModuleType | None:
    """`rotated_kernels` if it is loaded. Otherwise None, and enough work starts the loading."""
    if _codec_kernels is not None:
        return _codec_kernels
    is_wanted = elements >= LARGE_ELEMENTS_MIN or next(_codings) == SMALL_CODINGS_MAX
    if is_wanted and (thread := _start_once(_CODEC_KERNELS, _load_codecs_or_warn, "codec loops")):
        atexit.register(thread.join)  # an exit in the middle of LLVM's work can crash
    return _codec_kernels


def load_codecs() -> ModuleType:
    """Loads the codecs' kernels in this thread; every later encoding uses them."""
    global _codec_kernels
    _codec_kernels = importlib.import_module(_CODEC_KERNELS)
    return _codec_kernels


def _load_codecs_or_warn() -> None:
    try:
        load_codecs()
    except Exception as error:
        get_logger("codecs").warning(
            f"cannot load the compiled codecs, so compression is slower; {_ADVICE}",
            error=f"{type(error).__name__}: {error}",
        )


def _loading_error(error: BaseException) -> TransientError:
    cause = f"{type(error).__name__}: {error}"
    return TransientError(f"cannot load the compiled merge kernels: {cause}; {_ADVICE}")


def _start_once(module: str, load: Callable[[], None], name: str) -> threading.Thread | None:
    """The new thread that loads the module, or None if it has had one."""
    with _lock:
        if module in _loading:
            return None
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
    return thread
