"""Golden journals: runs of scripts since 0.6, which every release must retrain bit for bit.

Retraining computes a learner's steps, rows, seeds and learning rates anew from its journal, so that
arithmetic is a stored format. A failure means that it has changed for old runs. Even a fix of a bug
must apply only to runs with newer rules; do not make these runs again.
"""

import tarfile
from typing import NamedTuple

import pytest
from torch.utils.data import DataLoader

from decodiloco.store.backends.memory import MemoryStore
from replay.tape.file import read_tape_file
from streams.envelope import Envelope
from streams.events import DeltaOffered, LearnerJoined
from tests.golden.journals import scripts
from tests.golden.journals.make import STORED, TAPE, archive_of
from tests.golden.journals.witness import Witness
from tests.scripts.generated.test_retrained import retrained

TRAINERS = "transformers", "lightning"
CASES = [
    pytest.param(name, rules, marks=[pytest.mark.long] * name.startswith(TRAINERS))
    for rules, names in STORED.items()
    for name in names
]


class StoredRun(NamedTuple):
    records: list[Envelope]
    blobs: MemoryStore

    def events_of(self, kind):
        return [each.event for each in self.records if isinstance(each.event, kind)]


def read_run(name, rules, folder):
    with tarfile.open(archive_of(name, rules)) as archive:
        files = {entry.name: archive.extractfile(entry).read() for entry in archive}
    (folder / TAPE).write_bytes(files.pop(TAPE))
    blobs = MemoryStore("script")
    for key, content in files.items():
        blobs.put(key, [content])
    return StoredRun([*read_tape_file(folder / TAPE)], blobs)


@pytest.fixture(autouse=True)
def workers_end_with_the_test(monkeypatch):
    """The garbage collector would wait five seconds for each persistent worker, in a later test."""
    iterators, create = [], DataLoader._get_iterator

    def create_and_keep(loader):
        iterator = create(loader)
        if loader.persistent_workers:
            iterators.append(iterator)
        return iterator

    monkeypatch.setattr(DataLoader, "_get_iterator", create_and_keep)
    yield
    for iterator in iterators:
        iterator._shutdown_workers()


@pytest.mark.parametrize(("name", "rules"), CASES)
def test_a_run_of_a_release_is_retrained_bit_for_bit(name, rules, tmp_path):
    run = read_run(name, rules, tmp_path)

    def script(learner):
        getattr(scripts, name)(Witness(pace=lambda _: None), tmp_path / learner)

    rows = [*retrained(run, script)]

    assert len(rows) == len(run.events_of(LearnerJoined)) >= 3
    assert sum(row.deltas.identical for row in rows) == len(run.events_of(DeltaOffered))
