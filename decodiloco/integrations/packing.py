"""Packs the small `state_dict` of a scheduler or a callback, so that its types come back."""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from typing import Any

import msgpack
import numpy as np
import torch

TENSOR_ELEMENTS_MAX = 128

# By msgpack extension code: a type, its plain form, and the way back. Only append to it.
_KINDS: tuple[tuple[type, Any, Any], ...] = (
    (
        torch.Tensor,
        lambda tensor: [tensor.tolist(), str(tensor.dtype).removeprefix("torch.")],
        lambda plain: torch.tensor(plain[0], dtype=getattr(torch, plain[1])),
    ),
    (tuple, list, tuple),
    (set, sorted, set),
    (Counter, dict, Counter),
    (OrderedDict, dict, OrderedDict),
    (deque, lambda queue: [list(queue), queue.maxlen], lambda plain: deque(*plain)),
)
_CODES = {kind: code for code, (kind, _, _) in enumerate(_KINDS)}


class StatePacker:
    """Reads a device tensor only when it is new or has changed, because that waits for it."""

    def __init__(self, reads_device: bool) -> None:
        self._reads_device = reads_device
        self._known: dict[str, dict[tuple[int, int], Any]] = {}

    def pack(self, state: Any, owner: str = "") -> bytes:
        """Raises ValueError, which says what cannot be packed."""
        before = self._known.get(owner, {})
        known = self._known[owner] = {}

        def packed(value: Any) -> bytes:
            return bytes(msgpack.packb(value, default=extend, strict_types=True, buf_size=1024))

        def extend(value: Any) -> Any:
            if isinstance(value, np.generic):
                return value.item()
            kind = torch.Tensor if isinstance(value, torch.Tensor) else type(value)
            if kind not in _CODES:
                raise ValueError(f"it holds a {kind.__name__}, which is no plain value")
            if kind is torch.Tensor and value.numel() > TENSOR_ELEMENTS_MAX:
                raise ValueError(f"it holds a tensor of {value.numel():,} elements")
            if kind is not torch.Tensor or value.device.type == "cpu":
                return msgpack.ExtType(_CODES[kind], packed(_KINDS[_CODES[kind]][1](value)))
            if not self._reads_device:
                raise ValueError(f"it holds a tensor on {value.device}")
            stamp = id(value), 0 if value.is_inference() else value._version
            # The reference to the tensor keeps its id from being used again.
            known[stamp] = before.get(stamp) or (value, extend(value.detach().cpu()))
            return known[stamp][1]

        try:
            return packed(state)
        except (TypeError, RuntimeError) as error:  # a DTensor, or a set that has no order
            raise ValueError(str(error)) from None


def unpack_state(packed: bytes) -> Any:
    """Tensors come back on the CPU, as from a trainer's own checkpoint."""

    def restore(code: int, plain: bytes) -> Any:
        return _KINDS[code][2](unpack_state(plain))

    return msgpack.unpackb(packed, ext_hook=restore, strict_map_key=False)
