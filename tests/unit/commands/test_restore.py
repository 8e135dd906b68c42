"""The checks of an archive before a restore."""

import asyncio
from dataclasses import replace

import pytest

import decodiloco
from decodiloco.connect.archiver import Archiver, archive
from decodiloco.errors import BlobMissing
from decodiloco.operate.restore import check_archive
from decodiloco.store.keys import blobs_named_by
from decodiloco.training.gpt import build_gpt
from streams.chain import Chain
from streams.codec import make_envelope
from streams.errors import StreamMissing
from streams.memory import MemoryTape
from tests.support.builders import merged, took_over
from tests.support.scripted_run import config_of, memory_backends, open_scripted_run


async def append_and_archive(backends, *events):
    """Append events to the tape and archive it."""
    (first,) = await backends.tape.read(0, 1)
    chain = Chain(first.event.run, 1, first.digest)
    for event in events:
        record = make_envelope(chain.position + 1, chain.tip, 1, "s", None, 0.0, event)
        await backends.tape.append([record])
        chain = chain.extend(record)
    # These tapes open no rounds, so `archive` would take them for old copies.
    archiver = Archiver(backends.tape, backends.store, Chain(chain.run))
    await archiver.archive_pending(chain.position)


def store_blobs(backends, event):
    for key, manifest in blobs_named_by(backends.tape.run, event):
        backends.store.put(key, [bytes(manifest.bytes)])


def check_two_merges(name, *stored):
    """Check an archive of two merges, where only the `stored` versions have their blobs."""
    config, backends = config_of(name), memory_backends(name)
    merges = [merged(round=number, fragment=0, version=number) for number in (1, 2)]

    async def scenario():
        await open_scripted_run(config, backends)
        for event in merges:
            if event.version in stored:
                store_blobs(backends, event)
        await append_and_archive(backends, took_over(), *merges)
        return await asyncio.to_thread(check_archive, config, backends.store)

    return asyncio.run(scenario())


def test_an_archive_with_its_newest_versions_is_accepted():
    found = check_two_merges("there", 2)

    assert (found.chain.position, found.step) == (4, 3)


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


def test_an_archive_that_ends_below_a_later_horizon_is_refused_before_a_server_is_touched():
    message = (
        r"ends at position 4, .* blob behind/global/f0/2-\w+ is not in memory://behind any more"
    )
    with pytest.raises(BlobMissing, match=message):
        check_two_merges("behind", 1)
