"""The fast decoder accepts the same records as the reference decoders, with the same results."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import Any

import msgpack
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from streams import codec, fast_decoder
from streams.codec import SCHEMA, decode_envelope, encode_envelope, pack, pack_plain
from streams.envelope import Envelope, Source
from streams.errors import Unreadable
from streams.events import EVENTS
from tests.support import strategies
from tests.support.builders import lost, offered, one_of_each, sealed
from tests.support.reference_codec import reference_decode

ODD = (
    True, False, None, 0, -1, 1, 2**53, 2**53 + 1, 2**63 - 1, 2**63, -(2**63), 1.0, 0.0, -0.0, 1.5,
    math.inf, -math.inf, math.nan, "", "a", "a\n", "A", "é", "a" * 49, "a" * 201, b"", b"a",
    b"x" * 32, b"x" * 33, b"x" * 1025, (), (1,), (1, "a"), {}, {"a": 1}, ((((1,),),),),
)  # fmt: skip
no_deadline = settings(  # structs are built on first use
    deadline=None, max_examples=40, suppress_health_check=[HealthCheck.too_slow]
)


def outcome(payload: bytes, decode=decode_envelope) -> str:
    """Describes the decoded record, or the error."""
    try:
        return describe(decode(payload))
    except Unreadable as error:
        return f"unreadable: {error}"


def describe(envelope: Envelope) -> str:
    event = envelope.event
    return repr((envelope, envelope.digest, sorted(event.model_fields_set), event.model_dump()))


def assert_decoders_agree(payload: bytes) -> None:
    """All three decoders return the same record or fail; the production ones with the same text."""
    actual, reference = outcome(payload), reference_decode(payload)
    assert actual == outcome(payload, codec._decode_reference)
    assert actual.startswith("unreadable") == (reference is None)
    if reference is not None:
        assert repr(decode_envelope(payload)) == repr(reference)


@no_deadline
@given(strategies.envelopes)
def test_the_fast_decoder_reads_every_valid_record(envelope):
    payload = encode_envelope(envelope)
    found = fast_decoder.try_decode(payload, SCHEMA)
    assert found is not None and describe(found) == describe(codec._decode_reference(payload))
    assert_decoders_agree(payload)


@pytest.mark.parametrize("event", one_of_each(), ids=lambda event: event.kind)
def test_the_fast_decoder_reads_each_kind_of_event(event):
    found = fast_decoder.try_decode(
        encode_envelope(sealed(event, 9, Source("home", "id", 4))), SCHEMA
    )
    assert found is not None and found.event == event


@pytest.mark.parametrize("kind", ["", "snapshot", "Learner_lost", "learner_lost\n"])
def test_decoders_agree_on_an_unknown_kind(kind):
    value = msgpack.unpackb(encode_envelope(sealed(lost("a"))))
    value[7] = kind
    assert_decoders_agree(msgpack.packb(value))
    with pytest.raises(Unreadable, match="is no kind of event"):
        decode_envelope(msgpack.packb(value))


@pytest.mark.parametrize("kind", EVENTS, ids=lambda kind: kind.kind)
def test_each_struct_has_the_fields_of_its_model(kind):
    assert [*fast_decoder._struct_for(kind).__struct_fields__] == [*kind.model_fields]


def test_an_unsupported_schema_warns_and_falls_back(monkeypatch):
    payload = encode_envelope(sealed(offered(), 9, Source("home", "id", 4)))
    monkeypatch.setitem(fast_decoder._SUPPORTED_KEYS, "int", set())
    for cached in (
        fast_decoder._decoder_for,
        fast_decoder._struct_for,
        fast_decoder._converter_for,
    ):
        monkeypatch.setattr(fast_decoder, cached.__name__, cache(cached.__wrapped__))

    with pytest.warns(UserWarning, match=r"decoded slowly: .* \(UnsupportedSchema: int with"):
        assert fast_decoder.try_decode(payload, SCHEMA) is None
    assert decode_envelope(payload) == codec._decode_reference(payload)


@no_deadline
@given(strategies.envelopes, st.data())
def test_decoders_agree_on_a_changed_byte(envelope, data):
    payload = bytearray(encode_envelope(envelope))
    index = data.draw(st.integers(0, len(payload) - 1))
    payload[index] ^= data.draw(st.integers(1, 255))
    assert_decoders_agree(bytes(payload))


@no_deadline
@given(strategies.any_bytes)
def test_decoders_agree_on_any_bytes(payload):
    assert_decoders_agree(payload)


@no_deadline
@given(strategies.envelopes, st.data())
def test_decoders_agree_on_an_odd_value_anywhere(envelope, data):
    value = msgpack.unpackb(encode_envelope(envelope))
    container, key = data.draw(st.sampled_from([*slots(value)]))
    container[key] = data.draw(st.sampled_from(ODD))
    assert_decoders_agree(msgpack.packb(value))


def test_decoders_agree_on_every_odd_value_in_an_offer():
    event = offered(residuals=(3,), held=())
    for index in range(len([*slots(msgpack.unpackb(encode_envelope(sealed(event))))])):
        for odd in ODD:
            value = msgpack.unpackb(encode_envelope(sealed(event)))
            container, key = [*slots(value)][index]
            container[key] = odd
            assert_decoders_agree(msgpack.packb(value))


@no_deadline
@given(strategies.envelopes, st.data())
def test_decoders_agree_on_non_canonical_encodings(envelope, data):
    value = msgpack.unpackb(encode_envelope(envelope))
    fields = value[8]
    match data.draw(st.sampled_from(["order", "default", "more", "single", "old", "behind"])):
        case "order":
            value[8] = {key: fields[key] for key in data.draw(st.permutations([*fields]))}
        case "default":
            declared = type(envelope.event).model_fields
            absent = {key: declared[key].default for key in declared if key not in fields}
            value[8] = dict(sorted({**fields, **absent}.items()))
        case "more":
            fields[data.draw(st.text(max_size=3))] = 1
        case "single":
            with suppress(OverflowError):  # a number outside the float32 range
                assert_decoders_agree(msgpack.packb(value, use_single_float=True))
        case "old":
            assert_decoders_agree(msgpack.packb(value, use_bin_type=False))
        case "behind":
            assert_decoders_agree(msgpack.packb(value) + data.draw(st.binary(max_size=3)))
    assert_decoders_agree(msgpack.packb(value))


@pytest.mark.parametrize("event", [lost(why="x"), offered(residuals=(3,))], ids=("text", "tuple"))
def test_an_explicit_default_is_refused(event):
    value = msgpack.unpackb(encode_envelope(sealed(event)))
    value[8] |= {"why": ""} if "why" in value[8] else {"residuals": []}
    payload = msgpack.packb(value)
    assert fast_decoder.try_decode(payload, SCHEMA) is None
    assert_decoders_agree(payload)


def test_a_duplicate_key_is_refused():
    payload = encode_envelope(sealed(lost("a")))
    twice = payload.replace(b"\x84\xabincarnation\x03", b"\x85\xabincarnation\x03" * 2, 1)
    assert twice != payload
    assert_decoders_agree(
        twice.replace(b"\x85\xabincarnation\x03\x85", b"\x85\xabincarnation\x03", 1)
    )


@no_deadline
@given(strategies.plain_values.filter(lambda value: not isinstance(value, dict)))
@example([-1, -32, -33, -129, -32769, -(2**31) - 1, 127, 128, 255, 256, 65535, 65536, 2**32])
@example(["x" * 31, "x" * 32, "x" * 255, "x" * 256, b"x" * 255, b"x" * 256, [0] * 15, [0] * 16])
def test_plain_values_have_the_same_bytes_from_either_packer(value):
    if not contains_a_map(value):
        assert pack_plain(value) == pack(value)


def contains_a_map(value: object) -> bool:
    if isinstance(value, (list, tuple)):
        return any(contains_a_map(item) for item in value)
    return isinstance(value, dict)


def slots(value: Any) -> Iterator[tuple[Any, Any]]:
    """Yields (container, key) for each value in nested arrays and maps."""
    for key in range(len(value)) if isinstance(value, list) else [*value]:
        yield value, key
        if isinstance(value[key], (list, dict)):
            yield from slots(value[key])


@pytest.mark.parametrize("name", type(offered()).model_fields)
def test_messages_and_stated_defaults_decode_as_without_the_fast_decoder(name, monkeypatch):
    def outcomes():
        for each in ODD:
            *head, fields = msgpack.unpackb(encode_envelope(sealed(offered())))
            assert_decoders_agree(codec.pack([*head, fields | {name: each}]))
            try:
                yield repr(codec.decode_message(codec.pack([1, head[-1], fields | {name: each}])))
            except Unreadable as error:
                yield str(error)

    fast = list(outcomes())
    monkeypatch.setattr(fast_decoder, "try_decode_event", lambda *_: None)
    assert fast == list(outcomes())


@no_deadline
@given(strategies.envelopes)
def test_both_encoders_give_the_same_bytes(envelope):
    assert codec.pack_plain(envelope.event) == codec.pack(envelope.event)
