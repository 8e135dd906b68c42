"""Loads the model of `run.model.from` for an opening, and stores what later processes need."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from torch import nn

from decodiloco.config import Config, RunConfig
from decodiloco.config.resolving import with_defaults
from decodiloco.errors import ConfigInvalid
from decodiloco.process.logs import get_logger
from decodiloco.store.model_files import FOLDER, FROZEN, store_model_files
from decodiloco.store.open_store import open_store
from decodiloco.training.hf.defaults import fitted_defaults
from decodiloco.training.hf.model import (
    CONFIG_FILE,
    check_causal,
    fresh_model,
    frozen_tensors,
    parse_model_config,
    pretrained_model,
)
from decodiloco.training.hf.source import (
    config_for_tokenizer,
    fetch_folder,
    read_files,
    read_tokenizer,
    training_tokenizer,
)
from decodiloco.training.optimizer import hidden_matrices
from decodiloco.training.tokens.plan import find_text
from decodiloco.training.tokens.sample import text_files_to_store
from streams.errors import AskedWrongly


def prepare_opening(config: Config) -> tuple[Config, nn.Module]:
    """Loads the model and stores its files. Returns the completed config, and the model."""
    if config.run.model.files:
        raise ConfigInvalid("run.model.files is set when the run is opened; leave it out")
    found = find_text(config.run.training.data)
    model, tokenizer, folder = _load(config.run)
    check_causal(model)
    if config.run.training.optimizer == "muon":
        hidden_matrices(model)  # raises here what every learner would raise
    parameters = sum(parameter.numel() for parameter in model.parameters())
    positions = getattr(model.config.get_text_config(), "max_position_embeddings", None)
    text_bytes = sum(file.stored_bytes for file in found.values())
    defaults = fitted_defaults(config, parameters, positions, text_bytes)
    get_logger("trainer").info("chose defaults for this model", parameters=parameters, **defaults)
    run = with_defaults(config.run, defaults)
    backend = training_tokenizer(tokenizer, len(model.get_input_embeddings().weight))
    files = {
        **{FOLDER + name: payload for name, payload in folder.items()},
        FROZEN: frozen_tensors(model),
        **text_files_to_store(run, found, backend, tokenizer.eos_token_id),
    }
    with closing(open_store(config.here.store, config.here.store_endpoint)) as store:
        run = with_defaults(run, {"model.files": store_model_files(store, run.name, files)})
    return config.model_copy(update={"run": run}), model


def _load(run: RunConfig) -> tuple[Any, Any, dict[str, bytes]]:
    """The model, its tokenizer, and the files of both without the weights."""
    source, other, is_fresh = run.model.source, run.training.tokenizer, run.model.weights == "fresh"
    assert source is not None
    folder = fetch_folder("run.model.from", source, with_weights=not is_fresh)
    files = read_files(folder, (CONFIG_FILE, "generation_config.json"))
    if CONFIG_FILE not in files:
        raise AskedWrongly(
            f"run.model.from {source!r} has no {CONFIG_FILE}; name what `save_pretrained` wrote"
        )
    parse_model_config(files[CONFIG_FILE])  # otherwise the tokenizer gets the blame
    tokenizer_folder = fetch_folder("run.training.tokenizer", other, False) if other else folder
    tokenizer, tokenizer_files = read_tokenizer(tokenizer_folder, other or source)
    if is_fresh and other:  # the generation config has ids of the model's own tokenizer
        files = {CONFIG_FILE: config_for_tokenizer(files[CONFIG_FILE], tokenizer)}
    if is_fresh:
        model = fresh_model(files[CONFIG_FILE], run.model.seed)
    else:
        model = pretrained_model(files[CONFIG_FILE], folder)
    return model, tokenizer, {**files, **tokenizer_files}
