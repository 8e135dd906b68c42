"""How loops are compiled and cached. Importing this module loads numba.

No option may change a bit: no fast-math, and no reductions in an order of the compiler's choice.
numba renews a cached kernel only when its own source file changes, so everything that a kernel
calls must be in the same file.
"""

from __future__ import annotations

from numba import config, njit
from numba.core.codegen import get_host_cpu_features

JIT_OPTIONS = {"nogil": True, "error_model": "numpy", "fastmath": False}


def compiles_for(feature: str) -> bool:
    """Whether loops may use this feature of the CPU, by its name in LLVM.

    numba keeps a cache for each set of features, so a kernel may depend on the answer.
    """
    features = get_host_cpu_features() if config.CPU_FEATURES is None else config.CPU_FEATURES
    return f"+{feature}" in features.split(",")


def compile_cached(signatures):
    """Compile for these signatures at import and cache the result.

    The cache is beside the module or in the user's cache folder; NUMBA_CACHE_DIR names another
    one. If neither can be written to, each start compiles again, which takes seconds.
    """

    def compile_now(function):
        try:
            return njit(signatures, cache=True, **JIT_OPTIONS)(function)
        except RuntimeError as error:
            if "no locator available" not in str(error):
                raise
            return njit(signatures, **JIT_OPTIONS)(function)

    return compile_now
