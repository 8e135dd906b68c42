"""Loads the compiled loops of q4 and q2 in the background, once they are worth it.

That is when numpy, which gives the same bits, has taken about as long as loading them does. So
nobody waits for the compiler, and a process that compresses little never imports numba.
"""

from __future__ import annotations

import importlib
import sys
from types import ModuleType

from decodiloco.process.loading_threads import NUMBA_ADVICE, start_once
from decodiloco.process.logs import get_logger

LARGE_ELEMENTS_MIN = 1 << 16  # a tensor whose time is in its elements, and not in the calls
NUMPY_ELEMENTS_MAX = 1 << 27  # numpy takes as long for so many as numba takes to load
WITH_NUMBA_ELEMENTS_MAX = 1 << 23  # the same once the merge has imported numba
CALL_ELEMENTS = 1 << 13  # and about as long for so many as for the calls of one coding
_CODEC_KERNELS = "decodiloco.store.formats.rotated_kernels"
_numpy_elements = 0  # coded so far; threads may lose a count, which only delays the loading
_codec_kernels: ModuleType | None = None


def codec_kernels_for(elements: int) -> ModuleType | None:
    """The module of compiled codec loops, or None if the caller must use numpy for now.

    Loading them is slow. So this counts the elements that numpy has handled, and starts the loading
    in the background once they have cost about as much time.
    """
    global _numpy_elements
    if _codec_kernels is not None:
        return _codec_kernels
    _numpy_elements += max(elements, CALL_ELEMENTS)  # a small call costs as much as these
    is_worth_loading = _numpy_elements >= NUMPY_ELEMENTS_MAX
    if "decodiloco.merge.compiled" in sys.modules:  # numba is imported, so loading is cheap
        is_large = elements >= LARGE_ELEMENTS_MIN
        is_worth_loading = is_large or _numpy_elements >= WITH_NUMBA_ELEMENTS_MAX
    if is_worth_loading:
        start_once(_CODEC_KERNELS, _load_codecs_or_warn, "codec loops")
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
            f"cannot load the compiled codecs, so compression is slower; {NUMBA_ADVICE}",
            error=f"{type(error).__name__}: {error}",
        )
