"""Remote files are read through a bounded cache, and an outage of their server is waited out."""

import gzip
import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import fsspec
import pytest
from fsspec import AbstractFileSystem
from structlog.testing import capture_logs

from decodiloco.training.text.blocks import start_of
from decodiloco.training.text.data_set import find_data_set
from decodiloco.training.text.documents import read_documents
from decodiloco.training.text.files import (
    RemoteFile,
    SourceAway,
    TextFile,
    find_files,
    split_choice,
    wait_out,
)
from decodiloco.training.text.forms import RecordFormat
from decodiloco.training.text.plan import PlannedFile, TextPlan, plan_text
from streams.errors import UsageError
from tests.support.hub import parquet_of
from tests.support.tiny_hf import json_lines, numbered_texts

PAYLOAD = random.Random(0).randbytes(2**20)


class Server(AbstractFileSystem):
    """Every path has the same content. `error` is raised for ranges past `fails_from`."""

    cachable = False

    def __init__(self, payload):
        super().__init__()
        self.payload, self.sent, self.error, self.fails_from = payload, [], None, 0

    def cat_file(self, path, *, start, end):  # s3fs has another second argument
        if self.error and end > self.fails_from:
            raise self.error
        self.sent.append(end - start)
        return self.payload[start:end]


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    return tmp_path / "decodiloco/text"


def remote(payload=PAYLOAD, name="a"):
    return TextFile(Server(payload), name, name, len(payload), version="1")


def read(file, start=0, size=2**20):
    with RemoteFile(file, block_size=1000) as stream:
        stream.seek(start)
        return stream.read(size)


def test_readers_of_any_ranges_download_each_byte_once():
    file, draws = remote(), random.Random(1)
    ranges = [(draws.randrange(2**20 + 9), draws.randrange(30_000)) for _ in range(200)]

    with ThreadPoolExecutor(4) as pool:
        found = [*pool.map(lambda each: read(file, *each), ranges)]

    assert found == [PAYLOAD[start : start + size] for start, size in ranges]
    assert read(file) == PAYLOAD and sum(file.filesystem.sent) == len(PAYLOAD)


def test_another_version_of_a_file_is_downloaded_again():
    read(remote())

    assert read(replace(remote(PAYLOAD[::-1]), version="2")) == PAYLOAD[::-1]


def test_a_full_cache_drops_what_was_used_least_recently(cache, monkeypatch):
    monkeypatch.setattr("decodiloco.training.text.files.CACHE_BYTES_MAX", 3.5 * len(PAYLOAD))
    files = [remote(name=name) for name in "abcd"]

    for index in (0, 1, 2, 0, 3, 0, 1):
        for path in cache.glob("*/*"):  # the clock of a file system is coarse
            os.utime(path, (0, path.stat().st_mtime - 1))
        assert read(files[index]) == PAYLOAD
        assert len([*cache.glob("*/*")]) == len([*cache.iterdir()]) <= 3

    assert [len(each.filesystem.sent) for each in files] == [1, 2, 1, 1]


def test_a_damaged_range_is_downloaded_again(cache):
    read(file := remote())
    (path,) = cache.glob("*/*")
    path.write_bytes(bytes(path.stat().st_size))

    assert read(file) == read(file) == PAYLOAD and len(file.filesystem.sent) == 2


def test_a_cache_that_cannot_be_written_is_reported_once(cache):
    cache.parent.touch()

    with capture_logs() as logs:
        assert read(remote()) == read(remote()) == PAYLOAD

    assert ["XDG_CACHE_HOME" in each["event"] for each in logs] == [True]


def test_files_that_are_listed_without_sizes_are_read(tmp_path):
    for name in "ab":
        (tmp_path / f"{name}.txt").write_text(name)
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)

    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            files = find_files(f"http://127.0.0.1:{server.server_port}/*.txt")
            assert [each.text for each in read_documents(files)] == ["a", "b"]
        finally:
            server.shutdown()


def packed(form):
    import pyarrow

    texts = numbered_texts(400, padding=2000)
    if form == "parquet":
        return parquet_of([texts], 1e6)
    if form == "gz":
        return gzip.compress(json_lines(texts), 0)
    return pyarrow.compress(PAYLOAD.hex().encode(), "zstd", asbytes=True)


@pytest.mark.parametrize("form", ["parquet", "gz", "zst"])
@pytest.mark.parametrize(
    ("error", "raised"),
    [(OSError("reset"), SourceAway), (EOFError(), SourceAway), (PermissionError(), UsageError)],
)
def test_an_outage_is_not_taken_for_a_damaged_file(form, error, raised):
    file = remote(packed(form), f"a.{form}")
    file.filesystem.error, file.filesystem.fails_from = error, 300_000

    with pytest.raises(raised, match=f"^training text a.{form}: {type(error).__name__}"):
        [*read_documents([file])]


def test_an_outage_is_waited_out_within_a_limit(monkeypatch):
    monkeypatch.setattr("decodiloco.training.text.files.SOURCE_RETRY_SECONDS", 0.001)
    failures = [SourceAway("away")] * 3

    def attempt():
        if failures:
            raise failures.pop()
        return "text"

    with pytest.raises(SourceAway, match=r"away \(tried for 0 s\)"):
        wait_out(attempt, 0)
    with capture_logs() as logs:
        assert wait_out(attempt, 600) == "text"
    assert [each["log_level"] for each in logs] == ["warning", "warning", "info"]


def test_planning_reads_a_sample_of_many_files():
    server = Server(json_lines(numbered_texts(9000)))
    names = [f"{number}.jsonl" for number in range(5000)]
    found = {name: TextFile(server, name, name, len(server.payload), version="1") for name in names}

    plan = plan_text(found, RecordFormat(), 2)

    assert {each.access for each in plan.files} == {"spans"} and len(server.sent) == 16


@pytest.mark.parametrize(("groups", "access"), [(40, "groups"), (31, "stream")])
def test_the_shards_of_a_parquet_file_have_each_row_once(groups, access):
    texts = numbered_texts(groups * 7, padding=600)
    parts = [texts[at : at + 7] for at in range(0, len(texts), 7)]
    found = {"a.parquet": remote(parquet_of(parts, len(texts) * 621), "a.parquet")}

    plan = plan_text(found, RecordFormat(), 2)

    blocks = (block for shard in range(plan.shards) for block in plan.blocks(shard, found))
    assert [(each.record, each.text) for block in blocks for each in block] == [
        *enumerate(texts, 1)
    ]
    assert plan.files[0].access == access


@pytest.mark.parametrize("learners", [2, 4])
def test_learners_start_apart_in_a_large_file_of_two_row_groups(monkeypatch, learners):
    monkeypatch.setattr("decodiloco.training.text.plan.INTERLEAVED_BYTES_MAX", 0)
    monkeypatch.setattr("decodiloco.training.text.plan.BLOCK_CHARACTERS", 10_000)
    texts = numbered_texts(400, padding=600)
    found = {"a.parquet": remote(parquet_of([texts[:200], texts[200:]], 400 * 621), "a.parquet")}

    shards = plan_text(found, RecordFormat(), learners).shards

    assert len({start_of(slot, learners, shards)[0] for slot in range(learners)}) == learners


def test_a_file_with_fewer_row_groups_than_were_estimated_has_empty_shards():
    found = {"a": remote(parquet_of([["one"], ["two"]], 14), "a")}
    planned = PlannedFile(name="a", stored_bytes=found["a"].stored_bytes, access="groups", parts=4)

    plan = TextPlan([planned], RecordFormat())

    texts = [[block[0].text for block in plan.blocks(shard, found)] for shard in range(4)]
    assert texts == [["one"], [], ["two"], []]


def test_a_card_that_is_not_followed_is_reported(tmp_path):
    files = {"README.md": b"---\nconfigs: []\n---\n", "a/train.jsonl": json_lines("a")}
    fsspec.filesystem("memory").pipe({f"{tmp_path}/{name}": files[name] for name in files})

    with capture_logs() as logs:
        assert [*find_data_set(f"memory://{tmp_path}").train] == ["a/train.jsonl"]

    assert ["name the folder of one" in each["event"] for each in logs] == [True]


def test_only_a_whole_data_set_takes_a_subset(tmp_path):
    for name in ("C/README.md", "C#/a.txt"):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).touch()
    plain = "hf://datasets/o/n/a#1.txt", f"{tmp_path}/C#", f"{tmp_path}/C#/*.txt", "a#b", "#"

    assert split_choice("hf://datasets/o/n@v1#en/test") == ("hf://datasets/o/n@v1", "en/test")
    assert split_choice(f"{tmp_path}/C#en") == (f"{tmp_path}/C", "en")
    assert [*map(split_choice, plain)] == [(each, "") for each in plain]
