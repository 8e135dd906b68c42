"""The command `tokenize`. Imports are deferred to keep --help fast."""

from __future__ import annotations

import typer

from decodiloco.commands.options import ConfigFile, Settings, WaitForOpen
from decodiloco.commands.prepare import prepare_process
from decodiloco.config.times import OPEN_WAIT_SECONDS


def tokenize(
    config: ConfigFile,
    settings: Settings = None,
    wait_seconds: WaitForOpen = OPEN_WAIT_SECONDS,
) -> None:
    """Tokenize all text of an open run into its store. Run it again to continue.

    Optional: learners tokenize what they miss. Afterwards they need no access to the text.
    """
    loaded, _ = prepare_process(config, settings, "open", "opener")
    import asyncio

    from decodiloco.training.opened_config import opened_config
    from decodiloco.training.tokens.fill_cache import fill_cache

    counts = fill_cache(asyncio.run(opened_config(loaded, "tokenize", wait_seconds)))
    typer.echo(
        "{tokens:,} training tokens in {blocks:,} blocks, {new_blocks:,} new".format(**counts)
    )
