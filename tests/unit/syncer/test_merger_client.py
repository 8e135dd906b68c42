"""The leader's merger client with a merger's jobs: results, failover and the local fallback."""

from __future__ import annotations

import asyncio
from concurrent.futures import wait
from contextlib import closing
from dataclasses import replace
from uuid import uuid4

import pytest
from structlog.testing import capture_logs

from decodiloco.config import TimesConfig
from decodiloco.merge.order import AbandonedMerge, MergeOrder, StoredMerge
from decodiloco.merge.storing import merge_and_store
from decodiloco.merge.versions import VersionReader
from decodiloco.merger.request import (
    UNANSWERED_MAX,
    MergeDone,
    MergeFailed,
    MergeRunning,
    decode_answer,
    encode_answer,
    encode_order,
)
from decodiloco.merger.service import JOBS_KEPT_MAX, MergeJobs
from decodiloco.process.host import Host
from decodiloco.syncer.liveness import Liveness
from decodiloco.syncer.merger_client import MergerClient
from streams.calls import CallHandler
from streams.errors import PermissionDenied, TransientError
from streams.heartbeats import Heartbeat
from tests.support.merge_orders import RUN, FlakyStore, FragmentBench, filled
from tests.support.process_cluster import until
from tests.support.scripted_run import async_test

TIMES = TimesConfig(heartbeat_seconds=0.5, takeover_seconds=2.0)
RUNNING, FAILED = encode_answer(MergeRunning()), encode_answer(MergeFailed("disk full"))


class ClientDriver:
    """A client on a manual clock, whose calls go directly to the handlers of its mergers."""

    def __init__(self, logs: list[dict]) -> None:
        self.now, self.logs = 100.0, logs
        self.handlers: dict[str, CallHandler] = {}
        self.called: list[str] = []
        self.liveness = Liveness("s1", TIMES, lambda: self.now)
        self.merge = MergerClient(self, self.liveness, TIMES, Host(lambda: self.now)).merge

    def add(self, name: str, handler: CallHandler) -> None:
        self.handlers[name] = handler
        self.liveness.add(Heartbeat("merger", name, {}))

    async def call(self, name: str, request: bytes) -> bytes | None:
        self.called.append(name)
        return self.handlers[name](request)


@pytest.fixture
def driver():
    with capture_logs() as logs:
        yield ClientDriver(logs)


@pytest.fixture
def bench():
    return FragmentBench(uuid4().hex)


@pytest.fixture
def order(bench):
    return bench.order({"a": filled(1), "b": filled(2)})


@pytest.fixture
def jobs(bench):
    with closing(MergeJobs(RUN, VersionReader(bench.store), lambda *_: None)) as jobs:
        yield jobs


@async_test
async def test_a_merger_stores_the_same_result_as_a_local_merge(driver, bench, order, jobs):
    local = FragmentBench(uuid4().hex)
    expected = merge_and_store(local.order({"a": filled(1), "b": filled(2)}), local.store)
    driver.add("m1", jobs.answer)

    assert await driver.merge(order) == expected

    assert isinstance(expected, StoredMerge) and jobs.merges_done == 1 and driver.logs == []
    assert set(bench.store.keys(f"{RUN}/")) == set(local.store.keys(f"{RUN}/"))


@async_test
async def test_without_a_live_merger_the_syncer_merges_locally(driver, order):
    assert await driver.merge(order) is None
    driver.add("m1", lambda _: RUNNING)
    driver.now += TIMES.takeover_seconds + 0.1
    assert await driver.merge(order) is None
    assert driver.logs == []


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (FAILED, "disk full"),
        (b"nothing of the kind", "not msgpack"),
        (encode_answer(MergeDone.from_result(AbandonedMerge(()))), "a quorum is left"),
        (encode_answer(MergeDone(None, None)), "has no result"),
    ],
)
@async_test
async def test_after_a_failure_the_next_merger_is_tried(driver, order, jobs, answer, reason):
    def fail(_: bytes) -> bytes:
        driver.add("m2", jobs.answer)
        return answer

    driver.add("m1", fail)
    assert isinstance(await driver.merge(order), StoredMerge)
    (entry,) = driver.logs
    assert entry["merger"] == "m1" and reason in entry["why"]


@async_test
async def test_if_all_mergers_fail_the_syncer_warns_and_merges_locally(driver, order):
    for name in ("m1", "m2"):
        driver.add(name, lambda _: FAILED)
    assert await driver.merge(order) is None
    last = driver.logs[-1]
    assert (last["event"], last["asked"]) == ("all mergers failed; merging locally", ["m1", "m2"])


@async_test
async def test_a_merger_that_stops_answering_times_out_despite_heartbeats(driver, order):
    driver.add("m1", lambda _: RUNNING)
    merging = asyncio.create_task(driver.merge(order))
    await until(lambda: bool(driver.called), "the first answer has arrived")
    driver.now += TIMES.takeover_seconds + 0.1
    driver.add("m1", lambda _: None)
    assert await merging is None
    first, _ = driver.logs
    assert "no answer for 2.1 s" in first["why"]


@async_test
async def test_a_paused_leader_retries_before_it_gives_up(driver, order):
    def pause(_: bytes) -> None:
        driver.now += 10.0

    driver.add("m1", pause)
    assert await driver.merge(order) is None
    assert len(driver.called) == UNANSWERED_MAX + 1


@async_test
async def test_concurrent_merges_go_to_different_mergers(driver, order):
    for name in ("m1", "m2", "m3"):
        driver.add(name, lambda _: RUNNING)
    tasks = [asyncio.create_task(driver.merge(replace(order, fragment=n))) for n in range(3)]
    await until(lambda: len(driver.called) >= len(tasks), "all requests are sent")
    assert set(driver.called[:3]) == {"m1", "m2", "m3"}


@pytest.mark.parametrize(
    "error", [PermissionDenied("may not publish"), TransientError("too large")]
)
@async_test
async def test_if_the_call_fails_the_syncer_merges_locally(driver, order, error):
    def fail(_: bytes) -> bytes:
        raise error

    driver.add("m1", fail)
    assert await driver.merge(order) is None
    first, _ = driver.logs
    assert first["why"] == str(error)


def final_answer(jobs: MergeJobs, order: MergeOrder) -> MergeDone | MergeFailed:
    while (answer := jobs.answer(encode_order(order))) == RUNNING:
        wait(jobs._jobs.values(), timeout=20)
    return decode_answer(answer)


def test_a_repeated_request_is_one_job(order, jobs):
    kinds = {decode_answer(jobs.answer(encode_order(order))).kind for _ in range(5)}
    answer = final_answer(jobs, order)
    assert kinds <= {"working", "done"} and isinstance(answer, MergeDone)
    assert decode_answer(jobs.answer(encode_order(order))) == answer
    assert jobs.merges_done == 1


def test_a_failed_job_is_reported_once_and_then_retried(bench, order):
    expected = MergeDone.from_result(merge_and_store(order, bench.store))
    errors = iter([ConnectionError("reset")])
    store = FlakyStore(bench.store, lambda *_: next(errors, None))
    with closing(MergeJobs(RUN, VersionReader(store), lambda *_: None)) as jobs:
        assert "ConnectionError" in final_answer(jobs, order).why
        assert final_answer(jobs, order) == expected


def test_an_order_of_another_run_is_refused(order, jobs):
    assert "of run other" in final_answer(jobs, replace(order, run="other")).why


def test_the_oldest_answers_are_evicted(order, jobs):
    empty = replace(order, contributions=(), quorum=1)
    for number in range(JOBS_KEPT_MAX + 10):
        assert isinstance(final_answer(jobs, replace(empty, round=number)), MergeDone)
    assert len(jobs._jobs) <= JOBS_KEPT_MAX
