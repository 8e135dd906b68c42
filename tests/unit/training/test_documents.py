"""Files as people have them give their text, or are refused by name."""

import bz2
import gzip
import io
import json
import lzma
import random
import sys
import tarfile
import tracemalloc

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from decodiloco.training.text.documents import PIECE_CHARACTERS, Document, read_documents
from decodiloco.training.text.files import find_files
from decodiloco.training.text.forms import RecordFormat
from streams.errors import UsageError

TEXT = "Grüße, 世界 🌍\r\nsecond\u2028line\n" * 20
CODECS = {
    "gz": gzip.compress,
    "bz2": bz2.compress,
    "xz": lambda payload: lzma.compress(payload, preset=0),
    "zst": lambda payload: pa.compress(payload, "zstd", asbytes=True),
}


def parquet(**columns) -> bytes:
    out = io.BytesIO()
    pq.write_table(pa.table(columns), out, row_group_size=2)
    return out.getvalue()


def read(path, payload, field="text"):
    path.write_bytes(payload)
    return list(read_documents(find_files(str(path)), RecordFormat(field)))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_a_byte_order_mark_selects_the_encoding(tmp_path, encoding):
    assert read(tmp_path / "a", f"\ufeff{TEXT}".encode(encoding)) == [Document("a", TEXT)]


@pytest.mark.parametrize("codec", CODECS)
def test_compressed_members_are_read_whatever_the_name_and_a_cut_is_refused(tmp_path, codec):
    payload = CODECS[codec](TEXT.encode()) * 2

    assert read(tmp_path / "a.txt", payload) == [Document("a.txt", TEXT * 2)]
    with pytest.raises(UsageError, match=r"a\.txt: damaged or cut short"):
        read(tmp_path / "a.txt", payload[:-9])


@pytest.mark.parametrize("name", ["a.jsonl", "a.JSONL", "a.json.gz", "a.jsonl.zst", "a.parquet"])
def test_each_record_with_text_is_a_document(tmp_path, name):
    texts, suffix = [TEXT, None, "", "last"], name.rpartition(".")[2]
    lines = "".join(json.dumps({"id": 1, "body": t}, ensure_ascii=False) + "\r\n" for t in texts)
    payload = parquet(body=texts) if suffix == "parquet" else f"{lines}\n".encode()

    found = read(tmp_path / name, CODECS.get(suffix, bytes)(payload), "body")

    assert found == [Document(name, TEXT, 1), Document(name, "last", 4)]


def test_half_an_emoji_becomes_a_replacement_character(tmp_path):
    assert read(tmp_path / "a.jsonl", rb'{"text": "a\ud83d"}')[0].text == "a\ufffd"


REFUSED = {
    "utf16.txt": (TEXT.encode("utf-16-le"), "line 1 has a NUL byte"),
    "latin.txt": (b"one\ncaf\xe9", "line 2 is not UTF-8"),
    "noise.gz": (gzip.compress(random.Random(0).randbytes(4096)), "binary data"),
    "tokens.bin": (bytes(range(1, 60)), "control characters"),
    "late.txt": (b"line\n" * 300_000 + b"\0", "line 300001 has a NUL byte"),
    "a.tar.gz": (gzip.compress(tarfile.TarInfo("a.txt").tobuf()), "a tar archive"),
    "a.pdf": (b"%PDF-1.4\n", "a PDF"),
    "lfs.parquet": (b"version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
    "page.parquet": (b"<html>Not found</html>", "not a Parquet file"),
    "cut.parquet": (parquet(text=["a"])[:-3], "cut short"),
    "other.parquet": (parquet(content=["a"]), "no column 'text' .there are: content"),
    "other.jsonl": (b'{"text": "a"}\n{"body": "b"}', "line 2 has no field 'text' .there are: body"),
    "chat.jsonl": (b'{"text": ["a"]}', "line 1: a message is not an object"),
    "array.json": (b'[\n{"text": "a"}, 2]', "record 2 is not a JSON object"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_what_is_not_text_is_refused_with_file_and_cause(tmp_path, name):
    payload, cause = REFUSED[name]
    with pytest.raises(UsageError, match=f"{name}: .*{cause}"):
        read(tmp_path / name, payload)


def test_a_missing_extra_is_named(tmp_path, monkeypatch):
    payload = parquet(text=["a"])
    monkeypatch.setitem(sys.modules, "pyarrow.parquet", None)
    with pytest.raises(UsageError, match=r"decodiloco\[data\]"):
        read(tmp_path / "a.parquet", payload)


def test_a_long_file_is_streamed_in_pieces_that_end_with_a_line(tmp_path):
    (tmp_path / "a.gz").write_bytes(gzip.compress(b"nine byte\n" * 100_000, 1) * 32)
    tracemalloc.start()
    documents = read_documents(find_files(f"{tmp_path}/a.gz"))
    pieces = [(len(each.text), each.text[-1], each.is_continuation) for each in documents]
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()

    assert sum(piece[0] for piece in pieces) == 32_000_000
    assert [piece[1:] for piece in pieces] == [("\n", False)] + [("\n", True)] * 30
    assert peak_bytes < 12 * PIECE_CHARACTERS


@pytest.mark.parametrize("glob", ["**/*.txt", "**/*", "**"])
def test_links_are_followed_once_and_hidden_files_are_skipped(tmp_path, glob):
    for name in ("t/a.txt", "t/._a.txt", "far/c.txt", "blobs/1f"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("text")
    links = {"b.txt": "../blobs/1f", "more": "../far", "loop": ".", "same.txt": "a.txt"}
    for name, target in links.items():
        (tmp_path / "t" / name).symlink_to(target)

    names = [file.name for file in find_files(f"{tmp_path}/t/{glob}")]

    assert names == ["a.txt", "b.txt", "more/c.txt"]


def test_a_broken_link_is_refused(tmp_path):
    (tmp_path / "a.txt").symlink_to("unmounted/a.txt")
    with pytest.raises(UsageError, match=r"a\.txt: a link to unmounted"):
        find_files(f"{tmp_path}/*.txt")
