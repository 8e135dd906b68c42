"""A minimal reference decoder: unpack, validate with the models, pack again and compare.

It uses the event models and the record layout, but nothing of the production codec.
"""

from __future__ import annotations

import math
from typing import Any

import msgpack
from pydantic import BaseModel

from streams.envelope import POSITION_MAX, Envelope, Source
from streams.events import EVENT_BY_KIND

RECORD_BYTES_MAX = 17 * 1024


def reference_decode(payload: bytes) -> Envelope | None:
    """Returns the record, or None unless the payload is the canonical encoding of one."""
    if len(payload) > RECORD_BYTES_MAX:
        return None
    try:
        value = msgpack.unpackb(payload, use_list=False)
        schema, position, previous, fence, writer, source, seconds, kind, fields = value
        assert type(value) is tuple and type(schema) is int and schema == 1
        assert is_count(position) and position >= 1 and is_count(fence)
        assert type(previous) is bytes and len(previous) == 32
        assert is_short_text(writer) and type(seconds) is float and math.isfinite(seconds)
        if source is not None:
            assert type(source) is tuple
            inbox, inbox_id, sequence = source
            assert is_short_text(inbox) and is_short_text(inbox_id) and is_count(sequence)
        assert type(fields) is dict
        event: Any = EVENT_BY_KIND[kind].model_validate(fields)
    except AssertionError, KeyError, TypeError, ValueError, RecursionError:
        return None
    except msgpack.exceptions.UnpackException:
        return None
    canonical = [schema, position, previous, fence, writer, source, seconds, kind, to_plain(event)]
    if msgpack.packb(canonical) != payload:
        return None
    origin = None if source is None else Source(*source)
    return Envelope(position, previous, fence, writer, origin, seconds, event)


def to_plain(value: Any) -> Any:
    """Converts models to maps sorted by key, omitting fields that have their default."""
    if isinstance(value, tuple):
        return [to_plain(item) for item in value]
    if not isinstance(value, BaseModel):
        return value
    fields = type(value).model_fields
    values = {name: getattr(value, name) for name in sorted(fields)}
    return {
        name: to_plain(item)
        for name, item in values.items()
        if fields[name].is_required() or item != fields[name].default
    }


def is_count(value: object) -> bool:
    return type(value) is int and 0 <= value <= POSITION_MAX


def is_short_text(value: object) -> bool:
    return type(value) is str and len(value) <= 64
