"""`CommandRunner` starts each pending command once, and again after it was dropped."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count

import pytest

from decodiloco.errors import BlobMissing, StoreDenied
from decodiloco.merge import kernel_loading
from decodiloco.process.host import Host
from decodiloco.protocol.commands import CloseRun, RaiseHorizon, StoreSnapshot
from decodiloco.protocol.state import RetentionState, SnapshotReference
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.syncer.command_runner import CommandRunner
from streams.errors import TransientError
from tests.support.builders import manifest
from tests.support.process_cluster import until
from tests.support.scripted_run import async_test, config_of, memory_backends, open_scripted_run

CLOSE = CloseRun(0, since=1, after_seconds=0.0)
SNAPSHOT = StoreSnapshot(0)


@asynccontextmanager
async def running(name: str, **replaced):
    """Yields a runner, a new run's state, and a function that awaits the next finished key."""
    backends, done = memory_backends(name), []
    state = await (await open_scripted_run(config_of(name), backends)).state()
    runner = CommandRunner(replace(backends, **replaced), lambda key, _: done.append(key))

    async def finished() -> str:
        await until(lambda: runner.raise_failures() or bool(done), "a job has finished")
        return done.pop(0)

    yield runner, state, finished
    await runner.close()
    assert done == []


@async_test
async def test_a_command_runs_once_until_it_is_forgotten():
    async with running("forgotten") as (runner, state, finished):
        runner.reconcile(state, (CLOSE,))
        assert await finished() == CLOSE.key
        runner.reconcile(state, (CLOSE, SNAPSHOT))
        assert await finished() == SNAPSHOT.key
        runner.forget(CLOSE.key)
        runner.reconcile(state, (CLOSE, SNAPSHOT))
        assert await finished() == CLOSE.key


@async_test
async def test_a_command_that_becomes_pending_again_runs_again():
    async with running("again") as (runner, state, finished):
        for _ in range(2):
            runner.reconcile(state, (CLOSE,))
            assert await finished() == CLOSE.key
            runner.reconcile(state, ())


@async_test
async def test_a_snapshot_needs_no_compiled_kernels(monkeypatch):
    def missing() -> bool:
        raise TransientError("the kernels could not be loaded")

    async with running("no-kernels") as (runner, state, finished):
        monkeypatch.setattr(kernel_loading, "are_ready", missing)
        runner.reconcile(state, (SNAPSHOT,))
        assert await finished() == SNAPSHOT.key


@async_test
async def test_the_error_of_a_job_is_raised():
    async with running("broken", store=MemoryStore("empty")) as (runner, state, finished):
        runner.reconcile(state, (CLOSE,))
        with pytest.raises(BlobMissing):
            await finished()


@async_test
async def test_a_failed_retention_job_stops_neither_the_runner_nor_other_jobs():
    async with running("troubled") as (runner, state, finished):
        missing = RetentionState(next=SnapshotReference(1, 0, manifest("gone")))
        for _ in range(2):
            runner.reconcile(replace(state, retention=missing), (RaiseHorizon(1), CLOSE))
            assert await finished() == CLOSE.key
            runner.forget(CLOSE.key)


class ReadOnlyStore(MemoryStore):
    def put(self, key, parts):
        raise StoreDenied("read only")


@async_test
async def test_a_lasting_denial_is_raised_so_that_a_standby_can_lead():
    host = Host(monotonic=count(step=1000.0).__next__)
    async with running("denied", store=ReadOnlyStore("denied"), host=host) as (runner, state, done):
        runner.reconcile(state, (SNAPSHOT,))
        with pytest.raises(StoreDenied, match=r"read only .gave up after"):
            await done()
