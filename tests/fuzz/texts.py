"""Fuzz targets for training text and spot traces."""

from __future__ import annotations

import bz2
import gzip
import tempfile
from pathlib import Path

from decodiloco.config.spot_trace import read_trace
from decodiloco.errors import ConfigInvalid
from decodiloco.training.text.documents import can_seek, read_documents, read_span
from decodiloco.training.text.files import find_files
from decodiloco.training.text.forms import RecordFormat
from streams.errors import UsageError
from tests.fuzz.mutation import Mutator, as_json


class TextTarget:
    """A text or JSON lines file, mutated before or after its compression."""

    name = "texts"
    allowed = (UsageError,)

    def __init__(self) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="fuzz-")

    def read(self, mutator: Mutator) -> str:
        choice = mutator.rng.choice
        text = '{"text": "Grüße"}\n' + as_json(mutator.tree({"text": "two", "id": 2}))
        payload = text.encode(choice(("utf-8", "utf-8-sig", "utf-16")), "surrogatepass")
        compress = choice((bytes, lambda raw: gzip.compress(raw, mtime=0), bz2.compress))
        for change in choice(((compress,), (mutator.bytes, compress), (compress, mutator.bytes))):
            payload = change(payload)
        path = Path(self._folder.name, choice(("a.txt", "a.jsonl")))
        path.write_bytes(payload)
        (file,) = find_files(str(path))
        if can_seek(file):
            start = mutator.rng.randrange(len(payload) + 1)
            assert all(
                each.text.encode() for each in read_span(file, start, start + 9, RecordFormat())
            )
        assert all(each.text.encode() for each in read_documents([file]))
        return path.suffix


class TraceTarget:
    """A trace in CSV or JSON."""

    name = "traces"
    allowed = (ConfigInvalid,)

    def __init__(self) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="fuzz-")

    def read(self, mutator: Mutator) -> str:
        if mutator.rng.random() < 0.3:
            tree = mutator.tree({"metadata": {"gap_seconds": 300}, "data": [0, 16, 3]})
            payload = as_json(tree).encode("utf-8", "surrogatepass")
        else:
            text = 'Nights\n"seconds",Learners,zone\n# first\n10,4,a\n60.5,"0",\n900,2,b\n'
            payload = mutator.bytes(text.replace(",", mutator.rng.choice(",;\t")).encode())
        path = Path(self._folder.name, "trace")
        path.write_bytes(payload)
        assert all(length > 0 and count >= 0 for length, count in read_trace(path).spans)
        return "a trace"
