"""Codec laws: values round-trip, the encoding is canonical, invalid bytes raise Unreadable."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from streams.codec import (
    decode_envelope,
    decode_message,
    digest_of,
    encode_envelope,
    encode_event,
    pack,
    unpack,
)
from streams.errors import Unreadable
from tests.support import strategies


@given(strategies.envelopes)
def test_an_envelope_round_trips(envelope):
    payload = encode_envelope(envelope)
    decoded = decode_envelope(payload)
    assert repr(decoded) == repr(envelope)
    assert decoded.digest == digest_of(payload)
    assert encode_envelope(decoded) == payload


@given(strategies.messages)
def test_a_message_round_trips(message):
    payload = encode_event(message)
    decoded = decode_message(payload)
    assert repr(decoded) == repr(message)
    assert encode_event(decoded) == payload


@given(strategies.any_bytes | strategies.oversized_bytes)
def test_any_bytes_give_a_message_or_unreadable(payload):
    try:
        message = decode_message(payload)
    except Unreadable:
        return
    assert decode_message(encode_event(message)) == message


@given(strategies.any_bytes | strategies.oversized_bytes)
def test_any_bytes_give_an_envelope_or_unreadable(payload):
    try:
        envelope = decode_envelope(payload)
    except Unreadable:
        return
    assert encode_envelope(envelope) == payload


@given(strategies.messages, st.data())
def test_a_changed_byte_gives_a_message_or_unreadable(message, data):
    changed = _change_a_byte(encode_event(message), data)
    with suppress(Unreadable):
        decode_message(changed)


@given(strategies.envelopes, st.data())
def test_a_changed_byte_never_gives_the_same_digest(envelope, data):
    changed = _change_a_byte(encode_envelope(envelope), data)
    try:
        other = decode_envelope(changed)
    except Unreadable:
        return
    assert other.digest != envelope.digest
    assert encode_envelope(other) == changed


@given(strategies.envelopes, st.data())
def test_a_truncated_record_is_unreadable(envelope, data):
    payload = encode_envelope(envelope)
    cut = payload[: data.draw(st.integers(0, len(payload) - 1))]
    with pytest.raises(Unreadable):
        decode_envelope(cut)


@given(st.dictionaries(st.text(max_size=4), st.integers(0, 9), max_size=6), st.randoms())
def test_the_order_of_a_map_does_not_affect_its_bytes(value, random):
    keys = list(value)
    random.shuffle(keys)
    assert pack({key: value[key] for key in keys}) == pack(value)


@given(strategies.plain_values)
def test_plain_values_are_packed_in_one_form(value):
    try:
        once = unpack(pack(value), 100_000)
    except Unreadable:
        return
    assert pack(once) == pack(value)


def _change_a_byte(payload: bytes, data: st.DataObject) -> bytes:
    index = data.draw(st.integers(0, len(payload) - 1))
    change = data.draw(st.integers(1, 255))
    return payload[:index] + bytes([payload[index] ^ change]) + payload[index + 1 :]
