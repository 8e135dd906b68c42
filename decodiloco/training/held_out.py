"""Splits text into a training and a held-out part, the same way on every machine."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from blake3 import blake3

from decodiloco.training.documents import Document

SEPARATOR = b"\0"  # between two documents
PASSAGE_WINDOWS = 8
KEY_BYTES = 1024

Split = tuple[bytes | bytearray, bytes | bytearray]
"""The training text and the held-out text."""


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
