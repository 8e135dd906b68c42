"""The training tokens of a run, block by block: from the store, or else tokenized and stored.

Any process computes the same bytes for a block, so writers need no lock, and a store that fails or
refuses costs only time. An empty blob marks the end of a shard.

`shard_at` gives the one order in which all learners go through the shards of tokenized text, pass
after pass.

`put_block` and `read_block` handle the blocks of training text in a run's store, for machines that
lack the files. Each block is the one blob below its prefix, named by its digest.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Iterator
from contextlib import closing
from functools import lru_cache
from itertools import islice
from typing import Any

import numpy as np
from blake3 import blake3
from rich.console import Console
from rich.progress import track

from decodiloco.config import Config
from decodiloco.config.times import TOKENS_POLL_SECONDS, TRAINER_LOG_SECONDS
from decodiloco.errors import BlobCorrupt, BlobMissing, StoreDenied, StoreUnreachable, TextLate
from decodiloco.learner.data_start import first_window
from decodiloco.process.logs import get_logger
from decodiloco.process.units import format_size
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import prefixes_of
from decodiloco.store.run.model_files import ModelFiles
from decodiloco.training.text.audit import FieldAudit, unused_warning
from decodiloco.training.text.corpus import Corpus, read_corpus
from decodiloco.training.text.data_set import pinned_files, with_tables
from decodiloco.training.text.documents import Document
from decodiloco.training.text.encoding import END_TOKEN_FILE, TOKENIZER_FILE, TokenIds
from decodiloco.training.text.files import TextFile, split_choice, wait_out, with_named
from decodiloco.training.text.plan import PLAN_FILE, TextPlan, find_text, parse_plan
from decodiloco.training.text.sample import warn_of_losses
from decodiloco.training.text.shards import window_order
from streams.errors import Failure, UsageError
from streams.sanitize import sanitize

SLOTS_AHEAD = 8  # learners whose first shards `fill_cache` tokenizes first
_STORE_ERRORS = (BlobCorrupt, BlobMissing, StoreDenied, StoreUnreachable)

STARTS_PER_SHARD = 2**20

_order = lru_cache(2)(window_order)

CORPUS_BLOCK_BYTES = 16 * 2**20


class TokenBlocks:
    """For one thread at a time. With `must_store`, errors of the store are raised, not logged."""

    def __init__(self, config: Config, store: BlobStore, must_store: bool = False) -> None:
        run = config.run
        files = ModelFiles(store, run)
        self._stored = parse_plan(files.read(PLAN_FILE), run.training)
        self._plan = TextPlan(self._stored.files, self._stored.form)
        self._encoder = self._stored.encoder(
            files.read(TOKENIZER_FILE), int(files.read(END_TOKEN_FILE)), run.model.context
        )
        self._config = config
        self._store = store
        self._must_store = must_store
        self._prefix = f"{prefixes_of(run.name)['tokens']}{str(run.model.files)[:16]}/"
        self._log = get_logger("trainer")
        self._named = {*self._stored.unused}
        self._warned: set[type] = set()
        self._readers: dict[tuple[int, int], Iterator[list[Document]]] = {}  # by their next block
        self.readers_max = 1
        self._found: dict[str, TextFile] = {}
        self.shards = self._plan.shards
        self.tokenized = 0
        try:
            self._found = self._find_text() if config.here.text == "files" else {}
        except Failure as error:
            self._log.warning("only cached tokens can be read", reason=str(error))

    def read(self, shard: int, block: int) -> TokenIds | None:
        """The tokens of a block, or None after the shard's last one."""
        prefix = f"{self._prefix}{shard}-{block}/"
        if self._config.here.text == "run":
            payload = await_block(self._store, prefix, self._config)
        else:
            seconds_max = self._config.run.times.orphan_seconds_max
            payload = wait_out(lambda: self._read(prefix, shard, block), seconds_max)
        return np.frombuffer(payload, self._encoder.dtype) if payload else None

    def _read(self, prefix: str, shard: int, block: int) -> bytes:
        payload = None
        try:
            payload = read_block(self._store, prefix)
        except _STORE_ERRORS as error:
            self._tolerate(error)
        if payload is None:
            payload = self._tokenize(shard, block)
            try:
                put_block(self._store, prefix, payload)
            except _STORE_ERRORS as error:
                self._tolerate(error)
        return payload

    def _tokenize(self, shard: int, block: int) -> bytes:
        """Keeps the shard's reader, since a compressed file would have to be read again."""
        self._found = self._found or self._find_text()
        following = max((n for each, n in self._readers if each == shard and n <= block), default=0)
        reader = self._readers.pop((shard, following), None)  # an error ends it
        reader = reader or self._plan.blocks(shard, self._found)
        if (documents := next(islice(reader, block - following, None), None)) is None:
            return b""
        self._readers[shard, block + 1] = reader
        while len(self._readers) > self.readers_max:
            del self._readers[next(iter(self._readers))]
        self.tokenized += 1
        self._encoder.counts.clear()
        tokens = self._encoder.encode_block(documents, self._stored.held_out_share, held_out=False)
        warn_of_losses(self._encoder.counts, self._config.run.model.context, f"shard {shard}")
        self._name_unused(documents, shard)
        return (tokens if len(tokens) else self._encoder.encode([""])).tobytes()

    def _name_unused(self, documents: list[Document], shard: int) -> None:
        """The opening has seen only a sample."""
        audit = FieldAudit(self._stored.form, self._encoder.render)
        audit.add(documents)
        if new := {name: count for name, count in audit.unused.items() if name not in self._named}:
            self._named |= {*new}
            self._log.warning(unused_warning(new, audit.records), counted=f"shard {shard}")

    def _find_text(self) -> dict[str, TextFile]:
        """The files as this machine sees them, compared with the plan by name and size."""
        data = self._config.run.training.data
        found = pinned_files(data, self._stored) if self._stored.revision else find_text(data)
        found = with_named(found, split_choice(data)[0], (each.name for each in self._plan.files))
        for file in self._plan.files:
            where = f"training.data {data!r}: {sanitize(file.name)}"
            if file.name not in found:
                raise UsageError(f"{where} is missing; restore it, or create a new run")
            if (size := found[file.name].stored_bytes) != file.stored_bytes:
                change = f"{where} has {size:,} bytes, but originally had {file.stored_bytes:,}"
                if not self._config.here.accept_changed_text:
                    raise UsageError(
                        f"{change}; restore it, create a new run, or set here.accept_changed_text "
                        "= true, which may leak validation text"
                    )
                self._log.warning("the text has changed; cached tokens stay in use", reason=change)
        if (added := len(found) - len(self._plan.files) - self._stored.other_files) > 0:
            self._log.warning("files added after run creation are not trained on", files=added)
        return with_tables(found) if self._stored.has_tables else found

    def _tolerate(self, error: Failure) -> None:
        if self._must_store:
            raise error
        if type(error) not in self._warned:
            self._warned.add(type(error))
            self._log.warning(
                "tokenizing without the cache; the operator can fill it with `decodiloco tokenize`",
                reason=str(error),
            )


def fill_cache(config: Config) -> dict[str, int]:
    """`decodiloco tokenize`: fills a run's token cache ahead of its learners.

    Tokenizes the missing blocks of an open run, checks the others, and counts them.
    """
    if not config.run.model.source:
        return store_corpus(config)
    console, tokens, count = Console(stderr=True), 0, 0
    log_at_seconds = time.monotonic() + TRAINER_LOG_SECONDS
    with closing(open_store(config.here.store, config.here.store_endpoint)) as store:
        blocks = TokenBlocks(config, store, must_store=True)
        shards, is_piped = (
            _by_need(blocks.shards, config.run.first_learners),
            not console.is_terminal,
        )
        for shard in track(shards, "tokenizing", console=console, disable=is_piped):
            number = 0
            while (block := blocks.read(shard, number)) is not None:
                tokens, count, number = tokens + len(block), count + 1, number + 1
                if is_piped and time.monotonic() >= log_at_seconds:
                    get_logger("trainer").info("tokenizing", shard=shard, shards=len(shards))
                    log_at_seconds = time.monotonic() + TRAINER_LOG_SECONDS
    return {"tokens": tokens, "blocks": count, "new_blocks": blocks.tokenized}


def _by_need(shards: int, learners_min: int) -> list[int]:
    """All shards, in the order in which learners that wait for them reach them."""
    slots = range(max(SLOTS_AHEAD, learners_min))
    starts = [start_of(slot, learners_min, shards)[0] for slot in slots]
    needed = ((start + read) % shards for read in range(shards) for start in starts)
    return [shard_at(each, shards) for each in dict.fromkeys(needed)]


def shard_at(count: int, shards: int) -> int:
    """The shard that comes after `count` others."""
    passes, index = divmod(count, shards)
    return int(_order(0, passes, shards)[index])


def start_of(slot: int, learners_min: int, shards: int) -> tuple[int, int]:
    """The shards before a slot's start, and its offset for `first_in_block`."""
    return divmod(first_window(slot, learners_min, shards * STARTS_PER_SHARD), STARTS_PER_SHARD)


def first_in_block(offset: int, windows: int) -> int:
    """The window of its first block at which a slot starts."""
    return offset * windows // STARTS_PER_SHARD


def parse_cursor(cursor: Any) -> tuple[int, int, int] | None:
    """The shards, blocks and windows before a learner's next batch; None for another cursor."""
    match cursor:
        case {"shard": int(shard), "block": int(block), "window": int(window)} if all(
            0 <= each <= 2**53 for each in (shard, block, window)
        ):
            return shard, block, window
    return None


def put_block(store: BlobStore, prefix: str, payload: bytes) -> None:
    """Any process stores the same bytes for a block, so writers need no lock."""
    store.put(prefix + blake3(payload).hexdigest(8), [payload])


def read_block(store: BlobStore, prefix: str) -> bytes | None:
    """None if it is not stored. Raises BlobCorrupt."""
    for key in store.keys_after(prefix, "", 1):
        size = store.size(key)
        payload = bytes(store.read(key, 0, size)) if size else b""
        if key != prefix + blake3(payload).hexdigest(8):
            raise BlobCorrupt(f"blob {key} in {store.url} does not match its digest; delete it")
        return payload
    return None


def await_block(store: BlobStore, prefix: str, config: Config) -> bytes:
    """Waits for `decodiloco tokenize`, and through an outage, for `orphan_seconds_max`."""
    log_at_seconds = time.monotonic() + TOKENS_POLL_SECONDS
    end_seconds = time.monotonic() + config.run.times.orphan_seconds_max
    while True:
        reason = f"{prefix} is not stored yet; `up --listen` or `decodiloco tokenize` stores it"
        failure: type[Failure] = TextLate
        try:
            if (payload := read_block(store, prefix)) is not None:
                return payload
        except StoreUnreachable as error:
            reason, failure = str(error), StoreUnreachable
        if time.monotonic() > end_seconds:
            raise failure(f"run {config.run.name} gives no more text: {reason}")
        if time.monotonic() > log_at_seconds:
            get_logger("trainer").info("waiting for training data", reason=reason)
            log_at_seconds = time.monotonic() + TRAINER_LOG_SECONDS
        time.sleep(TOKENS_POLL_SECONDS)


def store_corpus(config: Config) -> dict[str, int]:
    """Stores the built-in GPT's training text, unless it is there. Counts as `fill_cache` does.

    The blocks are compressed. Their head, stored last, has validation digest, text id and length.
    """
    corpus = read_corpus(config.run.training, config.run.model.context)
    text, prefix, new = corpus.training.data, _corpus_prefix(config), 0
    starts = range(0, len(text), CORPUS_BLOCK_BYTES)
    with closing(open_store(config.here.store, config.here.store_endpoint)) as store:
        if read_block(store, f"{prefix}head/") is None:
            id_, new = corpus.text_id(), len(starts)
            for start in starts:
                block = zlib.compress(text[start : start + CORPUS_BLOCK_BYTES], 3)
                put_block(store, f"{prefix}{id_}-{start}/", block)
            put_block(store, f"{prefix}head/", corpus.digest + f"{id_} {len(text)}".encode())
    return {"tokens": len(text), "blocks": len(starts), "new_blocks": new}


def load_corpus(config: Config) -> Corpus:
    """What `store_corpus` has stored: no validation tokens, but their digest."""
    prefix, log = _corpus_prefix(config), get_logger("trainer")
    with closing(open_store(config.here.store, config.here.store_endpoint)) as store:
        head = await_block(store, f"{prefix}head/", config)
        id_, size = head[blake3.digest_size :].decode().split()
        text = bytearray()
        while len(text) < int(size):
            done = f"{100 * len(text) // int(size)} %"
            log.info("loading the text", size=format_size(int(size)), done=done)
            text += zlib.decompress(await_block(store, f"{prefix}{id_}-{len(text)}/", config))
    return Corpus(np.frombuffer(text, np.uint8), np.empty(0, np.uint8), head[: blake3.digest_size])


def _corpus_prefix(config: Config) -> str:
    return f"{prefixes_of(config.run.name)['tokens']}bytes/"
