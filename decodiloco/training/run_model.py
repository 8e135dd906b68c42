"""The model of an open run and its held-out tokens, for the byte decoder or `model.from`."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from blake3 import blake3
from numpy.typing import NDArray
from torch import nn

from decodiloco.config import Config, RunConfig
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.model_files import FOLDER, FROZEN, ModelFiles
from decodiloco.training.evaluation import SEQUENCES, even_windows
from decodiloco.training.gpt import build_gpt
from decodiloco.training.hf_model import CONFIG_FILE, stored_model
from decodiloco.training.lora import adapted_model
from decodiloco.training.ranks import Ranks
from decodiloco.training.text.corpus import Corpus, read_corpus
from decodiloco.training.text.plan import PLAN_FILE, parse_plan
from decodiloco.training.text.sample import HELD_OUT_FILE

EVALUATED_TOKENS_AT_ONCE = 512  # each has a logit for the whole vocabulary


@dataclass(frozen=True, slots=True, eq=False)
class EvaluationTask:
    """A model, held-out windows to read `sequences` at a time, and the digest of their text."""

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
    """The task for the byte decoder."""
    windows = even_windows(corpus.held_out, run.model.context, run.training.evaluate_tokens)
    return EvaluationTask(build_gpt(run.model), windows, SEQUENCES, corpus.digest)


def _read(config: Config, *names: str) -> list[bytes]:
    with closing(open_store(config.here.store, config.here.store_endpoint)) as store:
        files = ModelFiles(store, config.run)
        return [files.read(name) for name in names]
