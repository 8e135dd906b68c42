"""Merged versions come down as patches to the version on the disk, and else whole."""

import shutil
import tempfile

import numpy as np
import pytest
import torch
from structlog.testing import capture_logs
from torch import nn

from decodiloco.errors import BlobCorrupt, StoreUnreachable
from decodiloco.learner import disk
from decodiloco.learner.machine.rounds import start_healing
from decodiloco.learner.tensors import version_part
from decodiloco.store.backends.local import DiskStore
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.blobs import LazyParts
from decodiloco.store.formats.header import CHUNK_BYTES
from decodiloco.store.formats.tensors import encode_tensors, open_tensors
from streams.events import FragmentMerged
from tests.support.stepped_run import SteppedRun, plain_run, train

LOST, UNWRITABLE = "the disk lacks what the tape names", "the disk cannot be written"


def wide_model(seed=0, dtype=torch.float32, width=64):
    torch.manual_seed(seed)
    layers = nn.Embedding(7, width), nn.Linear(width, width), nn.Linear(width, 3)
    return nn.Sequential(*layers).to(dtype)


class CountingStore(MemoryStore):
    def __init__(self):
        super().__init__("counting")
        self.reads = []

    def read(self, key, start, stop, bypass_cache=False):
        self.reads.append(key)
        return super().read(key, start, stop, bypass_cache)


class PatchedRun(SteppedRun):
    """One fragment. Learner "a" trains, with a folder as its disk."""

    def __init__(self, folder, dtype=torch.float32, width=64, **settings):
        run = plain_run(**{"fragments": 1, "codecs": {"delta": "q4"}, **settings})
        self.model, self.width = wide_model(0, dtype, width), width
        super().__init__(run, self.model, CountingStore())
        self.disks["a"] = DiskStore(folder, "trial/checkpoint/")
        self.core = self.join("a", self.model)

    def advance(self, versions=1):
        """The kind of each request that fetching them took."""
        requests = []
        for _ in range(versions):
            self.open_round()
            train(self.model, self.core, len(self.tape))
            self.exchange()
            self.merge()
            requests += self.requests(lambda: self.work(self.core))
            self.core.adopt()
        return requests

    def restart(self, learner):
        """The same for a load, after which the model must be the run's."""

        def load():
            model = wide_model(1, width=self.width)
            core = self.load(learner, model, torch.optim.SGD(model.parameters()))
            digests.append(core.digest())

        digests = []
        requests = self.requests(load)
        assert digests == [self.digest()]
        return requests

    def requests(self, action):
        self.store.reads.clear()
        action()
        return ["patch" if "-patch-" in key else "whole" for key in self.store.reads]


def warnings_in(lines):
    return [line["event"].partition(";")[0] for line in lines if line["log_level"] == "warning"]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("adoption", [{}, {"carry": True}, {"alpha": 0.5}])
def test_each_version_takes_one_request_and_the_end_none(tmp_path, dtype, adoption):
    run = PatchedRun(tmp_path, dtype, adoption=adoption)

    assert run.advance(4) == ["patch"] * 4
    closed = run.close()
    assert run.requests(lambda: run.work(run.core)) == []
    run.core.adopt()

    merges, moved = run.events_of(FragmentMerged), run.core.state.moved
    assert run.core.digest() == closed.digest
    assert moved.patches_down == sum(merge.patch.bytes for merge in merges)
    assert moved.versions_down == run.opening.fragments[0].bytes
    assert [path.name[:2] for path in tmp_path.rglob("*") if path.is_file()] == ["4-"]


def test_a_learner_that_is_behind_takes_the_patches_or_the_whole_whichever_is_smaller(tmp_path):
    run = PatchedRun(tmp_path, store_every_versions=1)
    run.advance()
    merge = run.events_of(FragmentMerged)[0]
    count = (merge.parameters.bytes - 1) // merge.patch.bytes

    assert (run.restart("b"), run.restart("b")) == (["whole"], [])
    run.advance(count)
    assert run.restart("b") == ["patch"] * count
    run.advance(count + 1)
    assert run.restart("b") == ["whole"]
    assert len(run.disks["b"].keys("trial/")) == 1


@pytest.mark.parametrize("fault", ["deleted", "damaged"])
def test_an_unusable_patch_is_replaced_by_the_whole_version(tmp_path, fault):
    run = PatchedRun(tmp_path, store_every_versions=1)
    run.restart("b")
    run.advance()
    (key,) = [key for key in run.store.keys("trial/global/") if "-patch-" in key]
    blob = bytes(run.store.read(key, 0, run.store.size(key)))
    run.store.delete(key)
    if fault == "damaged":
        run.store.put(key, [blob[:-1] + bytes([blob[-1] ^ 1])])

    with capture_logs() as lines:
        assert run.restart("b")[-1] == "whole"
    assert warnings_in(lines) == ["a patch is unusable"] * (fault == "damaged")


@pytest.mark.parametrize("fault", ["wiped", "flipped", "cut", "emptied"])
def test_a_fault_of_the_disk_costs_one_whole_version_and_one_warning(tmp_path, fault):
    with capture_logs() as lines:
        run = PatchedRun(tmp_path / "disk", torch.bfloat16)  # whose anchors are no base
        for _ in range(2):
            run.advance()
            (path,) = tmp_path.glob("disk/trial/global/f0/*")
            blob = path.read_bytes()
            flipped = blob[:-1] + bytes([blob[-1] ^ 1])
            path.write_bytes({"flipped": flipped, "cut": blob[:-9]}.get(fault, b""))
            if fault == "wiped":
                shutil.rmtree(tmp_path / "disk")

            requests = run.advance(2)
            assert (requests.count("whole"), requests[-1]) == (1, "patch")
    assert warnings_in(lines) == [LOST]
    assert run.core.digest() == run.digest()


def test_a_float32_anchor_is_patched_in_place_of_a_damaged_file(tmp_path):
    run = PatchedRun(tmp_path)
    run.advance()
    next(tmp_path.glob("trial/global/f0/*")).write_bytes(b"")

    assert (run.advance(), run.restart("a")) == (["patch"], [])


@pytest.mark.parametrize(
    ("alpha", "memory_bytes", "kind"), [(0.5, 2**20, "patch"), (0.5, 0, "whole"), (0.0, 0, "patch")]
)
def test_without_a_disk_versions_stay_in_memory_if_they_fit(
    tmp_path, monkeypatch, alpha, memory_bytes, kind
):
    monkeypatch.setattr(disk, "MEMORY_BYTES_MAX", memory_bytes)
    (tmp_path / "file").touch()
    with capture_logs() as lines:
        run = PatchedRun(tmp_path / "file", store_every_versions=1, adoption={"alpha": alpha})
        assert set(run.advance(3)) == {kind}
    assert warnings_in(lines) == [UNWRITABLE]
    assert alpha or run.core.digest() == run.digest()


def test_a_blob_that_does_not_fit_is_refused_before_a_part_is_downloaded(tmp_path):
    parts = LazyParts([(2**60, lambda: pytest.fail("a part was loaded"))])
    with pytest.raises(StoreUnreachable, match="No space left"):
        DiskStore(tmp_path, "trial/checkpoint/").put("trial/global/f0/1", parts)


def test_healing_downloads_nothing(tmp_path):
    run = PatchedRun(tmp_path)
    run.advance(2)
    run.core.state = start_healing(run.core.state)
    train(run.model, run.core, 0)

    assert run.requests(lambda: run.work(run.core)) == []
    run.core.adopt()
    assert run.core.digest() == run.digest()


def test_a_run_without_patches_keeps_no_version_on_the_disk(tmp_path):
    run = PatchedRun(tmp_path, codecs={"delta": "bf16"})
    assert set(run.advance(2)) == {"whole"}
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_threads_patch_a_version_of_many_chunks_without_tmpdir(tmp_path, monkeypatch, dtype):
    monkeypatch.setattr(version_part, "THREAD_ELEMENTS_MIN", 1)
    with capture_logs() as lines:
        run = PatchedRun(tmp_path, dtype, width=1601, store_every_versions=3)
        run.core.tensors.threads = 3
        run.advance()
        run.restart("b")
        file_ids = [path.stat().st_ino for path in tmp_path.glob("trial/global/f0/*")]
        run.advance(2)
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
        assert run.restart("b") == ["patch"] * 2

    merge, (key,) = run.events_of(FragmentMerged)[-1], run.disks["a"].keys("trial/")
    assert merge.parameters.bytes > CHUNK_BYTES
    assert dtype != torch.float32 or file_ids == [(tmp_path / key).stat().st_ino]
    assert (tmp_path / key).read_bytes() == bytes(run.store.read(key, 0, merge.parameters.bytes))
    assert warnings_in(lines) == []


def test_a_patch_of_other_tensors_is_refused():
    store, blob = MemoryStore("other"), encode_tensors({"a": np.zeros((2, 3), np.float32)}, "q4")
    store.put("key", blob.parts)

    with pytest.raises(BlobCorrupt, match=r"has a of \(2, 3\)"):
        version_part.check_shapes(open_tensors(store, "key", blob.manifest), {"a": (3, 2)})
