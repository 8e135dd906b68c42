"""Parallel verification reports the first difference on the tape, and can be interrupted."""

from __future__ import annotations

import threading
from collections import Counter

import pytest

from decodiloco.store.backends.local import LocalStore
from decodiloco.store.blobs import Part
from decodiloco.store.formats import tensors
from replay.tape.source import find_source
from replay.verify.verification import verify_run
from streams.events import CheckpointStored, FragmentMerged
from tests.support.forged_tapes import (
    blob_key,
    flip_byte,
    records_of,
    store_path,
    tape_path,
    verified,
)
from tests.support.sample_run import SampleRun


@pytest.fixture
def older_run(request, monkeypatch):
    """Under rules 5, a merge reads the stored result of the last one."""
    monkeypatch.setattr(SampleRun, "rules", 5)
    return request.getfixturevalue("own_run")


def test_a_corrupt_delta_is_reported_before_a_later_missing_one(own_run):
    """A delta's chunks are read only by its merge, but a missing delta is noticed at once."""
    corrupt, missing, *_ = records_of(own_run, FragmentMerged)[0].event.contributions
    own_run.store.delete(blob_key(own_run, missing))
    assert verified(tape_path(own_run)).first_difference.position == missing

    flip_byte(store_path(own_run) / blob_key(own_run, corrupt))

    assert first_difference(own_run) == (corrupt, blob_key(own_run, corrupt))


def first_difference(run):
    """Its position and key. The whole result must not depend on the number of threads."""
    result, *others = (verified(tape_path(run), threads) for threads in (1, 2, 4))
    assert others == [result, result]
    return result.first_difference.position, result.first_difference.key


def successive_merges(run):
    """Two merges, of which the second starts from the version that the first created."""
    return [each for each in records_of(run, FragmentMerged) if each.event.fragment == 0][:2]


@pytest.mark.parametrize("blob", [0, 1], ids=["parameters", "momentum"])
def test_a_corrupt_version_is_reported_before_a_later_missing_delta(older_run, blob):
    """The version's chunks are read only by the next merge, which comes after the delta."""
    made, reader = successive_merges(older_run)
    missing, key = max(reader.event.contributions), blob_key(older_run, made.position, blob)
    assert made.position < missing < reader.position

    flip_byte(store_path(older_run) / key)
    assert first_difference(older_run) == (made.position, key)
    older_run.store.delete(blob_key(older_run, missing))
    assert first_difference(older_run) == (made.position, key)


def test_a_corrupt_version_is_reported_before_a_later_corrupt_checkpoint(own_run):
    merge = records_of(own_run, FragmentMerged)[1].position
    for position in (merge, records_of(own_run, CheckpointStored)[0].position):
        flip_byte(store_path(own_run) / blob_key(own_run, position))

    assert first_difference(own_run) == (merge, blob_key(own_run, merge))


@pytest.mark.parametrize(("fixture", "momentum_reads"), [("older_run", 1), ("own_run", 0)])
def test_the_inputs_of_a_merge_are_read_only_once(request, fixture, momentum_reads, monkeypatch):
    run = request.getfixturevalue(fixture)
    reads: Counter[str] = Counter()
    read = LocalStore.read

    def counted(store: LocalStore, key: str, start: int, stop: int, anew: bool = False) -> Part:
        reads[key] += stop == store.size(key)
        return read(store, key, start, stop, anew)

    monkeypatch.setattr(tensors, "FIRST_READ_BYTES", 8)  # or it reads small blobs whole
    monkeypatch.setattr(LocalStore, "read", counted)
    assert verified(tape_path(run)).ok

    made, reader = successive_merges(run)
    parameters, momentum = (blob_key(run, made.position, index) for index in (0, 1))
    deltas = [blob_key(run, position) for position in reader.event.contributions]
    assert [reads[key] for key in (parameters, *deltas)] == [1] * (1 + len(deltas))
    assert reads[momentum] == momentum_reads


def test_an_interrupted_verification_leaves_no_thread(tape):
    def interrupt(done: int, total: int) -> None:
        if done > total // 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        verify_run(find_source(tape), 2, interrupt)
    assert not [each for each in threading.enumerate() if each.name.startswith("verify")]
