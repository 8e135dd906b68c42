"""Finds what a run does not train: stored with it, named by its adapter, or named by `--like`."""

from __future__ import annotations

import json
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from decodiloco.process.progress import Notify
from decodiloco.training.export.model import ADAPTER_CONFIG, CONFIG, ExportedModel, LazyTensor
from decodiloco.training.export.template import CAUSAL, Template, named_template, stored_template
from decodiloco.training.export.transformers_model import Trained, transformers_model
from decodiloco.training.lora import base_folder
from decodiloco.training.text.hf_source import fetch_folder
from replay.errors import NotExportable
from replay.state.rebuilt_state import StateAt

PEFT_PREFIX = "base_model.model."  # before the names of the base model
CLASS_IN_CONFIG = None  # in place of an auto class: the class that the model's config names


def run_model(state: StateAt, like: str | None, note: Notify, merged: bool) -> ExportedModel:
    """Builds a run's transformers model, or its PEFT adapter, from the trained tensors.

    A template supplies the config and the untrained tensors. It is the model named `like`, or the
    one stored with the run. With `merged`, an adapter is merged into its base model.
    """
    names = [(tensor.name, *tensor.aliases) for tensor in state.opening.layout.model_tensors]
    trained = Trained(state.lazy_parameters(), names)
    named = None if like is None else named_template(like)
    is_like_an_adapter = named and ADAPTER_CONFIG in named.files and CONFIG not in named.files
    if state.opening.adapter or is_like_an_adapter:
        model = _adapter(state, named, trained, note, merged)
        is_scripted = state.opening.run.is_scripted
        return _with_statistics(model, state.lazy_statistics(note), note) if is_scripted else model
    if state.opening.run.is_scripted:  # its model may have running statistics, as of BatchNorm
        statistics = state.lazy_statistics(note)
        names += [(tensor.name,) for tensor in statistics]
        trained = Trained([*trained.tensors, *statistics], names)
    classes_to_try: list[str | None] = [CLASS_IN_CONFIG]
    if config := state.opening.model_config:
        # The run's own config counts, since that of `like` may be for another head.
        template = (named or _script_template(state)).with_config(json.loads(config))
    elif named is None:  # the built-in trainer has loaded it, as a causal language model
        template = stored_template(state.model_files())
        classes_to_try = [CAUSAL]
    else:
        template = named
        # A script may have loaded only the language model of one that also has a vision encoder.
        if "text_config" in named.read_json(CONFIG):
            classes_to_try.append(CAUSAL)
    return transformers_model(template, trained, classes_to_try, note)


def _with_statistics(
    model: ExportedModel, statistics: list[LazyTensor], note: Notify
) -> ExportedModel:
    """Replaces the model's running statistics (BatchNorm's, say) by the trained ones.

    Training an adapter changes those of its base. A note names any that the export has no place
    for.
    """
    by_name = {tensor.name.removeprefix(PEFT_PREFIX): tensor for tensor in statistics}
    tensors = [
        replace(by_name.pop(tensor.name, tensor), name=tensor.name) for tensor in model.tensors
    ]
    if by_name:
        note(
            f"the export omits {len(by_name)} running statistics that training has changed, such "
            f"as {min(by_name)}; `replay state -o FILE` writes them"
        )
    return replace(model, tensors=tensors)


def _script_template(state: StateAt) -> Template:
    """An empty source of untrained tensors, for a script's model without `--like`.

    Raises NotExportable if the model has such tensors.
    """
    if untrained := state.opening.untrained:
        raise NotExportable(
            f"run {state.run} does not hold {untrained[0].name}, which its script did not train; "
            f"name the hub model or folder of {state.opening.model_name} with --like"
        )
    return Template("the script's model", files={}, tensors=dict)


def _adapter(
    state: StateAt, like: Template | None, trained: Trained, note: Notify, merged: bool
) -> ExportedModel:
    """The run's PEFT adapter, or with `merged` its base model with the adapter merged in.

    The base is the one stored with the run, else `like`, else the one that the adapter names.
    """
    if not find_spec("peft"):
        raise NotExportable(f"run {state.run} trains an adapter: pip install 'decodiloco[hf]'")
    from decodiloco.training.export.adapter import Adapter

    config: dict[str, Any] = json.loads(state.opening.adapter or "{}")
    if like and not config:
        config = like.read_json(ADAPTER_CONFIG)
    is_stored = like is None and bool(state.opening.run.model.files)
    if is_stored:
        base = stored_template(state.model_files())
    elif like and CONFIG in like.files:
        base = like
        # The exported config names this base: a local folder, or a hub model as name@revision.
        folder = Path(like.description).expanduser()
        name, _, revision = like.description.partition("@")
        if folder.is_dir():
            name = str(folder.resolve())
            revision = ""
        config |= {"base_model_name_or_path": name, "revision": revision or None}
    else:
        # `like`, if given, is the adapter's saved folder, whose files go before those of its base.
        base = _named_base(config, state.run)
        base = replace(base, files={**base.files, **(like.files if like else {})})
    adapter = Adapter(config, base, trained)
    if not merged:
        name = config.get("base_model_name_or_path") or ""
        if any(tensor.quantization for tensor in state.opening.untrained or ()):
            note("the adapter was trained on a quantized base; quantize yours, or use --merged")
        if not is_stored:
            adapter.check_base(state.opening.untrained or (), note)
        elif name.startswith("/") and not Path(name).is_dir():
            note(f"the adapter names its base {name}, which is gone; --merged uses the run's copy")
        return adapter.exported()
    if is_stored:
        folder = base_folder(state.model_files())
    else:
        folder = fetch_folder("the adapter's base", base.description, with_weights=True)
    return adapter.merged(folder, state.opening.untrained, note)


def _named_base(config: dict[str, Any], run: str) -> Template:
    """The base model that an adapter's config names. Raises NotExportable if it is not found."""
    name = config.get("base_model_name_or_path")
    revision = config.get("revision")
    is_missing_folder = name and name.startswith(("/", ".")) and not Path(name).is_dir()
    if not name or is_missing_folder:
        problem = f"its base {name} is not on this machine" if name else "does not name its base"
        raise NotExportable(
            f"run {run} trains an adapter, and {problem}; name that model with --like, or use "
            "`replay state -o FILE`"
        )
    is_pinned = revision and not Path(name).is_dir()
    return named_template(f"{name}@{revision}" if is_pinned else name, "the adapter's base")
