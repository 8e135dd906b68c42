"""Divides the training text into shards that can be read independently, without reading it all.

Files that can seek are cut into spans, and a shard takes spans from all over the text. Parquet is
cut between row groups. Any other large file is a stream, which is read from its start; if there are
few, each gives several shards, which take its blocks in turn. The sizes of spans, shards and blocks
are part of the stored format: cursors and cached tokens depend on them.
"""

from __future__ import annotations

import math
import sysconfig
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain, islice
from pathlib import PurePosixPath
from typing import Literal

from pydantic import BaseModel, ConfigDict, TypeAdapter

from decodiloco.config import TrainingConfig
from decodiloco.config.training import ColumnsConfig
from decodiloco.training.text.chats import ChatEncoder, ChatFormat
from decodiloco.training.text.corpus import STDLIB
from decodiloco.training.text.documents import (
    Document,
    Reading,
    can_seek,
    read_documents,
    read_span,
    row_groups,
)
from decodiloco.training.text.encoding import TextEncoder
from decodiloco.training.text.files import TextFile, find_files, split_choice
from decodiloco.training.text.forms import RecordFormat
from streams.errors import UsageError

PLAN_FILE = "data/plan.json"
SPAN_BYTES = 2**17
SHARD_BYTES = 2**20
BLOCK_CHARACTERS = 2**21
EMPTY_CHARACTERS = 64  # what a record without text counts for
SHARDS_WANTED = 16
GROUPS_BYTES = 32 * 2**20  # of a shard of row groups
INTERLEAVED_BYTES_MAX = 2**30  # each shard of a stream reads all of it
FILES_PROBED = 16  # of each kind


class PlannedFile(BaseModel):
    """A file at run creation. `parts` counts its spans, or else its shards."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    name: str
    stored_bytes: int
    access: Literal["whole", "spans", "stream", "groups"]
    parts: int


class StoredPlan(BaseModel):
    """The content of `PLAN_FILE`: which files a run reads, and how."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    files: list[PlannedFile]
    field: str
    held_out_share: float  # 0 if a validation split is held out instead
    other_files: int = 0  # found at run creation, but not trained on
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
    """The shards of a run's text: first those made of spans, then those of single files."""

    def __init__(self, files: Sequence[PlannedFile], form: RecordFormat) -> None:
        self.files = files
        self._form = form
        self._cut = [file for file in files if file.access in ("whole", "spans")]
        self._first_spans = [0, *accumulate(file.parts for file in self._cut)]
        self._cut_shards = math.ceil(sum(file.stored_bytes for file in self._cut) / SHARD_BYTES)
        self._large = [file for file in files if file.access in ("stream", "groups")]
        parts = (file.parts for file in self._large)
        self._first_shards = [*accumulate(parts, initial=self._cut_shards)]
        self.shards = self._first_shards[-1]

    def blocks(self, shard: int, found: Mapping[str, TextFile]) -> Iterator[list[Document]]:
        """The documents of a shard, in blocks of about `BLOCK_CHARACTERS` at most."""
        return (block for block, _ in self.measured_blocks(shard, found))

    def measured_blocks(
        self, shard: int, found: Mapping[str, TextFile]
    ) -> Iterator[tuple[list[Document], float]]:
        """Each block with about its stored bytes, or with 0 in the small shards of spans."""
        if shard < self._cut_shards:
            spans = range(shard, self._first_spans[-1], self._cut_shards)
            documents = chain.from_iterable(self._span(span, found) for span in spans)
            yield from ((block, 0) for block in _blocks(documents))
            return
        file, part = self._part(shard)
        reading, before = Reading(part, file.parts) if file.access == "groups" else Reading(), 0.0
        blocks = _blocks(read_documents([found[file.name]], self._form, reading))
        for number, block in enumerate(blocks):
            if file.access == "groups" or number % file.parts == part:
                yield block, reading.stored_bytes - before
            before = reading.stored_bytes

    def stored_bytes(self, shard: int) -> float:
        """About how much of the files a shard has."""
        if shard < self._cut_shards:
            return sum(file.stored_bytes for file in self._cut) / self._cut_shards
        file, _ = self._part(shard)
        return file.stored_bytes / file.parts

    def _part(self, shard: int) -> tuple[PlannedFile, int]:
        index = bisect_right(self._first_shards, shard) - 1
        return self._large[index], shard - self._first_shards[index]

    def _span(self, span: int, found: Mapping[str, TextFile]) -> Iterator[Document]:
        index = bisect_right(self._first_spans, span) - 1
        file = self._cut[index]
        if file.access == "whole":
            return read_documents([found[file.name]], self._form)
        start = (span - self._first_spans[index]) * SPAN_BYTES
        return read_span(found[file.name], start, start + SPAN_BYTES, self._form)


def plan_text(found: Mapping[str, TextFile], form: RecordFormat, learners: int) -> TextPlan:
    """Reads the heads of some large files, and of all streams together a few dozen blocks."""
    large = {name: file for name, file in found.items() if file.stored_bytes > SPAN_BYTES}
    seeks = _seekable(large)
    streams = len(large) - len(seeks)
    wanted = math.ceil(learners * math.ceil(SHARDS_WANTED / learners) / max(1, streams))
    needed = max(2, math.ceil(learners / max(1, streams)))  # or learners would share a start
    groups = _row_groups(large, wanted)
    planned = []
    for name, file in found.items():
        access: Literal["whole", "spans", "stream", "groups"] = "stream"
        size, count, parts = file.stored_bytes, groups.get(name, 1), 1
        if name not in large:
            access = "whole"
        elif name in seeks:
            access, parts = "spans", math.ceil(size / SPAN_BYTES)
        elif count >= (needed if size > INTERLEAVED_BYTES_MAX else 2 * wanted):  # for even shards
            access, parts = "groups", min(count, max(wanted, size // GROUPS_BYTES))
        elif wanted > 1:
            parts = sum(1 for _ in islice(_blocks(read_documents([file], form)), wanted))
        planned.append(PlannedFile(name=name, stored_bytes=size, access=access, parts=parts))
    return TextPlan(planned, form)


def _seekable(files: Mapping[str, TextFile]) -> set[str]:
    """Of many remote files with one suffix, a sample speaks for all if it agrees."""
    kinds: dict[str, list[str]] = {}
    for name, file in files.items():
        kinds.setdefault(PurePosixPath(name).suffix if file.version else name, []).append(name)
    seeks: set[str] = set()
    for names in kinds.values():
        sampled = {can_seek(files[name]) for name in _sample(names, FILES_PROBED)}
        seeks |= {
            each for each in names if all(sampled) or (any(sampled) and can_seek(files[each]))
        }
    return seeks


def _row_groups(files: Mapping[str, TextFile], wanted: int) -> dict[str, int]:
    """Those of Parquet files that may be cut. Of many files, they are estimated from a sample."""
    names = [name for name in files if name.lower().endswith(".parquet")]
    names = [name for name in names if wanted > 1 or files[name].stored_bytes >= 2 * GROUPS_BYTES]
    probed = names if wanted > 1 else _sample(names, FILES_PROBED // 4)  # a footer can take MBs
    counts = {name: row_groups(files[name]) for name in probed}
    per_byte = min((counts[name] / files[name].stored_bytes for name in counts), default=0)
    return {name: counts.get(name, int(files[name].stored_bytes * per_byte)) for name in names}


def _sample(names: Sequence[str], count: int) -> Sequence[str]:
    return names[:: math.ceil(len(names) / count) or 1]


def find_text(data: str) -> dict[str, TextFile]:
    """The files of a glob or a folder, by name. Raises as `find_files`."""
    pattern = f"{sysconfig.get_path('stdlib')}/*.py" if data == STDLIB else split_choice(data)[0]
    try:
        files = find_files(pattern)
    except UsageError as error:
        try:
            files = find_files(f"{pattern.rstrip('/')}/**" if pattern else pattern)
        except UsageError:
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
