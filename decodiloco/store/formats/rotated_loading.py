"""Loads the compiled loops of q4 and q2 in a background thread, once a large tensor is coded.

Until then the numpy definition gives the same bits. So nobody waits for the compiler, and a process
with only small tensors never imports numba.
"""

from __future__ import annotations

import atexit
import importlib
import threading
from types import ModuleType

from decodiloco.process.logs import get_logger

LARGE_ELEMENTS_MIN = 1 << 16

_lock = threading.Lock()
_has_started = False
_kernels: ModuleType | None = None


def kernels_for(elements: int) -> ModuleType | None:
    """`rotated_kernels` if it is loaded. Otherwise None, and a large tensor starts the loading."""
    global _has_started
    if _kernels is None and elements >= LARGE_ELEMENTS_MIN:
        with _lock:
            if not _has_started:
                _has_started = True
                thread = threading.Thread(target=_load_or_warn, name="codec loops", daemon=True)
                thread.start()
                atexit.register(thread.join)  # an exit in the middle of LLVM's work can crash
    return _kernels


def load() -> ModuleType:
    """Loads the kernels in this thread; every later coding uses them."""
    global _kernels
    _kernels = importlib.import_module("decodiloco.store.formats.rotated_kernels")
    return _kernels


def _load_or_warn() -> None:
    try:
        load()
    except Exception as error:
        get_logger("codecs").warning(
            "cannot load the compiled codecs, so coding is slower; set NUMBA_CACHE_DIR to a "
            "writable folder with free space, or reinstall numba",
            error=f"{type(error).__name__}: {error}",
        )
