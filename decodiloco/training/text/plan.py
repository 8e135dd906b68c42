"""Divides the training text into shards that can be read independently, without reading it all.

Files that can seek are cut into spans, and a shard takes spans from all over the text. A large
compressed or Parquet file is read from its start; if there are few, each gives several shards,
which take its blocks in turn. The numbers here are part of the stored format: cursors and cached
tokens depend on them.
"""

from __future__ import annotations

import math
import sysconfig
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain, islice
from typing import Literal

from pydantic import BaseModel, ConfigDict, TypeAdapter

from decodiloco.config import TrainingConfig
from decodiloco.config.columns import ColumnsConfig
from decodiloco.training.text.chats import ChatEncoder, ChatFormat
from decodiloco.training.text.corpus import STDLIB
from decodiloco.training.text.documents import Document, can_seek, read_documents, read_span
from decodiloco.training.text.encoding import TextEncoder
from decodiloco.training.text.files import TextFile, find_files
from decodiloco.training.text.forms import RecordFormat
from streams.errors import AskedWrongly

PLAN_FILE = "data/plan.json"
SPAN_BYTES = 2**17
SHARD_BYTES = 2**20
BLOCK_CHARACTERS = 2**21
EMPTY_CHARACTERS = 64  # what a record without text counts for
SHARDS_WANTED = 16


class PlannedFile(BaseModel):
    """A file at the opening. `parts` counts its spans, or the shards of a `stream`."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    name: str
    stored_bytes: int
    access: Literal["whole", "spans", "stream"]
    parts: int


class StoredPlan(BaseModel):
    """The content of `PLAN_FILE`: which files a run reads, and how."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    files: list[PlannedFile]
    field: str
    held_out_share: float  # 0 if a validation split is held out instead
    other_files: int = 0  # found at the opening, but not trained on
    has_tables: bool = True
    revision: str | None = None  # of a data set on the hub
    chat: ChatFormat | None = None
    columns: ColumnsConfig | None = None  # None in runs of 0.3, which keep their tokens
    keeps_documents_apart: bool = False
    unused: list[str] = []  # the fields that the opening has named

    @property
    def form(self) -> RecordFormat:
        """How records are read."""
        return RecordFormat(self.field, self.columns)

    def encoder(self, tokenizer: bytes, end_token: int, context: int) -> TextEncoder:
        """The encoder for this kind of text."""
        as_released = self.columns is None
        if self.chat:
            return ChatEncoder(tokenizer, end_token, self.chat, context, as_released)
        return TextEncoder(tokenizer, end_token, self.keeps_documents_apart, as_released)


def parse_plan(payload: bytes, training: TrainingConfig) -> StoredPlan:
    """Earlier releases stored only the list of files."""
    if not payload.startswith(b"["):
        return StoredPlan.model_validate_json(payload)
    files = TypeAdapter(list[PlannedFile]).validate_json(payload)
    field, share = training.text_field, training.held_out_share
    return StoredPlan(files=files, field=field, held_out_share=share, has_tables=False)


class TextPlan:
    """The shards of a run's text: first those made of spans, then those of streams."""

    def __init__(self, files: Sequence[PlannedFile], form: RecordFormat) -> None:
        self.files = files
        self._form = form
        self._cut = [file for file in files if file.access != "stream"]
        self._first_spans = [0, *accumulate(file.parts for file in self._cut)]
        self._cut_shards = math.ceil(sum(file.stored_bytes for file in self._cut) / SHARD_BYTES)
        self._streams = [
            (file, part) for file in files if file.access == "stream" for part in range(file.parts)
        ]
        self.shards = self._cut_shards + len(self._streams)

    def blocks(self, shard: int, found: Mapping[str, TextFile]) -> Iterator[list[Document]]:
        """The documents of a shard, in blocks of about `BLOCK_CHARACTERS` at most."""
        if shard < self._cut_shards:
            spans = range(shard, self._first_spans[-1], self._cut_shards)
            return _blocks(chain.from_iterable(self._span(span, found) for span in spans))
        file, part = self._streams[shard - self._cut_shards]
        blocks = _blocks(read_documents([found[file.name]], self._form))
        return islice(blocks, part, None, file.parts)

    def stored_bytes(self, shard: int) -> float:
        """About how much of the files a shard has."""
        if shard < self._cut_shards:
            return sum(file.stored_bytes for file in self._cut) / self._cut_shards
        file, _ = self._streams[shard - self._cut_shards]
        return file.stored_bytes / file.parts

    def _span(self, span: int, found: Mapping[str, TextFile]) -> Iterator[Document]:
        index = bisect_right(self._first_spans, span) - 1
        file = self._cut[index]
        if file.access == "whole":
            return read_documents([found[file.name]], self._form)
        start = (span - self._first_spans[index]) * SPAN_BYTES
        return read_span(found[file.name], start, start + SPAN_BYTES, self._form)


def plan_text(found: Mapping[str, TextFile], form: RecordFormat, learners: int) -> TextPlan:
    """Reads the head of each large file, and of all streams together a few dozen blocks."""
    large = {name: can_seek(file) for name, file in found.items() if file.stored_bytes > SPAN_BYTES}
    streams = sum(not seeks for seeks in large.values())
    wanted = math.ceil(learners * math.ceil(SHARDS_WANTED / learners) / max(1, streams))
    planned = []
    for name, file in found.items():
        access: Literal["whole", "spans", "stream"] = "stream" if name in large else "whole"
        parts = 1
        if large.get(name):
            access, parts = "spans", math.ceil(file.stored_bytes / SPAN_BYTES)
        elif access == "stream" and wanted > 1:
            parts = sum(1 for _ in islice(_blocks(read_documents([file], form)), wanted))
        planned.append(
            PlannedFile(name=name, stored_bytes=file.stored_bytes, access=access, parts=parts)
        )
    return TextPlan(planned, form)


def find_text(data: str) -> dict[str, TextFile]:
    """The files of a glob or a folder, by name. Raises as `find_files`."""
    pattern = f"{sysconfig.get_path('stdlib')}/*.py" if data == STDLIB else data
    try:
        files = find_files(pattern)
    except AskedWrongly as error:
        try:
            files = find_files(f"{pattern.rstrip('/')}/**" if pattern else pattern)
        except AskedWrongly:
            raise error from None
    return {file.name.encode(errors="backslashreplace").decode(): file for file in files}


def _blocks(documents: Iterable[Document]) -> Iterator[list[Document]]:
    block: list[Document] = []
    characters = 0
    for document in documents:
        block.append(document)
        characters += len(document.text) or EMPTY_CHARACTERS
        if characters >= BLOCK_CHARACTERS:
            yield block
            block, characters = [], 0
    if block:
        yield block
