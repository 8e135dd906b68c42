"""Loads the compiled loops of q4 and q2 in the background, once they are worth it.

That is when a large tensor is encoded, or many small ones; until then numpy gives the same bits. So
nobody waits for the compiler, and a process that compresses little never imports numba.
"""

from __future__ import annotations

import importlib
import itertools
from types import ModuleType

from decodiloco.process.loading_threads import NUMBA_ADVICE, start_once
from decodiloco.process.logs import get_logger

LARGE_ELEMENTS_MIN = 1 << 16
SMALL_CODINGS_MAX = 2000  # by then numpy has taken about as long as loading does
_CODEC_KERNELS = "decodiloco.store.formats.rotated_kernels"
_codings = itertools.count()
_codec_kernels: ModuleType | None = None


def codec_kernels_for(elements: int) -> ModuleType | None:
    """`rotated_kernels` if it is loaded. Otherwise None, and enough work starts the loading."""
    if _codec_kernels is not None:
        return _codec_kernels
    is_wanted = elements >= LARGE_ELEMENTS_MIN or next(_codings) == SMALL_CODINGS_MAX
    if is_wanted:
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
