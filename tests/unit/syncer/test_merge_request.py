"""`MergeRequest`: choice of the merger, polling interval and timeout."""

from __future__ import annotations

from collections import Counter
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
    encode_answer,
)
from tests.support.merge_orders import FragmentBench, filled

TAKEOVER_SECONDS = 2.0
WORKING = encode_answer(MergeRunning())


def request_of(name: str, load: Counter[str] | None = None) -> MergeRequest:
    order = FragmentBench(name).order({"a": filled(1), "b": filled(2)})
    return MergeRequest(order, Counter() if load is None else load, TAKEOVER_SECONDS)


def test_each_merger_is_tried_once_least_loaded_first():
    load = Counter({"m1": 2, "m2": 1, "m3": 1})
    request = request_of("least", load)
    turns = [request.next_merger({"m3", "m2", "m1"}, 0.0) for _ in range(4)]
    assert {*turns[:2]} == {"m2", "m3"} and turns[2:] == ["m1", None]
    assert load == Counter({"m1": 2, "m2": 1, "m3": 1}), "the load is released"


def test_ties_are_broken_evenly_and_deterministically():
    order = request_of("lots").order
    orders = [replace(order, round=number) for number in range(200)]
    chosen = [
        [
            MergeRequest(each, Counter(), TAKEOVER_SECONDS).next_merger({"m1", "m2", "m3"}, 0.0)
            for each in orders
        ]
        for _ in range(2)
    ]
    assert chosen[0] == chosen[1]
    assert all(45 < Counter(chosen[0])[name] < 90 for name in ("m1", "m2", "m3"))


def test_releasing_a_merger_is_idempotent():
    load: Counter[str] = Counter()
    request = request_of("ends", load)
    request.next_merger({"m1"}, 0.0)
    assert load["m1"] == 1
    request.release_merger()
    request.release_merger()
    assert load["m1"] == 0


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
    request = MergeRequest(order, Counter(), TAKEOVER_SECONDS)
    request.next_merger({"m1"}, 0.0)
    assert request.handle_answer(encode_answer(MergeDone.from_result(result)), 0.0) == result

    assert isinstance(result, StoredMerge)
    other = replace(result, contributions=tuple(at + 1 for at in result.contributions))
    outcome = request.handle_answer(encode_answer(MergeDone.from_result(other)), 0.0)
    assert isinstance(outcome, MergeFailed) and "not match the request" in outcome.why
