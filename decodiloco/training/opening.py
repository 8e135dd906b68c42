"""Creates a run of the built-in trainer, with the built-in GPT or the model of `model.from`.

The latter is loaded here, and what later processes need of it is stored.
"""

from __future__ import annotations

import tempfile
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from decodiloco.config import Config, RunConfig
from decodiloco.config.recipe import with_recipe
from decodiloco.config.resolving import with_defaults
from decodiloco.connect.backends import disk_folder
from decodiloco.errors import ConfigInvalid
from decodiloco.fragments.untrained import adapter_config
from decodiloco.merge.outer_steps.registry import check_outer
from decodiloco.open_run import open_fork, open_run
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.model_files import FOLDER, FROZEN, store_model_files
from decodiloco.training import hf_model, lora
from decodiloco.training.gpt import build_gpt
from decodiloco.training.hf_model import (
    CONFIG_FILE,
    check_causal,
    check_gradients,
    fresh_model,
    frozen_tensors,
    parse_model_config,
    pretrained_model,
)
from decodiloco.training.lora import base_files, weight_files
from decodiloco.training.optimizer import hidden_matrices
from decodiloco.training.text.data_set import find_data_set
from decodiloco.training.text.files import wait_out
from decodiloco.training.text.hf_source import (
    MODEL_FILES,
    config_for_tokenizer,
    fetch_folder,
    read_files,
    read_tokenizer,
    refusing,
)
from decodiloco.training.text.sample import prepare_text
from streams.errors import StreamExists, UsageError


def open_built_in_run(config: Config, exist_ok: bool) -> None:
    """Like `open_run`. An open run is compared with the config before any value is chosen."""
    check_outer(config.run)  # before a model is loaded
    try:
        if (config.run.model.source or config.run.training.recipe == "auto") and open_fork(config):
            return
        if config.run.model.source:
            open_run(*prepare_opening(config))
        else:
            run = with_recipe(config.run)
            open_run(config.model_copy(update={"run": run}), build_gpt(run.model))
    except StreamExists:
        if not exist_ok:
            raise


def prepare_opening(config: Config) -> tuple[Config, nn.Module]:
    """Loads the model and stores its files. Returns the completed config, and the model."""
    if config.run.model.files:
        raise ConfigInvalid("run.model.files is set when the run is created; leave it out")
    if config.run.model.lora and config.run.model.lora.load_in_4bit:
        hf_model.check_bitsandbytes()  # before a download
    found = find_data_set(config.run.training.data)
    source = find_source(config.run)
    config = config.model_copy(update={"run": source.run})
    model, weights = _adapted(config, source) if source.run.model.lora else _whole(source)
    check_causal(model)
    if config.run.training.optimizer == "muon":
        hidden_matrices(model)  # raises here what every learner would raise
    run, text_files = wait_out(
        lambda: prepare_text(config, found, model, source), config.run.times.orphan_seconds_max
    )
    from decodiloco.training.export.proof import exportable_files  # it imports transformers

    files = {FOLDER + name: each for name, each in exportable_files(source.files, model).items()}
    files |= {**weights, **text_files}
    with closing(open_store(config.here.store, config.here.store_endpoint)) as store:
        run = with_defaults(run, {"model.files": store_model_files(store, run.name, files)})
    return config.model_copy(update={"run": run}), model


@dataclass(frozen=True, slots=True)
class ModelSource:
    """What `model.from` names; for an adapter, `name` and `folder` are those of its base.

    `files` are config and tokenizer. `run` has the defaults that an adapter brings.
    """

    run: RunConfig
    name: str
    folder: Path
    tokenizer: Any
    files: dict[str, bytes]
    adapter: tuple[dict[str, Any], Path] | None


def find_source(run: RunConfig, with_weights: bool = True) -> ModelSource:
    """Downloads what is on the hub, and reads all but the weights."""
    name, other, is_fresh = run.model.source, run.training.tokenizer, run.model.weights == "fresh"
    assert name is not None
    with_weights, adapter = with_weights and not is_fresh, None
    folder = tokenizer_folder = fetch_folder("run.model.from", name, with_weights)
    if (folder / lora.ADAPTER_CONFIG).exists():
        run, values = lora.read_adapter(run, folder)
        adapter, name = (values, folder), values["base_model_name_or_path"]
        if values.get("revision") and not Path(name).is_dir():
            name = f"{name}@{values['revision']}"
        folder = fetch_folder("the adapter's base_model_name_or_path", name, with_weights)
        if not (tokenizer_folder / "tokenizer_config.json").exists():
            tokenizer_folder = folder
    if run.model.lora:
        run = with_defaults(run, {"training.lr": lora.LORA_LR})
    files = read_files(folder, MODEL_FILES)
    if CONFIG_FILE not in files:
        raise UsageError(
            f"run.model.from {name!r} has no {CONFIG_FILE}; name what `save_pretrained` wrote"
        )
    parse_model_config(files[CONFIG_FILE])  # otherwise the tokenizer gets the blame
    if other:
        tokenizer_folder = fetch_folder("run.training.tokenizer", other, False)
    tokenizer, tokenizer_files = read_tokenizer(tokenizer_folder, other or name)
    if is_fresh and other:  # the generation config has ids of the model's own tokenizer
        files = {CONFIG_FILE: config_for_tokenizer(files[CONFIG_FILE], tokenizer)}
    return ModelSource(run, name, folder, tokenizer, {**files, **tokenizer_files}, adapter)


def _whole(source: ModelSource) -> tuple[Any, dict[str, Any]]:
    """The model to train in full, and the model files with its untrained tensors."""
    if source.run.model.weights == "fresh":
        model = fresh_model(source.files[CONFIG_FILE], source.run.model.seed)
    else:
        model = pretrained_model(source.files[CONFIG_FILE], source.folder)
    return model, {FROZEN: frozen_tensors(model)}


def _adapted(config: Config, source: ModelSource) -> tuple[Any, dict[str, Any]]:
    """The model with its adapter, and the model files from which a learner builds it."""
    settings, folder = source.run.model.lora, source.folder
    assert settings is not None
    load = partial(pretrained_model, source.files[CONFIG_FILE], dtype=torch.bfloat16)
    base = load(folder)
    lora.check_names(settings, base)
    is_local = Path(source.name).expanduser().is_dir()
    name = str(folder.resolve()) if is_local else source.name.partition("@")[0]
    revision = None if is_local else folder.name  # the hub's cache names it by its commit
    is_stored = is_local or settings.store_base
    stored_bytes = sum(path.stat().st_size for path in weight_files(folder))
    if is_stored and stored_bytes > 3 * base.num_parameters():  # they are not 16 bits wide
        disk_folder(config).mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=disk_folder(config)) as narrow:
            base.save_pretrained(narrow)
            base = load(Path(narrow), in_4bit=settings.load_in_4bit)
            files = base_files(Path(narrow), None)
    else:
        if settings.load_in_4bit:
            del base
            base = load(folder, in_4bit=True)
        files = base_files(folder, None if is_stored else f"{name}@{revision}")
    values = source.adapter[0] if source.adapter else lora.new_adapter(settings)
    values = {**values, "base_model_name_or_path": name, "revision": revision}
    if settings.load_in_4bit:
        hf_model.check_quantized(base, values.get("modules_to_save") or ())
    advice = "name other layers in run.model.lora.targets, or train the whole model"
    with refusing(f"{type(base).__name__} fails with this adapter", advice):
        model = lora.with_adapter(base, values, "fp32", source.run.model.seed)
    check_gradients(model, advice)
    if source.adapter:
        lora.load_adapter(model, source.adapter[1])
    return model, {**files, lora.ADAPTER_FILE: str(adapter_config(model)).encode()}
