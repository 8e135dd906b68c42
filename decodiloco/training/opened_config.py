"""Completes a config from its run's opening, before the model is built and the text is read."""

from __future__ import annotations

import asyncio

from decodiloco.backends import open_backends
from decodiloco.config import Config
from decodiloco.config.resolving import resolve_config
from decodiloco.learner.joining import read_opening, read_run_opened


async def opened_config(config: Config, name: str) -> Config:
    """Raises AskedWrongly if the run is not open, and ConfigDiffers if it has other settings."""
    backends = await open_backends(config, name)
    try:
        opened = await read_run_opened(backends)
        opening = await asyncio.to_thread(read_opening, backends.store, config.run, opened)
    finally:
        await backends.close()
    return resolve_config(config, opening.run)
