"""`status` on a real server: it reads only new events, and asks the store only when it must."""

import asyncio

import pytest

from decodiloco.connect.run_connection import RunAddress
from decodiloco.monitor.status import reader as reader_module
from decodiloco.monitor.status.reader import open_reader
from decodiloco.monitor.status.snapshot import FoldedTape
from decodiloco.store.backends.memory import memory_store
from tests.contract.ports import new_run, write_tape
from tests.support.sample_run import SampleRun
from tests.support.status_now import read_status


@pytest.fixture
def run(monkeypatch):
    monkeypatch.setattr(reader_module, "listen_seconds", lambda _: 0)
    monkeypatch.setattr("decodiloco.connect.tape_cache.UNSAVED_EVENTS_MIN", 1)
    monkeypatch.setattr("decodiloco.connect.tape_check.TAPE_RECHECK_SECONDS", 0.0)
    name = new_run()
    return SampleRun(memory_store(name), name=name).play()


def test_a_later_status_folds_only_the_new_events(nats_server, run, monkeypatch, tmp_path):
    address, folded, apply = RunAddress(nats_server.url, run.name), [], FoldedTape.apply
    write_tape(nats_server.url, run.name, run.tape[:-2])
    asyncio.run(read_status(address))
    write_tape(nats_server.url, run.name, run.tape[-2:])
    monkeypatch.setattr(FoldedTape, "apply", lambda *both: folded.append(both[1]) or apply(*both))

    resumed = asyncio.run(read_status(address))

    assert folded == run.tape[-2:]
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert asyncio.run(read_status(address)) == resumed
    assert folded[2:] == run.tape


@pytest.mark.parametrize(("still_seconds", "problems"), [(60.0, []), (0.0, ["log_old"])])
async def test_a_watcher_asks_the_store_again_when_the_tape_has_stood_still(
    nats_server, run, monkeypatch, still_seconds, problems
):
    monkeypatch.setattr("decodiloco.connect.tape_check.TAPE_STILL_SECONDS", still_seconds)
    await asyncio.to_thread(write_tape, nats_server.url, run.name, run.tape)
    async with open_reader(RunAddress(nats_server.url, run.name), 5.0) as reader:
        await reader.read()
        run.store.put(f"{run.name}/report/99-{'0' * 16}", [b"merged elsewhere"])
        reader._checked_seconds -= reader_module.STATUS_CHECK_SECONDS

        report = await reader.read()

    assert [each["kind"] for each in report["problems"]] == problems
