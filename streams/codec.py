"""Encodes events and envelopes as canonical msgpack bytes, and decodes them within hard limits.

Canonical form: an array of fixed order, the event's fields as a map sorted by key, the shortest
form of each integer, float64 for every float. A field with a default is omitted when it has that
value. So an event has the same bytes on any machine, and an envelope in any other form is refused.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, cast

import msgpack
import msgspec
from blake3 import blake3
from pydantic import BaseModel, ValidationError

from streams import fast_decoder
from streams.envelope import POSITION_MAX, Envelope, Source
from streams.errors import Unreadable
from streams.events import EVENT_BY_KIND, LEARNER_MESSAGES, Event, LearnerMessage
from streams.sanitize import describe_first_error, quote_short, sanitize

SCHEMA = 1
EVENT_BYTES_MAX = 16 * 1024
ENVELOPE_BYTES_MAX = EVENT_BYTES_MAX + 1024
DEPTH_MAX = 6

_SCALARS = frozenset((bool, int, float, str, bytes, type(None)))
_MESSAGE_KINDS = frozenset(message.kind for message in LEARNER_MESSAGES)


def pack(value: Any) -> bytes:
    """Canonical msgpack of plain values and models: maps are sorted by key at every depth."""
    return cast(bytes, msgpack.packb(_canonical(value), use_bin_type=True))


def pack_plain(value: Any) -> bytes:
    """Like `pack`, but many times faster.

    It is only for our own values, whose keys are all text: it does not refuse what would decode as
    something else, such as a set.
    """
    return _encode_sorted(value)


def unpack(payload: bytes, bytes_max: int, depth_max: int = DEPTH_MAX) -> Any:
    """Decodes msgpack into plain values; arrays become tuples. Raises Unreadable."""
    if len(payload) > bytes_max:
        raise Unreadable(f"{len(payload)} bytes, of {bytes_max} allowed")
    try:
        value = msgpack.unpackb(
            payload,
            use_list=False,
            raw=False,
            strict_map_key=True,
            max_str_len=bytes_max,
            max_bin_len=bytes_max,
            max_array_len=bytes_max,
            max_map_len=bytes_max,
            max_ext_len=0,
        )
    except (ValueError, msgpack.exceptions.UnpackException, RecursionError) as error:
        reason = sanitize(f"not msgpack: {type(error).__name__}: {error}")
        raise Unreadable(reason[:180]) from None
    _check_depth(value, depth_max)
    return value


def encode_event(event: Event) -> bytes:
    """Encodes an event for an inbox: schema, kind, fields."""
    payload = pack_plain([SCHEMA, event.kind, event])
    assert len(payload) <= EVENT_BYTES_MAX, f"{event.kind} of {len(payload)} bytes"
    return payload


def decode_message(payload: bytes) -> LearnerMessage:
    """Decodes an inbox message. Raises Unreadable, whatever the bytes are.

    The error's text is recorded as the `reason` of MessageRefused, so keep the texts below and in
    `unpack` as they are.
    """
    # The fast decoder takes only valid messages. The code after it says what is wrong with others.
    if len(payload) <= EVENT_BYTES_MAX:
        event = fast_decoder.try_decode_event(payload, SCHEMA)
        if event is not None and event.kind in _MESSAGE_KINDS:
            return cast(LearnerMessage, event)
    value = unpack(payload, EVENT_BYTES_MAX)
    if not isinstance(value, tuple) or len(value) != 3:
        raise Unreadable("a word is an array of schema, kind and fields")
    schema, kind, fields = value
    if not isinstance(kind, str) or kind not in _MESSAGE_KINDS:
        raise Unreadable(f"{quote_short(kind)} is nothing that can be said to an inbox")
    return cast(LearnerMessage, _decode_event(schema, kind, fields))


def make_envelope(
    position: int,
    previous: bytes,
    fence: int,
    writer: str,
    source: Source | None,
    time_seconds: float,
    event: Event,
) -> Envelope:
    """Wraps an event as a record of the tape, and computes the record's digest.

    `previous` is the digest of the record before, `fence` the writer's fencing number, and `source`
    the inbox message that the event came from, if any.
    """
    assert 1 <= position <= POSITION_MAX and len(previous) == 32
    unsigned = Envelope(position, previous, fence, writer, source, time_seconds, event)
    digest = digest_of(encode_envelope(unsigned))
    return Envelope(position, previous, fence, writer, source, time_seconds, event, digest)


def digest_of(payload: bytes) -> bytes:
    """Digest of a record's bytes, which the next record carries as `previous`."""
    return blake3(payload).digest()


def encode_envelope(envelope: Envelope) -> bytes:
    """The canonical bytes of a tape record."""
    payload = _pack_envelope(envelope)
    assert len(payload) <= ENVELOPE_BYTES_MAX, f"{envelope.event.kind} of {len(payload)} bytes"
    return payload


def _pack_envelope(envelope: Envelope) -> bytes:
    """Packs a record's fields in their fixed order, without checking the size."""
    source = envelope.source
    event = envelope.event
    return pack_plain(
        [
            SCHEMA,
            envelope.position,
            envelope.previous,
            envelope.fence,
            envelope.writer,
            None if source is None else [source.inbox, source.life, source.sequence],
            envelope.time_seconds,
            event.kind,
            event,
        ]
    )


def decode_envelope(payload: bytes) -> Envelope:
    """Decodes a record. Raises Unreadable, also for bytes that are not in canonical form."""
    if len(payload) <= ENVELOPE_BYTES_MAX:
        envelope = fast_decoder.try_decode(payload, SCHEMA)
        if envelope is not None:
            return envelope
    return _decode_reference(payload)


def _decode_reference(payload: bytes) -> Envelope:
    """The reference decoder: defines which bytes are a record, and says why others are not."""
    value = unpack(payload, ENVELOPE_BYTES_MAX)
    if not isinstance(value, tuple) or len(value) != 9:
        raise Unreadable("a record is an array of 9 fields")
    schema, position, previous, fence, writer, source, time_seconds, kind, fields = value
    _check_field(_is_count(position) and position >= 1, "position")
    _check_field(isinstance(previous, bytes) and len(previous) == 32, "previous")
    _check_field(_is_count(fence), "fence")
    _check_field(isinstance(writer, str) and len(writer) <= 64, "writer")
    _check_field(isinstance(time_seconds, float) and math.isfinite(time_seconds), "time")
    if not isinstance(kind, str) or kind not in EVENT_BY_KIND:
        raise Unreadable(f"{quote_short(kind)} is no kind of event")
    envelope = Envelope(
        position,
        previous,
        fence,
        writer,
        None if source is None else _decode_source(source),
        time_seconds,
        _decode_event(schema, kind, fields),
        digest_of(payload),
    )
    if _pack_envelope(envelope) != payload:
        raise Unreadable(f"the bytes of record {position} are not in canonical form")
    return envelope


def _decode_event(schema: Any, kind: str, fields: Any) -> Event:
    """Validates the fields of an event of a known kind. Raises Unreadable."""
    if schema != SCHEMA or isinstance(schema, bool):
        raise Unreadable(f"schema {sanitize(str(schema)[:20])}; this build reads schema {SCHEMA}")
    if not isinstance(fields, dict):
        raise Unreadable("the fields of an event are a map")
    try:
        return cast(Event, EVENT_BY_KIND[kind].model_validate(fields))
    except ValidationError as error:
        raise Unreadable(f"{kind}: {describe_first_error(error)}"[:180]) from None


def _decode_source(value: Any) -> Source:
    _check_field(isinstance(value, tuple) and len(value) == 3, "source")
    inbox, inbox_id, sequence = value
    _check_field(isinstance(inbox, str) and len(inbox) <= 64, "source inbox")
    _check_field(isinstance(inbox_id, str) and len(inbox_id) <= 64, "source life")
    _check_field(_is_count(sequence), "source sequence")
    return Source(inbox, inbox_id, sequence)


def _is_count(value: Any) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and 0 <= value <= POSITION_MAX


def _check_field(is_valid: bool, field: str) -> None:
    if not is_valid:
        raise Unreadable(f"invalid {field} of a record")


def _canonical(value: Any) -> Any:
    """Sorts maps by key at every depth. Scalars are copied without a recursive call."""
    if isinstance(value, dict):
        return {
            key: item if type(item := value[key]) in _SCALARS else _canonical(item)
            for key in sorted(value)
        }
    if isinstance(value, (list, tuple)):
        return [item if type(item) in _SCALARS else _canonical(item) for item in value]
    return _canonical(_stored_form(value)) if isinstance(value, BaseModel) else value


def _stored_form(value: BaseModel | float) -> dict[str, Any] | float:
    """What msgpack stores for a value that it does not know.

    A numpy float becomes a plain one. A model becomes its fields, without those that have their
    default value, so that records from before a field existed keep their bytes.
    """
    if isinstance(value, float):
        return float(value)
    fields = value.__dict__.copy()  # frozen, so __dict__ holds exactly its fields
    for name, default in _optional_fields(type(value)).items():
        if fields[name] is default or (default is not None and fields[name] == default):
            del fields[name]
    return fields


_encode_sorted = msgspec.msgpack.Encoder(enc_hook=_stored_form, order="deterministic").encode


@lru_cache(256)
def _optional_fields(kind: type[BaseModel]) -> Mapping[str, Any]:
    """The default of each field that has one, by name.

    Encoding omits a default value, so records that were written before a field existed keep their
    bytes and digests.
    """
    return {
        name: field.default for name, field in kind.model_fields.items() if not field.is_required()
    }


def _check_depth(value: Any, left: int) -> None:
    """Raises Unreadable if arrays and maps are nested more than `left` deep."""
    if not isinstance(value, (tuple, dict)):
        return
    if left == 0:
        raise Unreadable("nested too deep")
    items: Iterable[Any] = value.values() if isinstance(value, dict) else value
    if left > 1:
        # Skip empty items for speed: they cannot be too deep, and a message can hold 16,000.
        items = filter(None, items)
    for item in items:
        if type(item) not in _SCALARS:
            _check_depth(item, left - 1)
