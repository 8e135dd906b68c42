"""A `RunView` as bytes, for the status snapshot and the dashboard's index. No stored format."""

from __future__ import annotations

import zlib
from collections import deque
from types import GenericAlias
from typing import Any, get_args, get_origin, get_type_hints

import msgspec
from pydantic import BaseModel

from decodiloco.monitor.status.run_view import RunView
from decodiloco.protocol.snapshot import SNAPSHOT_BYTES_MAX
from decodiloco.protocol.state import PendingDelta, PendingDeltas, RunState
from decodiloco.store.run.opening import Opening
from streams.errors import Unreadable


def encode_view(view: RunView) -> bytes:
    """All of the view except the opening."""
    parts = [
        {name: getattr(value, name) for name in kind.__struct_fields__}
        for value, kind in ((view.state, _STATE), (view, _VIEW))
    ]
    return zlib.compress(msgspec.msgpack.encode(parts, enc_hook=_to_plain), 1)


def decode_view(opening: Opening, payload: bytes) -> RunView:
    """Raises Unreadable."""
    try:
        parts = _DECODER.decode(zlib.decompressobj().decompress(payload, SNAPSHOT_BYTES_MAX))
    except (zlib.error, msgspec.DecodeError, ValueError, RecursionError) as error:
        raise Unreadable(f"a saved view cannot be read ({type(error).__name__})") from None
    state, rest = map(msgspec.structs.asdict, parts)
    view = RunView(RunState(opening, **state), **rest)
    view.activity.compact(view.state.offers)  # restores the bounds of its queues
    return view


def _to_plain(value: Any) -> Any:
    if isinstance(value, BaseModel):
        return value.__dict__
    return dict(value) if isinstance(value, PendingDeltas) else list(value)


def _from_plain(kind: Any, value: Any) -> Any:
    if kind is PendingDeltas:
        return PendingDeltas(msgspec.convert(value, dict[int, PendingDelta], dec_hook=_from_plain))
    if get_origin(kind) is deque:
        return deque(msgspec.convert(value, list.__class_getitem__(get_args(kind))))
    return kind.model_validate(value, strict=False)


def _struct_without(kind: type, omitted: str) -> Any:
    fields = [item for item in get_type_hints(kind).items() if item[0] != omitted]
    return msgspec.defstruct(kind.__name__, fields)


_STATE, _VIEW = _struct_without(RunState, "opening"), _struct_without(RunView, "state")
_DECODER = msgspec.msgpack.Decoder(GenericAlias(tuple, (_STATE, _VIEW)), dec_hook=_from_plain)
