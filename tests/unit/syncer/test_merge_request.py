"""`MergeRequest`: choice of the merger, polling interval and timeout."""

from __future__ import annotations

from dataclasses import replace

from decodiloco.merge.order import StoredMerge
from decodiloco.merge.storing import merge_and_store
from decodiloco.merger.request import (
    MERGER_POLL_SECONDS,
    MERGER_POLL_SECONDS_MAX,
    UNANSWERED_MAX,
    AskLater,
    MergeDone,
    MergeFailed,
    MergeRequest,
    MergeRunning,
    VersionDone,
    decode_order,
    encode_answer,
)
from tests.support.merge_orders import FragmentBench, filled

TAKEOVER_SECONDS = 2.0
WORKING = encode_answer(MergeRunning())


def request_of(name: str) -> MergeRequest:
    order = FragmentBench(name).order({"a": filled(1), "b": filled(2)})
    return MergeRequest(order, TAKEOVER_SECONDS)


def test_each_merger_is_tried_once():
    request = request_of("once")
    turns = [request.next_merger({"m3", "m2", "m1"}, 0.0) for _ in range(4)]
    assert turns == ["m1", "m2", "m3", None]


def test_a_fragment_stays_with_its_merger_which_also_stores_its_versions():
    order = request_of("lots").order
    merges = [replace(order, round=number, fragment=number % 4) for number in range(8)]
    chosen = [
        MergeRequest(each, TAKEOVER_SECONDS).next_merger({"m1", "m2", "m3"}, 0.0)
        for each in (*merges, *(each.base for each in merges))
    ]
    assert chosen == ["m1", "m2", "m3", "m1"] * 4


def test_only_a_request_to_store_a_version_takes_that_answer():
    merge, stored = request_of("kinds"), encode_answer(VersionDone())
    store = MergeRequest(merge.order.base, TAKEOVER_SECONDS)

    assert decode_order(store.payload) == merge.order.base
    assert store.handle_answer(stored, 0.0) == VersionDone()
    assert "another kind of request" in merge.handle_answer(stored, 0.0).why


def test_the_polling_interval_doubles_and_resets_for_the_next_merger():
    request = request_of("later")
    request.next_merger({"m1"}, 0.0)
    outcome = [request.handle_answer(WORKING, 0.0) for _ in range(8)]
    assert outcome[:2] == [AskLater(MERGER_POLL_SECONDS), AskLater(2 * MERGER_POLL_SECONDS)]
    assert outcome[-1] == AskLater(MERGER_POLL_SECONDS_MAX)
    request.next_merger({"m2"}, 0.0)
    assert request.handle_answer(WORKING, 0.0) == AskLater(MERGER_POLL_SECONDS)


def test_silence_counts_from_the_last_sign_of_work():
    request = request_of("silence")
    request.next_merger({"m1"}, 100.0)
    for _ in range(UNANSWERED_MAX):
        assert isinstance(request.handle_answer(None, 100.0), AskLater)
    assert isinstance(request.handle_answer(WORKING, 109.0), AskLater)
    for _ in range(UNANSWERED_MAX + 3):
        assert isinstance(request.handle_answer(None, 111.0), AskLater), "too early"
    assert request.handle_answer(None, 111.1) == MergeFailed("no answer for 2.1 s")


def test_an_answer_to_another_order_is_a_failure():
    bench = FragmentBench("another")
    order = bench.order({"a": filled(1), "b": filled(2)})
    result = merge_and_store(order, bench.store)
    request = MergeRequest(order, TAKEOVER_SECONDS)
    request.next_merger({"m1"}, 0.0)
    assert request.handle_answer(encode_answer(MergeDone.from_result(result)), 0.0) == result

    assert isinstance(result, StoredMerge)
    other = replace(result, contributions=tuple(at + 1 for at in result.contributions))
    outcome = request.handle_answer(encode_answer(MergeDone.from_result(other)), 0.0)
    assert isinstance(outcome, MergeFailed) and "not match the request" in outcome.why
