"""Merges deltas into the next version of a fragment, with the same bits on any machine.

The exported functions take numpy arrays. A run merges stored deltas, through these files:

1. `order` holds the input, and `fragment` opens the deltas and leaves out those that fail `gates`.
2. `merge_pass` goes through the tensors. `limits` and `plan` weigh and clip each one's deltas, by
   default for radial-directional averaging (`radial_directional`), and `tensor_numpy` or
   `tensor_compiled` sums them into the outer gradient.
3. One of the `outer_steps` applies it, `patch` compresses the change, and `storing` stores it.

`decodiloco.exact` fixes the order of all sums. "Merge v1" is the name of this arithmetic, which
`tensor_numpy` defines.
"""

from decodiloco.merge.outer import outer_step
from decodiloco.merge.rules import merge_tensor, token_weight

__all__ = ["merge_tensor", "outer_step", "token_weight"]
