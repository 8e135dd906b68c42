"""The codec's limits and error messages."""

from __future__ import annotations

import msgpack
import pytest

from streams.codec import (
    DEPTH_MAX,
    ENVELOPE_BYTES_MAX,
    EVENT_BYTES_MAX,
    decode_envelope,
    decode_message,
    encode_envelope,
    encode_event,
    pack,
    unpack,
)
from streams.envelope import Source
from streams.errors import Unreadable
from streams.events import Event
from tests.support.builders import (
    adopted,
    evaluated,
    joined,
    left_out,
    merged,
    offered,
    one_of_each,
    sealed,
)


def packed(value: object) -> bytes:
    return bytes(msgpack.packb(value, use_bin_type=True))


def fields_of(event: Event, **changes: object) -> dict[str, object]:
    return {**event.model_dump(), **changes}


@pytest.mark.parametrize("event", one_of_each(), ids=lambda event: event.kind)
def test_every_kind_of_event_round_trips(event):
    envelope = sealed(event, 9, Source("home", "id", 4))
    payload = encode_envelope(envelope)
    decoded = decode_envelope(payload)
    assert decoded == envelope
    assert decoded.digest == envelope.digest
    assert encode_envelope(decoded) == payload


def test_a_message_round_trips():
    message = offered("b", fragment=2, adopted=(adopted(1), adopted(2, 3)))
    assert decode_message(encode_event(message)) == message


def test_maps_are_sorted_at_every_depth():
    first = {"b": [{"y": 1, "x": 2}], "a": 0}
    second = {"a": 0, "b": [{"x": 2, "y": 1}]}
    assert pack(first) == pack(second)


def test_a_syncer_event_is_not_a_message():
    with pytest.raises(Unreadable, match="'fragment_merged' is nothing that can be said"):
        decode_message(encode_event(merged()))


@pytest.mark.parametrize(
    ("payload", "why"),
    [
        (b"", "not msgpack"),
        (b"\xc1", "not msgpack"),
        (packed([1, "learner_left"]), "an array of schema, kind and fields"),
        (packed({"a": 1}), "an array of schema, kind and fields"),
        (packed([1, ["x"], {}]), "nothing that can be said"),
        (packed([1, {"x": 1}, {}]), "nothing that can be said"),
        (packed([1, "no_such_kind", {}]), "'no_such_kind' is nothing that can be said"),
        (packed([2, "run_closing", {}]), "schema 2; this build reads schema 1"),
        (packed([True, "run_closing", {}]), "schema True"),
        (packed([1, "run_closing", []]), "the fields of an event are a map"),
        (packed([1, "run_closing", {}]), "run_closing: speaker: Field required"),
        (packed([1, "run_closing", {1: 2}]), "not msgpack"),
    ],
)
def test_an_invalid_message_is_unreadable_with_a_reason(payload, why):
    with pytest.raises(Unreadable, match=why):
        decode_message(payload)


def test_an_unknown_field_is_refused():
    payload = packed([1, "learner_joined", fields_of(joined(), colour="red")])
    with pytest.raises(Unreadable, match="learner_joined: colour: Extra inputs"):
        decode_message(payload)


def test_a_number_of_the_wrong_type_is_refused():
    for changes in ({"said": 1.0}, {"said": True}, {"said": "1"}, {"loss": "low"}):
        with pytest.raises(Unreadable):
            decode_message(packed([1, "delta_offered", fields_of(offered(), **changes)]))


def test_only_an_offer_may_have_a_non_finite_loss():
    message = offered(loss=float("nan"))
    assert repr(decode_message(encode_event(message))) == repr(message)
    invalid = packed([1, "evaluation_reported", fields_of(evaluated(), loss=float("inf"))])
    with pytest.raises(Unreadable, match="finite"):
        decode_message(invalid)


def test_counters_may_be_negative_in_an_offer_and_nowhere_else():
    message = offered(tokens=-5, tokens_trained=0, inner_steps=-1)
    assert decode_message(encode_event(message)) == message
    invalid = packed([1, "delta_offered", fields_of(offered(), said=-1)])
    with pytest.raises(Unreadable, match="said"):
        decode_message(invalid)


def test_an_oversized_payload_is_refused_before_decoding():
    with pytest.raises(Unreadable, match=f"of {EVENT_BYTES_MAX} allowed"):
        decode_message(b"\xc0" * (EVENT_BYTES_MAX + 1))
    with pytest.raises(Unreadable, match=f"of {ENVELOPE_BYTES_MAX} allowed"):
        decode_envelope(b"\xc0" * (ENVELOPE_BYTES_MAX + 1))


def test_encoding_an_oversized_event_is_a_bug():
    long = merged(contributions=(2**53,) * 1024, left_out=())
    assert len(encode_event(long)) <= EVENT_BYTES_MAX
    with pytest.raises(AssertionError, match="evaluation_reported of"):
        encode_event(
            evaluated(versions=(2**53,) * 1024, speaker="a" * 48, loss=1.0).model_copy(
                update={"versions": (2**53,) * 4096}
            )
        )


@pytest.mark.parametrize("empty", [(), {}])
def test_an_empty_container_counts_as_a_level(empty):
    assert unpack(pack([[empty]]), 100, depth_max=3) == ((empty,),)
    with pytest.raises(Unreadable, match="nested"):
        unpack(pack([[empty]]), 100, depth_max=2)


def test_deep_nesting_is_refused():
    value: object = 0
    for _ in range(DEPTH_MAX):
        value = [value]
    assert unpack(packed(value), 100)
    with pytest.raises(Unreadable, match="nested"):
        unpack(packed([value]), 100)
    with pytest.raises(Unreadable):
        unpack(b"\x91" * 5000, 10_000)


@pytest.mark.parametrize(
    ("index", "value", "why"),
    [
        (0, 2, "schema 2"),
        (1, 0, "position"),
        (1, True, "position"),
        (1, 2**60, "position"),
        (2, b"short", "previous"),
        (3, -1, "fence"),
        (4, "w" * 65, "writer"),
        (4, 7, "writer"),
        (5, ["home", "id"], "source"),
        (5, ["home", "id", -1], "source"),
        (5, [7, "id", 1], "source inbox"),
        (5, ["home", b"id", 1], "source life"),
        (6, 5, "time"),
        (7, "no_such_kind", "'no_such_kind' is no kind of event"),
        (7, 7, "no kind of event"),
        (7, {"x": 1}, "no kind of event"),
        (8, 7, "a map"),
    ],
)
def test_the_error_names_the_invalid_field_of_a_record(index, value, why):
    parts = list(msgpack.unpackb(encode_envelope(sealed(offered())), raw=False))
    parts[index] = value
    with pytest.raises(Unreadable, match=why):
        decode_envelope(packed(parts))


def test_a_record_that_is_too_long_in_canonical_form_is_unreadable():
    """A float32 is shorter than its canonical float64, so only the sent form fits the limit."""
    reasons = tuple(left_out(index, "x" * 200) for index in range(64))
    event = merged(contributions=(2**53,) * 200, left_out=reasons)
    parts = list(msgpack.unpackb(encode_envelope(sealed(event)), raw=False))
    spare_bytes = ENVELOPE_BYTES_MAX - len(encode_envelope(sealed(event)))
    parts[8]["contributions"] += [2**53] * (spare_bytes // 9 + 1)
    payload = bytes(msgpack.packb(parts, use_bin_type=True, use_single_float=True))
    assert len(payload) <= ENVELOPE_BYTES_MAX
    with pytest.raises(Unreadable):
        decode_envelope(payload)


def test_a_record_of_another_length_is_refused():
    with pytest.raises(Unreadable, match="an array of 9 fields"):
        decode_envelope(packed([1, 2, 3]))


def test_a_non_canonical_record_is_refused():
    payload = encode_envelope(sealed(offered()))
    parts = msgpack.unpackb(payload, raw=False)
    parts[8] = dict(reversed(parts[8].items()))
    with pytest.raises(Unreadable, match="record 1 are not in canonical form"):
        decode_envelope(packed(parts))


def test_an_optional_field_is_omitted_at_its_default():
    """Records written before the field existed keep their bytes and digests."""
    payload = encode_envelope(sealed(offered()))
    parts = msgpack.unpackb(payload, raw=False)
    assert "held" not in parts[8]
    parts[8] = dict(sorted({**parts[8], "held": []}.items()))
    with pytest.raises(Unreadable, match="not in canonical form"):
        decode_envelope(packed(parts))
    held = sealed(offered(held=(adopted(2),)))
    assert decode_envelope(encode_envelope(held)) == held
