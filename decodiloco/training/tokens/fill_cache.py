"""`decodiloco tokenize`: fills a run's token cache ahead of its learners."""

from __future__ import annotations

import time
from contextlib import closing

from rich.console import Console
from rich.progress import track

from decodiloco.config import Config
from decodiloco.config.times import TRAINER_LOG_SECONDS
from decodiloco.process.logs import get_logger
from decodiloco.store.open_store import open_store
from decodiloco.training.tokens.blocks import TokenBlocks
from streams.errors import AskedWrongly


def fill_cache(config: Config) -> dict[str, int]:
    """Tokenizes the missing blocks of an open run, checks the others, and counts them."""
    if not config.run.model.source:
        raise AskedWrongly(f"run {config.run.name} has no model.from, and so no tokenizer")
    console, tokens, count = Console(stderr=True), 0, 0
    log_at_seconds = time.monotonic() + TRAINER_LOG_SECONDS
    with closing(open_store(config.here.store, config.here.store_endpoint)) as store:
        blocks = TokenBlocks(config, store, must_store=True)
        shards, is_piped = range(blocks.shards), not console.is_terminal
        for shard in track(shards, "tokenizing", console=console, disable=is_piped):
            number = 0
            while (block := blocks.read(shard, number)) is not None:
                tokens, count, number = tokens + len(block), count + 1, number + 1
                if is_piped and time.monotonic() >= log_at_seconds:
                    get_logger("trainer").info("tokenizing", shard=shard, shards=len(shards))
                    log_at_seconds = time.monotonic() + TRAINER_LOG_SECONDS
    return {"tokens": tokens, "blocks": count, "new_blocks": blocks.tokenized}
