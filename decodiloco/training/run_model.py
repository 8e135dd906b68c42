"""The model of an open run and its validation tokens, for the built-in GPT or `model.from`.

`opened_config` completes a config from its run's opening, before the model is built and the text is
read.
"""

from __future__ import annotations

import asyncio
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from blake3 import blake3
from numpy.typing import NDArray
from torch import nn

from decodiloco.config import Config, RunConfig
from decodiloco.config.resolving import resolve_config
from decodiloco.connect.backends import open_backends
from decodiloco.connect.retries import retry_denied, retry_denied_blocking
from decodiloco.connect.run_connection import RunAddress
from decodiloco.connect.wait_for_open import wait_until_open
from decodiloco.errors import ScriptedRun
from decodiloco.learner.joining import read_opening, read_run_opened
from decodiloco.process.logs import get_logger
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.model_files import FOLDER, FROZEN, ModelFiles
from decodiloco.training.evaluation import SEQUENCES, even_windows
from decodiloco.training.gpt import build_gpt
from decodiloco.training.hf_model import CONFIG_FILE, stored_model
from decodiloco.training.lora import adapted_model
from decodiloco.training.ranks import Ranks
from decodiloco.training.text.corpus import Corpus, check_data_exists, read_corpus
from decodiloco.training.text.hf_source import check_installed
from decodiloco.training.text.plan import PLAN_FILE, parse_plan
from decodiloco.training.text.sample import HELD_OUT_FILE

EVALUATED_TOKENS_AT_ONCE = 512  # each has a logit for the whole vocabulary


@dataclass(frozen=True, slots=True, eq=False)
class EvaluationTask:
    """A model, validation windows to read `sequences` at a time, and the digest of their text."""

    model: nn.Module
    windows: NDArray[Any]
    sequences: int
    digest: bytes


def build_model(config: Config, ranks: Ranks, precision: str = "fp32") -> nn.Module:
    """The run's model on the CPU, without the run's parameters."""
    if not config.run.model.source:
        return build_gpt(config.run.model)
    if config.run.model.lora:
        return adapted_model(config, ranks, precision)
    return stored_model(*ranks.from_first(lambda: _read(config, FOLDER + CONFIG_FILE, FROZEN)))


def evaluation_task(config: Config) -> EvaluationTask:
    """With `model.from`, this needs only the store."""
    run, context = config.run, config.run.model.context
    if not run.model.source:
        return byte_task(run, read_corpus(run.training, context))
    held_out, plan = _read(config, HELD_OUT_FILE, PLAN_FILE)
    tokens = np.frombuffer(held_out, "<u4")
    if parse_plan(plan, run.training).chat:  # the opening has chosen whole windows
        windows = tokens.reshape(-1, context + 1)
    else:
        windows = even_windows(tokens, context, run.training.evaluate_tokens)
    return EvaluationTask(
        build_model(config, Ranks(torch.device("cpu"))),
        windows,
        max(1, EVALUATED_TOKENS_AT_ONCE // context),
        blake3(held_out).digest(),
    )


def byte_task(run: RunConfig, corpus: Corpus) -> EvaluationTask:
    """The task for the built-in GPT."""
    windows = even_windows(corpus.held_out, run.model.context, run.training.evaluate_tokens)
    return EvaluationTask(build_gpt(run.model), windows, SEQUENCES, corpus.digest)


def _read(config: Config, *names: str) -> list[bytes]:
    """The stored model files of these names, for a starting process."""

    def read() -> list[bytes]:
        with closing(open_store(config.here.store, config.here.store_endpoint)) as store:
            files = ModelFiles(store, config.run)
            return [files.read(name) for name in names]

    return retry_denied_blocking(read, get_logger("trainer"))


async def opened_config(config: Config, role: str, wait_seconds: float) -> Config:
    """Refuses a wrong glob at once, then waits until the run is open.

    Raises StreamMissing after `wait_seconds`, and ConfigDiffers if the run has other settings.
    """
    if config.run.model.source:  # cached tokens may make the text unnecessary
        check_installed()
    elif config.here.text == "files":
        await asyncio.to_thread(check_data_exists, config.run.training.data)
    here = config.here
    address = RunAddress(here.nats_endpoint, config.run.name, here.store, here.store_endpoint)
    await wait_until_open(address, role, wait_seconds)
    async with await open_backends(config, role) as backends:
        opened, _ = await read_run_opened(backends)
        opening = await retry_denied(
            lambda: asyncio.to_thread(read_opening, backends.store, config.run, opened),
            get_logger(role),
        )
    if opening.run.is_scripted:
        raise ScriptedRun(
            f"run {config.run.name} trains the model of a script ({opening.model_name}), which the "
            f"built-in {role} cannot build; get that script from whoever started the run, and use "
            "`decodiloco join INVITATION -- COMMAND`, or add `-- COMMAND` to `learner`"
        )
    return resolve_config(config, opening.run)
