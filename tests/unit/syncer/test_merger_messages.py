"""Round trips of merge requests and answers, and validation of results."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decodiloco.merge.fragment import merge_fragment
from decodiloco.merge.order import AbandonedMerge, MergedFragment, StoredMerge
from decodiloco.merger.request import (
    MergeDone,
    MergeFailed,
    MergeRunning,
    decode_answer,
    decode_order,
    encode_answer,
    encode_order,
    result_error,
)
from streams.codec import pack, unpack
from streams.errors import Unreadable
from streams.event_parts import LeftOut
from tests.support.builders import manifest
from tests.support.merge_orders import FragmentBench, filled

BENCH = FragmentBench("orders")
FIRST = BENCH.order({"a": filled(1), "b": filled(2)}, norm_clip=None)
MERGED = merge_fragment(FIRST, BENCH.store)
assert isinstance(MERGED, MergedFragment)
NEXT = BENCH.following(FIRST, MERGED, {"a": filled(3), "c": filled(4)})
STORED = StoredMerge((11, 12), (), manifest("p"), manifest("m"), manifest("r"), 1.5, (12,))


def left_out(*positions: int) -> tuple[LeftOut, ...]:
    return tuple(LeftOut(position=position, reason="not finite") for position in positions)


@pytest.mark.parametrize("order", [FIRST, NEXT, replace(NEXT, settled=True, quorum=7)])
def test_an_order_round_trips(order):
    payload = encode_order(order)

    assert decode_order(payload) == order
    assert encode_order(decode_order(payload)) == payload


@pytest.mark.parametrize(
    "answer",
    [
        MergeRunning(),
        MergeFailed("disk full"),
        MergeDone.from_result(STORED),
        MergeDone.from_result(AbandonedMerge(left_out(11, 12))),
        MergeDone.from_result(AbandonedMerge(())),
    ],
)
def test_an_answer_round_trips(answer):
    assert decode_answer(encode_answer(answer)) == answer


def test_an_order_of_another_rules_version_is_refused():
    schema, rules, plain = unpack(encode_order(FIRST), 10**6, 8)

    with pytest.raises(Unreadable, match="rules 8; this merger follows schema 1 and rules 1 to 7"):
        decode_order(pack([schema, rules + 7, plain]))


@given(st.binary(max_size=200) | st.builds(pack, st.lists(st.none() | st.integers(0, 3))))
def test_arbitrary_bytes_are_unreadable(payload):
    for decode in (decode_order, decode_answer):
        with pytest.raises(Unreadable):
            decode(payload)


def test_a_done_answer_without_a_result_is_unreadable():
    with pytest.raises(Unreadable, match="has no result"):
        _ = MergeDone(None, None).result


@pytest.mark.parametrize(
    "result",
    [
        STORED,
        replace(STORED, contributions=(11,), left_out=left_out(12), doubted=()),
        AbandonedMerge(left_out(11, 12)),
    ],
)
def test_a_consistent_result_passes(result):
    assert result_error(FIRST, result) is None


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (replace(STORED, contributions=(11, 13)), "not match the request"),
        (replace(STORED, contributions=(11, 11)), "not match the request"),
        (replace(STORED, contributions=(11,)), "not match the request"),
        (replace(STORED, left_out=left_out(12)), "not match the request"),
        (replace(STORED, contributions=(), left_out=left_out(11, 12)), "but the quorum is"),
        (replace(STORED, doubted=(13,)), "marks a delta as suspect that it did not merge"),
        (replace(STORED, outer_gradient_norm=float("inf")), "not finite"),
        (AbandonedMerge(left_out(13)), "excludes a delta that was not in the request"),
        (AbandonedMerge(left_out(11, 11)), "excludes a delta that was not in the request"),
        (AbandonedMerge(left_out(11)), "a quorum is left"),
    ],
)
def test_an_inconsistent_result_is_refused_with_its_reason(result, expected):
    fault = result_error(FIRST, result)
    assert fault is not None and expected in fault
