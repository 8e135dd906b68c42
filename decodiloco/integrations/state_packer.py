"""Packs the small states of schedulers and callbacks for a cursor, and unpacks them."""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from typing import Any, NamedTuple

import msgpack
import numpy as np
import torch

TENSOR_ELEMENTS_MAX = 128


class _Extension(NamedTuple):
    """A type that msgpack lacks, with the functions to its plain form and back."""

    kind: type
    to_plain: Callable[[Any], Any]
    from_plain: Callable[[Any], Any]


class _DeviceTensor(NamedTuple):
    """A tensor that was read from its device, and its packed form."""

    tensor: torch.Tensor  # the reference keeps its id from being used again
    packed: Any


def _tensor_to_plain(tensor: torch.Tensor) -> list[Any]:
    return [tensor.tolist(), str(tensor.dtype).removeprefix("torch.")]


def _tensor_from_plain(plain: list[Any]) -> torch.Tensor:
    values, dtype = plain
    return torch.tensor(values, dtype=getattr(torch, dtype))


# By msgpack extension code. Only append to it.
_EXTENSIONS = (
    _Extension(torch.Tensor, _tensor_to_plain, _tensor_from_plain),
    _Extension(tuple, list, tuple),
    _Extension(set, sorted, set),
    _Extension(Counter, dict, Counter),
    _Extension(OrderedDict, dict, OrderedDict),
    _Extension(deque, lambda queue: [list(queue), queue.maxlen], lambda plain: deque(*plain)),
)
_CODES = {extension.kind: code for code, extension in enumerate(_EXTENSIONS)}


class StatePacker:
    """Packs the small `state_dict` of a scheduler or a callback, so that its types come back.

    It reads a device tensor only when it is new or has changed, because that waits for it.
    """

    def __init__(self, reads_device: bool) -> None:
        self._reads_device = reads_device
        # By owner, and then by each tensor's id and version, those of the owner's last `pack`.
        self._known: dict[str, dict[tuple[int, int], _DeviceTensor]] = {}

    def pack(self, state: Any, owner: str = "") -> bytes:
        """Packs a state with msgpack. Raises ValueError, which says what cannot be packed.

        Reading a tensor from a GPU waits for the device. So the packed form of each is kept until
        the next call for the same `owner`, and used again if the tensor has not changed.
        """
        before = self._known.get(owner, {})
        known: dict[tuple[int, int], _DeviceTensor] = {}
        self._known[owner] = known

        def packed(value: Any) -> bytes:
            return bytes(msgpack.packb(value, default=extend, strict_types=True, buf_size=1024))

        def extend(value: Any) -> Any:
            """Turns a value that msgpack does not know into one that it does."""
            if isinstance(value, np.generic):
                return value.item()
            kind = torch.Tensor if isinstance(value, torch.Tensor) else type(value)
            if kind not in _CODES:
                raise ValueError(f"it holds a {kind.__name__}, which is not a plain value")
            if kind is torch.Tensor and value.numel() > TENSOR_ELEMENTS_MAX:
                raise ValueError(f"it holds a tensor of {value.numel():,} elements")
            if kind is not torch.Tensor or value.device.type == "cpu":
                code = _CODES[kind]
                return msgpack.ExtType(code, packed(_EXTENSIONS[code].to_plain(value)))
            if not self._reads_device:
                raise ValueError(f"it holds a tensor on {value.device}")
            # torch raises `_version` with each change in place; inference tensors have none.
            stamp = id(value), 0 if value.is_inference() else value._version
            known[stamp] = before.get(stamp) or _DeviceTensor(value, extend(value.detach().cpu()))
            return known[stamp].packed

        try:
            return packed(state)
        except (TypeError, RuntimeError) as error:  # a DTensor, or a set that has no order
            raise ValueError(str(error)) from None


def unpack_state(packed: bytes) -> Any:
    """Reads what a `StatePacker` has packed. Tensors come back on the CPU, as from a checkpoint."""

    def restore(code: int, plain: bytes) -> Any:
        return _EXTENSIONS[code].from_plain(unpack_state(plain))

    return msgpack.unpackb(packed, ext_hook=restore, strict_map_key=False)
