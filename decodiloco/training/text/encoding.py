"""Separates training text from validation text, and packs either into one row of token ids."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, islice
from typing import Any

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from decodiloco.training.text.documents import Document
from decodiloco.training.text.hf_source import import_hf
from streams.errors import UsageError
from streams.sanitize import sanitize

TOKENIZER_FILE = "data/tokenizer.json"
END_TOKEN_FILE = "data/end-token"
UNTRAINED = 2**31  # a flag on a token: predicting it has no loss
RECORD_START = 2**30  # a flag on a token: it and those after it do not attend to earlier ones
ID_BITS = RECORD_START - 1
WHOLE_RECORD_CHARACTERS = 2**14
PASSAGES_JOINED_MAX = 256  # the tokenizer needs about 100 bytes for each character of a text
TEXTS_AT_ONCE = 256
_PASSAGE = re.compile(r".{1,2048}\Z|.{1024,2048}\n|.{1024,2048}(?= )|.{1,2048}", re.DOTALL)

TokenIds = NDArray[np.unsignedinteger[Any]]


class TextEncoder:
    """A tokenizer in the format of the `tokenizers` package, and the token that ends a text.

    With `marks_starts`, texts do not attend to one another. `as_released` gives the tokens of 0.3.
    """

    def __init__(
        self,
        tokenizer: bytes,
        end_token: int,
        marks_starts: bool = False,
        as_released: bool = False,
    ) -> None:
        self._tokenizer = import_hf("tokenizers").Tokenizer.from_buffer(tokenizer)
        self._tokenizer.no_truncation()
        self._tokenizer.no_padding()
        self._end_token = end_token
        self._marks_starts = marks_starts
        self._as_released = as_released
        probe = self._tokenizer.encode("a")
        has_begin = probe.special_tokens_mask[:1] == [1] and not as_released
        self._two_begins = probe.ids[:1] * 2 if has_begin else None
        self.vocabulary: int = max(self._tokenizer.get_vocab().values()) + 1
        self.dtype = np.dtype("<u2" if self.vocabulary <= 2**16 and not marks_starts else "<u4")
        self.counts: Counter[str] = Counter()  # of all that `encode_block` has encoded
        self.omitted: Counter[str] = Counter()  # chats, by what their template leaves out

    def encode_block(self, documents: Sequence[Document], share: float, held_out: bool) -> TokenIds:
        """The tokens of the validation text of the documents, or of all other text."""
        if chat := next((each for each in documents if each.is_chat), None):
            raise UsageError(
                f"training text {sanitize(chat.file)} has chats, but the run trains on plain "
                "text; leave one of the two out of training.data"
            )
        texts = list(select_texts(documents, share, held_out))
        tokens = self.encode(texts)
        self.counts.update(records=len(texts), tokens=len(tokens), trained_tokens=len(tokens))
        return tokens

    def render(self, document: Document) -> list[tuple[str, list[tuple[int, int]]]]:
        """The texts of a document, each with the ranges of its characters that are trained."""
        return [(document.text, [(0, len(document.text))])]

    def sequences(self, document: Document) -> list[TokenIds]:
        """The uncut tokens of one document."""
        return [self.encode([document.text])] if document.text else []

    def stops(self) -> list[int]:
        """The tokens with which training teaches the model to end a text."""
        return [self._end_token]

    def decode(self, tokens: TokenIds) -> str:
        """The text of tokens, with the special ones."""
        ids = (tokens.astype(np.int64) & ID_BITS).tolist()
        return str(self._tokenizer.decode(ids, skip_special_tokens=False))

    def encode(self, texts: Iterable[str]) -> TokenIds:
        """The texts in a row, each with the tokenizer's own special tokens and one end token."""
        rows, rest = [np.empty(0, self.dtype)], iter(texts)
        while batch := list(islice(rest, TEXTS_AT_ONCE)):
            for encoding in self._tokenizer.encode_batch_fast(batch):  # releases the GIL
                ids = encoding.ids
                ids = ids[ids[:2] == self._two_begins :]  # a rendered chat has its own
                if ids[-1:] != [self._end_token]:
                    ids.append(self._end_token)
                ids[0] |= RECORD_START * self._marks_starts
                rows.append(np.array(ids, self.dtype))
        return np.concatenate(rows)


def phase_of(text: str) -> float:
    """A number in [0, 1) from the hash of a text."""
    return int.from_bytes(blake3(text.encode()).digest(6), "big") / 2**48


def select_texts(documents: Iterable[Document], share: float, held_out: bool) -> Iterator[str]:
    """The validation texts of the documents, or all the others.

    A short record is on one side as a whole; of other documents, evenly spaced passages are held
    out. A hash of the text decides, so copies of a record are split alike.
    """
    for document in documents:
        if not (text := document.text):
            continue
        phase = phase_of(text)
        is_whole = document.record is not None and len(text) <= WHOLE_RECORD_CHARACTERS
        sides = [
            (int(phase + (number + 1) * share) > int(phase + number * share), passage)
            for number, passage in enumerate([text] if is_whole else _PASSAGE.findall(text))
        ]
        for is_held, neighbours in groupby(sides, lambda side: side[0]):
            if is_held == held_out:
                passages = [passage for _, passage in neighbours]
                for first in range(0, len(passages), PASSAGES_JOINED_MAX):
                    yield "".join(passages[first : first + PASSAGES_JOINED_MAX])
