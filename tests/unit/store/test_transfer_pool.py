"""A pool takes more connections only where host and network can fill them."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from decodiloco.store.backends import transfer_pool
from decodiloco.store.backends.transfer_pool import TransferPool, host_connections

GIB = 1024**3


@pytest.mark.parametrize(
    ("cores", "free_gib", "connections"),
    [(1, 64, 4), (16, 64, 32), (192, 1024, 64), (192, 2, 8), (192, 0, 4)],
)
def test_cores_and_free_memory_limit_the_connections(monkeypatch, cores, free_gib, connections):
    monkeypatch.setattr(transfer_pool, "usable_cores", lambda: cores)
    monkeypatch.setattr(transfer_pool, "free_memory_bytes", lambda: free_gib * GIB)

    assert host_connections() == connections


def test_a_pool_grows_on_a_fast_network_and_shrinks_on_a_slow_one():
    seconds = itertools.repeat(0)
    with closing(TransferPool(16, lambda: next(seconds))) as pool:
        assert pool.map(slice, range(0, 99, 2))[-2:] == [slice(96, 98), slice(98, 99)]
        assert pool.connections == 16

        seconds = itertools.count()
        pool.map(slice, range(50))
        assert pool.connections == 4


def test_all_blobs_on_a_slow_network_share_four_connections():
    connections = threading.Semaphore(4)
    pair = threading.Barrier(2, timeout=60)

    def move(start, stop):
        assert connections.acquire(blocking=False)
        pair.wait()
        connections.release()

    pool = TransferPool(64, itertools.count().__next__)
    with closing(pool), ThreadPoolExecutor(8) as blobs:
        list(blobs.map(pool.map, [move] * 8, [range(40)] * 8))


def test_a_failure_ends_its_blob_and_frees_its_connections():
    tried = []

    def fail(start, stop):
        tried.append(start)
        raise OSError("refused")

    with closing(TransferPool(8)) as pool:
        with pytest.raises(OSError, match="refused"):
            pool.map(fail, range(100))

        assert len(tried) <= 4
        assert len(pool.map(slice, range(100))) == 100
