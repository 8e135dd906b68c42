"""Blocks of training text in a run's store, for machines that lack the files.

Each block is the one blob below its prefix, named by its digest.
"""

from __future__ import annotations

import time
import zlib
from contextlib import closing

import numpy as np
from blake3 import blake3

from decodiloco.config import Config
from decodiloco.config.times import TOKENS_POLL_SECONDS, TRAINER_LOG_SECONDS
from decodiloco.errors import BlobCorrupt, StoreUnreachable, TextLate
from decodiloco.health.problems import format_size
from decodiloco.process.logs import get_logger
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import prefixes_of
from decodiloco.training.text.corpus import Corpus, read_corpus
from streams.errors import Failure

CORPUS_BLOCK_BYTES = 16 * 2**20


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
            get_logger("trainer").info("waits for text", reason=reason)
            log_at_seconds = time.monotonic() + TRAINER_LOG_SECONDS
        time.sleep(TOKENS_POLL_SECONDS)


def store_corpus(config: Config) -> dict[str, int]:
    """Stores the byte decoder's training text, unless it is there. Counts as `fill_cache` does.

    The blocks are compressed. Their head, stored last, has held-out digest, text id and length.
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
    """What `store_corpus` has stored: no held-out tokens, but their digest."""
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
