"""Sessions whose store or inbox fails or hangs."""

import time
from contextlib import contextmanager
from threading import Event

import pytest
from structlog.testing import capture_logs

from decodiloco.connect import retries as denied_start
from decodiloco.errors import LifeEnded, StoreDenied, StoreUnreachable
from decodiloco.learner import retries, transfers
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.blobs import CallProgress
from streams.errors import PermissionDenied, ServerUnreachable
from streams.events import (
    CheckpointStored,
    DeltaOffered,
    FragmentMerged,
    LearnerJoined,
    LearnerLeft,
)
from tests.support.learner_cluster import ORPHAN_SOON, HookedStore, MemoryCluster


@contextmanager
def broken_store(cluster, error=None):
    """The learners' store raises `error`, or hangs if there is none. Yields the affected keys."""
    keys, repaired = [], Event()

    def hook(key):
        keys.append(key)
        if error and not repaired.is_set():
            raise error
        repaired.wait()

    cluster.learner_store.hook = hook
    try:
        yield keys
    finally:
        repaired.set()


@pytest.mark.parametrize("error", [StoreUnreachable("the store is down"), StoreDenied("403")])
def test_a_failing_store_is_retried_while_training_continues(cluster, monkeypatch, error):
    monkeypatch.setattr(retries, "RETRY_SECONDS_MIN", 0.005)
    loop = cluster.join()
    with broken_store(cluster, error) as failed:
        loop.train_until(lambda: failed and failed.count(failed[0]) >= 5)
        assert cluster.events_of(FragmentMerged) == []
    loop.train_until(lambda: cluster.events_of(FragmentMerged))
    loop.session.close()
    assert len(cluster.events_of(LearnerLeft)) == 1


def test_a_store_that_keeps_denying_access_ends_the_session():
    cluster = MemoryCluster(times=ORPHAN_SOON)
    with cluster.syncer():
        loop, error = cluster.join(), StoreDenied("read only")
        with broken_store(cluster, error), pytest.raises(StoreDenied, match=r"read only .gave up"):
            loop.train_to_end()


def test_an_inbox_that_denies_access_ends_the_session(cluster):
    loop = cluster.join()
    cluster.inbox.failure = PermissionDenied("a may not publish to in.trial")
    with pytest.raises(PermissionDenied, match="may not publish"):
        loop.train_to_end()


def test_a_long_job_is_only_slow_while_no_call_of_the_store_is_silent(cluster, monkeypatch):
    monkeypatch.setattr(transfers, "TRANSFER_WAIT_LOG_SECONDS", 0.05)
    cluster.learner_store.progress = progress = CallProgress()

    def logged(event):
        return [line["reason"] for line in lines if line["event"] == event]

    with capture_logs() as lines:
        loop = cluster.join()
        lines.clear()
        with broken_store(cluster):
            loop.train_until(lambda: logged("a transfer is slow"))
            assert logged("waits for the store") == []
            with progress.track():
                loop.train_until(lambda: logged("waits for the store"))
        assert loop.session.leave()


def test_a_hanging_store_is_logged(cluster, monkeypatch):
    monkeypatch.setattr(transfers, "TRANSFER_WAIT_LOG_SECONDS", 0.05)
    with capture_logs() as lines:
        loop = cluster.join()
        lines.clear()
        with broken_store(cluster):
            loop.train_until(lambda: any(line["event"] == "waits for the store" for line in lines))
        assert loop.session.leave()
    reason = next(line["reason"] for line in lines if line["event"] == "waits for the store")
    assert reason.startswith("storing a delta of fragment")


def test_a_hanging_store_delays_leaving_by_a_bounded_time(cluster):
    loop = cluster.join()
    with broken_store(cluster) as hanging:
        loop.train_until(lambda: hanging)
        started = time.monotonic()
        assert loop.session.leave("preempted", within_seconds=2.0)
        assert time.monotonic() - started < 10.0
    assert [left.reason for left in cluster.events_of(LearnerLeft)] == ["preempted"]


def test_leaving_is_bounded_when_both_store_and_inbox_are_down(cluster):
    loop = cluster.join()
    cluster.inbox.failure = ServerUnreachable("no server")
    with broken_store(cluster):
        loop.train()
        started = time.monotonic()
        assert not loop.session.leave("preempted", within_seconds=0.3)
        assert time.monotonic() - started < 12.0
    assert cluster.events_of(LearnerLeft) == []


def test_a_replaced_incarnation_starts_no_more_uploads(cluster):
    older, store = cluster.join(), cluster.backends.store
    with broken_store(cluster) as hanging:
        older.train_until(lambda: hanging)
        newer = cluster.join(store=store)
        with pytest.raises(LifeEnded, match="a newer incarnation of learner a joined"):
            older.train_to_end()
        before = set(store._blobs)
    newer.train(6)
    assert newer.session.leave()
    old, new = older.session.incarnation, newer.session.incarnation
    assert {offer.incarnation for offer in cluster.events_of(DeltaOffered)} <= {old, new}
    late = [key for key in set(store._blobs) - before if "/a/" in key and f"/{old}/" in key]
    assert len(late) <= transfers.TRANSFERS_AT_ONCE
    assert [left.incarnation for left in cluster.events_of(LearnerLeft)] == [new]


@pytest.mark.parametrize(("denies_all", "source"), [(True, "own"), (False, "zero")])
def test_a_denied_checkpoint_is_skipped_only_if_the_model_is_readable(
    cluster, monkeypatch, denies_all, source
):
    monkeypatch.setattr(retries, "RETRY_SECONDS_MIN", 0.001)
    loop, store, denied = cluster.join(), cluster.learner_store, []
    loop.train(3)
    assert loop.session.leave()

    def deny(key):
        if ("/checkpoint/" in key or (denied and denies_all)) and len(denied) < 10:
            denied.append(key)
            raise StoreDenied("403")

    store.hook = store.size = deny
    assert cluster.join(disk=MemoryStore("new")).session.leave()
    assert cluster.events_of(LearnerJoined)[-1].moments.source == source


def test_a_denial_at_the_start_is_waited_for_within_a_limit(cluster, monkeypatch):
    monkeypatch.setattr(denied_start, "START_DENIED_RETRY_SECONDS", 0.001)
    keys_after, denials = cluster.learner_store.keys_after, [StoreDenied("403")] * 3

    def deny(*arguments):
        if denials:
            raise denials.pop()
        return keys_after(*arguments)

    cluster.learner_store.keys_after = deny
    assert cluster.join().session.leave() and not denials

    monkeypatch.setattr(denied_start, "START_DENIED_SECONDS_MAX", 0)
    denials += [StoreDenied("403")] * 3
    with pytest.raises(StoreDenied, match="gave up"):
        cluster.join()


@contextmanager
def hanging_disk():
    disk, repaired = HookedStore(MemoryStore("stuck")), Event()
    disk.hook = lambda key: repaired.wait()
    try:
        yield disk
    finally:
        repaired.set()


def test_a_learner_whose_disk_hangs_finishes_the_run_and_names_the_disk(monkeypatch):
    monkeypatch.setattr("decodiloco.learner.disk.DISK_SILENCE_SECONDS_MAX", 0.03)
    cluster = MemoryCluster(end={"steps": 4})
    with cluster.syncer(), hanging_disk() as disk, capture_logs() as lines:
        cluster.join(disk=disk).train_to_end()
    [reason] = [line["reason"] for line in lines if line["event"].startswith("the disk hangs")]
    assert disk.url in reason
    assert [left.reason for left in cluster.events_of(LearnerLeft)] == ["finished"]


def test_a_learner_whose_disk_hangs_leaves_with_a_checkpoint_in_the_store(cluster, monkeypatch):
    monkeypatch.setattr("decodiloco.learner.disk.DISK_SILENCE_SECONDS_MAX", 0.03)
    with hanging_disk() as disk:
        loop = cluster.join(disk=disk)
        loop.train_until(lambda: cluster.events_of(FragmentMerged))
        loop.train()
        assert loop.session.leave(within_seconds=60)
    cluster.wait_for(CheckpointStored)
