"""The checks of an archive before a restore."""

import asyncio
from contextlib import closing
from dataclasses import replace

import pytest

import decodiloco
from decodiloco.connect.archive import encode_archive_segment
from decodiloco.connect.archiver import archive
from decodiloco.errors import BlobMissing
from decodiloco.operate.fetched_archive import FetchedArchive
from decodiloco.operate.restore import check_archive
from decodiloco.training.gpt import build_gpt
from streams.chain import Chain
from streams.errors import StreamMissing
from streams.memory import MemoryTape
from tests.support.kept_run import KeptRun
from tests.support.scripted_run import config_of, memory_backends


def checked(config, store):
    with closing(FetchedArchive(store, "trial")) as archive:
        return check_archive(config, archive)


def test_a_restore_takes_the_whole_archive_or_says_what_the_store_has_lost(tmp_path):
    run = KeptRun(tmp_path).advance(5)
    key, payload = encode_archive_segment(Chain("trial"), run.tape)
    run.store.put(key, [payload])
    config = config_of("trial").model_copy(update={"run": run.opening.run})
    assert checked(config, run.store).chain.position == len(run.tape)
    [delta] = run.files("delta/a/*/f1-4-*")
    delta.unlink()

    restored, lost, *_ = checked(config, run.store).describe(0.0)

    assert ", 3 merges;" in restored
    assert "merges 4 to 5" in lost and delta.name in lost
    run.files("global/f0/0-*")[0].unlink()
    with pytest.raises(BlobMissing, match="global/f0/0-"):
        checked(config, run.store)


def test_a_run_with_an_archive_but_no_tape_is_not_reopened():
    backends = memory_backends("lost")
    model = {"layers": 1, "width": 8, "heads": 1, "context": 8}
    config = config_of("lost", model=model)
    decodiloco.open_run(config, build_gpt(config.run.model), backends)
    asyncio.run(archive(backends.tape, backends.store, asyncio.Event(), 0.0, once=True))
    lost = replace(backends, tape=MemoryTape("lost"))

    with pytest.raises(StreamMissing, match=r"with `decodiloco restore`.* choose another run.name"):
        decodiloco.open_run(config, build_gpt(config.run.model), lost)

    assert asyncio.run(lost.tape.last()) == 0
