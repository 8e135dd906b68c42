"""Loads the model of `run.model.from` for an opening, and stores what later processes need."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from torch import nn

from decodiloco.config import Config, RunConfig
from decodiloco.config.resolving import with_defaults
from decodiloco.config.training import HF_CPU_SEQUENCES
from decodiloco.errors import ConfigInvalid
from decodiloco.process.logs import get_logger
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.model_files import FOLDER, FROZEN, store_model_files
from decodiloco.training.devices import device_name
from decodiloco.training.hf_model import (
    CONFIG_FILE,
    check_causal,
    fresh_model,
    frozen_tensors,
    parse_model_config,
    pretrained_model,
)
from decodiloco.training.optimizer import hidden_matrices
from decodiloco.training.text.hf_source import (
    config_for_tokenizer,
    fetch_folder,
    read_files,
    read_tokenizer,
    training_tokenizer,
)
from decodiloco.training.text.plan import find_text
from decodiloco.training.text.sample import text_files_to_store
from streams.errors import AskedWrongly

LARGE_PARAMETERS = 10**7
EVALUATION_PARAMETER_TOKENS = 2 * 10**11  # the evaluator has one CPU thread
HELD_OUT_BYTES = 10**6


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


# Defaults that depend on the model, the text and the opener's `here.device`.


def fitted_defaults(
    config: Config, parameters: int, positions: int | None, text_bytes: int
) -> dict[str, Any]:
    """Values for the settings that the config leaves out, by `table.key`.

    Raises ConfigInvalid if the context is longer than the model's `positions`.
    """
    run, is_cpu = config.run, device_name(config.here.device) == "cpu"
    context = min(128 if is_cpu else 1024, positions or 1024)
    if "context" in run.model.model_fields_set:
        context = run.model.context
    if positions and context > positions:
        raise ConfigInvalid(
            f"run.model.context is {context}, but {run.model.source} has {positions} positions; "
            "set it lower or leave it out"
        )
    is_pretrained = run.model.weights == "pretrained"
    small_rate, large_rate = (5e-5, 2e-5) if is_pretrained else (6e-4, 3e-4)
    evaluated = min(32768, EVALUATION_PARAMETER_TOKENS * (1 if is_cpu else 4) // parameters)
    values: dict[str, Any] = {
        "model.context": context,
        "training.batch_sequences": HF_CPU_SEQUENCES if is_cpu else 8,
        "training.lr": small_rate if parameters < 10**9 else large_rate,
        "training.held_out_share": round(min(0.1, max(0.01, HELD_OUT_BYTES / (text_bytes + 1))), 2),
        "training.evaluate_tokens": max(1, evaluated // context) * context,
    }
    if parameters >= LARGE_PARAMETERS:
        values["retention.keep_merges"] = 4 * run.fragments
    return {path: value for path, value in values.items() if not _is_given(run, path)}


def _is_given(run: RunConfig, path: str) -> bool:
    table, key = path.split(".")
    return key in getattr(run, table).model_fields_set
