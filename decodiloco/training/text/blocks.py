"""The training tokens of a run, block by block: from the store, or else tokenized and stored.

Any process computes the same bytes for a block, so writers need no lock, and a store that fails or
refuses costs only time. An empty blob marks the end of a shard.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from itertools import islice

import numpy as np
from rich.console import Console
from rich.progress import track

from decodiloco.config import Config
from decodiloco.config.times import TRAINER_LOG_SECONDS
from decodiloco.errors import BlobCorrupt, BlobMissing, StoreDenied, StoreUnreachable
from decodiloco.process.logs import get_logger
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import prefixes_of
from decodiloco.store.run.model_files import ModelFiles
from decodiloco.training.text.audit import FieldAudit
from decodiloco.training.text.data_set import pinned_files, with_tables
from decodiloco.training.text.documents import Document
from decodiloco.training.text.downloads import wait_out
from decodiloco.training.text.encoding import END_TOKEN_FILE, TOKENIZER_FILE, TokenIds
from decodiloco.training.text.files import TextFile, split_choice, with_named
from decodiloco.training.text.losses import unused_warning
from decodiloco.training.text.order import shard_at, start_of
from decodiloco.training.text.plan import PLAN_FILE, TextPlan, find_text, parse_plan
from decodiloco.training.text.sample import warn_of_losses
from decodiloco.training.text.stored import await_block, put_block, read_block, store_corpus
from streams.errors import AskedWrongly, Failure
from streams.sanitize import sanitize

SLOTS_AHEAD = 8  # learners whose first shards `fill_cache` tokenizes first
_STORE_ERRORS = (BlobCorrupt, BlobMissing, StoreDenied, StoreUnreachable)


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
                raise AskedWrongly(f"{where} is missing; restore it, or open a new run")
            if (size := found[file.name].stored_bytes) != file.stored_bytes:
                change = f"{where} has {size:,} bytes, and had {file.stored_bytes:,} at the opening"
                if not self._config.here.accept_changed_text:
                    raise AskedWrongly(
                        f"{change}; restore it, open a new run, or set here.accept_changed_text = "
                        "true, which may leak held-out text"
                    )
                self._log.warning("the text has changed; cached tokens stay in use", reason=change)
        if (added := len(found) - len(self._plan.files) - self._stored.other_files) > 0:
            self._log.warning("files added after the opening are not trained on", files=added)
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
        shards, is_piped = _by_need(blocks.shards, config.run.learners_min), not console.is_terminal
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
