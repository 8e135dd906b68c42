"""Completes a config from its run's opening, before the model is built and the text is read."""

from __future__ import annotations

import asyncio
import math

from decodiloco.config import Config
from decodiloco.config.resolving import resolve_config
from decodiloco.connect.backends import open_backends
from decodiloco.connect.run_connection import RunAddress
from decodiloco.connect.wait_for_open import wait_until_open
from decodiloco.health.waits import retry_denied
from decodiloco.learner.joining import read_opening, read_run_opened
from decodiloco.process.logs import get_logger
from decodiloco.training.text.corpus import check_data_exists
from decodiloco.training.text.hf_source import check_installed
from streams.errors import AskedWrongly


async def opened_config(config: Config, role: str, wait_seconds: float) -> Config:
    """Refuses a wrong glob at once, then waits until the run is open.

    Raises StreamMissing after `wait_seconds`, and ConfigDiffers if the run has other settings.
    """
    if math.isnan(wait_seconds):
        raise AskedWrongly("--wait-for-open must be a number of seconds, got nan")
    if config.run.model.source:  # cached tokens may make the text unnecessary
        check_installed()
    elif config.here.text == "files":
        await asyncio.to_thread(check_data_exists, config.run.training.data)
    here = config.here
    address = RunAddress(here.nats_endpoint, config.run.name, here.store, here.store_endpoint)
    await wait_until_open(address, role, wait_seconds)
    backends = await open_backends(config, role)
    try:
        opened, _ = await read_run_opened(backends)
        opening = await retry_denied(
            lambda: asyncio.to_thread(read_opening, backends.store, config.run, opened),
            get_logger(role),
        )
    finally:
        await backends.close()
    if opening.run.is_scripted:
        raise AskedWrongly(
            f"run {config.run.name} trains the model of a script ({opening.model_name}), which the "
            f"built-in {role} cannot build; get that script from whoever started the run, and use "
            "`decodiloco join INVITATION -- COMMAND`"
        )
    return resolve_config(config, opening.run)
