"""Merges deltas into the next version of a fragment, with the same bits on any machine.

These functions take numpy arrays; `decodiloco.merge.fragment` merges stored deltas.

Tensors are processed in *tiles* that fit the CPU's cache. A tile consists of *blocks*, whose sums
have a fixed order. "Merge v1" is the name of this arithmetic, which `tensor_numpy` defines.
"""

from decodiloco.merge.outer import outer_step
from decodiloco.merge.rules import merge_tensor, token_weight

__all__ = ["merge_tensor", "outer_step", "token_weight"]
