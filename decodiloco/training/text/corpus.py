"""Reads text as byte tokens and splits off a validation part, the same way on every machine.

The default text needs no download: it is the source of this machine's Python standard library.
"""

from __future__ import annotations

import os
import sysconfig
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from blake3 import blake3

from decodiloco.config import TrainingConfig
from decodiloco.process.logs import get_logger
from decodiloco.training.text.documents import TABLE_NAME, Document, read_documents
from decodiloco.training.text.files import TextFile, find_files
from decodiloco.training.text.forms import RecordFormat
from decodiloco.training.text.shards import Tokens
from streams.errors import TransientError, UsageError, os_errors_as

STDLIB = "stdlib"
TEXT_BYTES_MAX = 4 * 2**30  # the text is held in memory, one byte a token
SKIPPED_FOLDERS = frozenset({"test", "tests", "site-packages", "dist-packages", "__pycache__"})

SEPARATOR = b"\0"  # between two documents
PASSAGE_WINDOWS = 8
KEY_BYTES = 1024

Split = tuple[bytes | bytearray, bytes | bytearray]
"""The training text and the validation text."""


@dataclass(frozen=True, slots=True, eq=False)
class Corpus:
    """Training and validation tokens (uint8), and the blake3 of the validation ones."""

    training: Tokens
    held_out: Tokens
    digest: bytes

    def text_id(self) -> str:
        """16 hex digits that change with any byte of either part. Hashes the training text."""
        return blake3(self.digest).update(self.training.data).hexdigest(8)


def read_corpus(training: TrainingConfig, context: int) -> Corpus:
    """Reads and splits the text that `training.data` names.

    If the split (see `held_out`) leaves either part shorter than a window, the end of each text is
    held out instead. Raises UsageError if nothing matches, a file is not text or there is too
    little or too much of it, and TransientError if it cannot be read.
    """
    if training.data == STDLIB:  # by file, so that versions of Python hold out the same modules
        kept, held = _split_files(list(_stdlib()), training, context)
    else:
        is_decoded = training.reader == "documents"
        files = find_files(training.data, like_shell=is_decoded)
        _check_size(training, sum(file.stored_bytes for file in files))
        if tables := [file.name for file in files if TABLE_NAME.search(file.name)]:
            get_logger("trainer").warning(
                "without model.from, CSV and TSV files are plain text with all their columns; "
                "convert them to JSON lines to train on training.text_field alone",
                first=tables[0],
            )
        if is_decoded:
            kept, held = _split_documents(files, training, context)
        else:
            kept, held = _split_files(_stored_texts(files), training, context)
    _check_enough(training, context, len(kept), len(held))
    return Corpus(
        np.frombuffer(kept, dtype=np.uint8),
        np.frombuffer(held, dtype=np.uint8),
        blake3(held).digest(),
    )


def check_data_exists(data: str) -> None:
    """Raises UsageError if `training.data` matches no file under either reader."""
    if data != STDLIB:
        try:
            find_files(data, like_shell=False)
        except UsageError:
            find_files(data)


def _split_documents(files: Sequence[TextFile], training: TrainingConfig, context: int) -> Split:
    split = split_by_passage(_documents(files, training), training.held_out_share, context)
    if min(map(len, split)) > context:
        return split
    texts = [document.text.encode() for document in _documents(files, training)]
    return split_by_tail(texts, training.held_out_share)


def _split_files(
    texts: Sequence[tuple[str, bytes]], training: TrainingConfig, context: int
) -> Split:
    split = split_by_file(texts, training.held_out_share)
    if min(map(len, split)) > context:
        return split
    return split_by_tail([text for _, text in texts], training.held_out_share)


def _documents(files: Sequence[TextFile], training: TrainingConfig) -> Iterator[Document]:
    total_bytes = 0
    for document in read_documents(files, RecordFormat(training.text_field)):
        if document.is_chat:
            raise UsageError(
                f"training text {document.file!r} has chats, which the built-in GPT cannot train "
                "on; set model.from to a model with a chat template"
            )
        total_bytes += len(document.text.encode())
        _check_size(training, total_bytes)
        yield document


def _stored_texts(files: Sequence[TextFile]) -> list[tuple[str, bytes]]:
    texts = []
    for file in files:
        try:
            texts.append((file.name, file.filesystem.cat_file(file.path)))
        except Exception as error:  # each fsspec backend has its own error classes
            raise TransientError(
                f"training text {file.path}: {type(error).__name__}: {error}"
            ) from None
    if binary := [name for name, text in texts if b"\0" in text]:
        get_logger("trainer").warning(
            "this run has training.reader = bytes and trains on binary or compressed files as they "
            "are; create a new run to decode them",
            files=len(binary),
            first=binary[0],
        )
    return texts


def _check_size(training: TrainingConfig, total_bytes: int) -> None:
    if total_bytes > TEXT_BYTES_MAX:
        raise UsageError(
            f"training.data {training.data!r} has at least {total_bytes:,} bytes; at most "
            f"{TEXT_BYTES_MAX:,} are held in memory: narrow the glob"
        )


def _check_enough(training: TrainingConfig, context: int, kept: int, held: int) -> None:
    size = context + 1
    shards = 1 if training.shards == "auto" else training.shards
    needed = shards * training.batch_sequences * size
    if kept < needed:
        each = f" for each of {shards} shards" if shards > 1 else ""
        raise UsageError(
            f"training.data {training.data!r} has {kept:,} bytes to train on, but one batch{each} "
            f"({training.batch_sequences} sequences of {size}) takes {needed:,}; add more text, "
            f"or set training.{'shards' if each else 'batch_sequences'} lower"
        )
    if held < size:
        raise UsageError(
            f"training.data {training.data!r} leaves {held:,} bytes for evaluation, of {size} "
            "needed; add more text, or set training.held_out_share higher"
        )


def _stdlib() -> Iterator[tuple[str, bytes]]:
    root = Path(sysconfig.get_path("stdlib"))
    for path in sorted(_sources_below(root)):
        with os_errors_as(TransientError, f"training text {root / path}"):
            yield path, (root / path).read_bytes()


def _sources_below(root: Path) -> Iterator[str]:
    for folder, below, names in os.walk(root):
        below[:] = [name for name in below if name not in SKIPPED_FOLDERS]
        here = Path(folder).relative_to(root)
        yield from ((here / name).as_posix() for name in names if name.endswith(".py"))


def split_by_passage(documents: Iterable[Document], share: float, context: int) -> Split:
    """Holds out evenly spaced passages of each document, so that one large file is enough.

    Where they begin depends on a record's text, or on the first `KEY_BYTES` of a plain file. So
    copies of a document are split alike, and no text changes sides when files are added, renamed,
    compressed or, past these first bytes, appended to.
    """
    size = PASSAGE_WINDOWS * (context + 1)
    sides = bytearray(), bytearray()
    offset, phase = 0, 0.0
    begun: set[bool] = set()  # the sides that have some of this document
    for document in documents:
        text = memoryview(document.text.encode())
        if not document.is_continuation:
            key = text if document.record else text[:KEY_BYTES]
            offset, phase, begun = 0, _draw(bytes(key)) / 2**64, set()
        while text:
            number, inside = divmod(offset, size)
            is_held = int(phase + (number + 1) * share) > int(phase + number * share)
            if is_held not in begun and sides[is_held]:
                sides[is_held].extend(SEPARATOR)
            begun.add(is_held)
            passage, text = text[: size - inside], text[size - inside :]
            sides[is_held].extend(passage)
            offset += len(passage)
    return sides


def split_by_file(texts: Sequence[tuple[str, bytes]], share: float) -> Split:
    """Holds out whole files, by their relative paths."""
    sides: tuple[list[bytes], list[bytes]] = ([], [])
    for path, text in texts:
        sides[is_held_out(path, share)].append(text)
    return SEPARATOR.join(sides[0]), SEPARATOR.join(sides[1])


def split_by_tail(texts: Sequence[bytes], share: float) -> Split:
    """Holds out the end of each text."""
    cuts = [len(text) - int(len(text) * share) for text in texts]
    kept = SEPARATOR.join(text[:cut] for text, cut in zip(texts, cuts, strict=True))
    held = SEPARATOR.join(text[cut:] for text, cut in zip(texts, cuts, strict=True))
    return kept, held


def is_held_out(path: str, share: float) -> bool:
    """Depends only on the relative path, so adding files never moves one to the other part."""
    return _draw(path.encode("utf-8", "surrogateescape")) < share * 2**64


def _draw(key: bytes) -> int:
    return int.from_bytes(blake3(key).digest()[:8], "big")
