"""Compressed copies of a run's view at regular positions, from which any other is folded.

The syncer's snapshots do not serve: they lack times, lie far apart, and retention deletes them.
Their canonical encoding is also several times slower than msgspec's.
"""

from __future__ import annotations

import zlib
from bisect import bisect_right
from collections import deque
from dataclasses import dataclass, field
from operator import itemgetter
from types import GenericAlias
from typing import Any, get_args, get_origin, get_type_hints

import msgspec
from pydantic import BaseModel

from decodiloco.monitor.status.run_view import RunView, empty_view
from decodiloco.protocol.pending_offers import PendingOffer, PendingOffers
from decodiloco.protocol.snapshot import SNAPSHOT_BYTES_MAX
from decodiloco.protocol.state import RunState
from decodiloco.store.run.opening import Opening
from streams.errors import Unreadable

SPACING_EVENTS = 200
KEYFRAMES_BYTES_MAX = 256 * 1024 * 1024


@dataclass(slots=True)
class Keyframes:
    """`frames` are positions with encoded views. Above the size limit, every other is dropped."""

    frames: list[tuple[int, bytes]] = field(default_factory=list)
    due_position: int = SPACING_EVENTS
    size_bytes: int = 0
    thinned: int = 0

    def add(self, view: RunView) -> None:
        state, payload = view.state, encode_view(view)
        self.frames.append((state.position, payload))
        self.size_bytes += len(payload)
        if self.size_bytes > KEYFRAMES_BYTES_MAX:
            self.frames, self.thinned = self.frames[1::2], self.thinned + 1
            self.size_bytes = sum(len(each) for _, each in self.frames)
        # A larger state is copied less often, so that the cost per event stays the same.
        spacing = max(SPACING_EVENTS, len(state.learners) * len(state.fragments) // 2)
        self.due_position = state.position + (spacing << self.thinned)

    def nearest(self, opening: Opening, position: int) -> RunView:
        """A new copy of the last view at or before a position."""
        count = bisect_right(self.frames, position, key=itemgetter(0))
        return decode_view(opening, self.frames[count - 1][1]) if count else empty_view(opening)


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
        raise Unreadable(f"a keyframe cannot be read ({type(error).__name__})") from None
    state, rest = map(msgspec.structs.asdict, parts)
    view = RunView(RunState(opening, **state), **rest)
    view.compact()  # restores the bounds of its queues
    return view


def _to_plain(value: Any) -> Any:
    if isinstance(value, BaseModel):
        return value.__dict__
    return dict(value) if isinstance(value, PendingOffers) else list(value)


def _from_plain(kind: Any, value: Any) -> Any:
    if kind is PendingOffers:
        return PendingOffers(msgspec.convert(value, dict[int, PendingOffer], dec_hook=_from_plain))
    if get_origin(kind) is deque:
        return deque(msgspec.convert(value, list.__class_getitem__(get_args(kind))))
    return kind.model_validate(value, strict=False)


def _struct_without(kind: type, omitted: str) -> Any:
    fields = [item for item in get_type_hints(kind).items() if item[0] != omitted]
    return msgspec.defstruct(kind.__name__, fields)


_STATE, _VIEW = _struct_without(RunState, "opening"), _struct_without(RunView, "state")
_DECODER = msgspec.msgpack.Decoder(GenericAlias(tuple, (_STATE, _VIEW)), dec_hook=_from_plain)
