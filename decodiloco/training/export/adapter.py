"""A run's PEFT adapter: as the folder that PEFT loads, or merged into its base by PEFT."""

from __future__ import annotations

import copy
import json
import re
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import peft
import torch
from torch import nn

from decodiloco.errors import NotExportable
from decodiloco.fragments.layout import UntrainedTensor
from decodiloco.fragments.untrained import (
    checksums,
    frozen_difference,
    quantization_difference,
    quantization_like,
)
from decodiloco.training.export.model import ExportedModel, Notify
from decodiloco.training.export.template import (
    CAUSAL,
    Architecture,
    Template,
    build_on_meta,
    lazy_like,
    library_errors,
)
from decodiloco.training.export.transformers_model import (
    Trained,
    all_tensors,
    serving_files,
    transformers_model,
    wrapper_prefix,
)
from decodiloco.training.hf_model import check_bitsandbytes
from decodiloco.training.lora import INITS_THAT_KEEP_THE_BASE

_PREFIX = "base_model.model."  # of a PeftModel; `add_adapter` of transformers has none
_AUTO_CLASSES = {
    "CAUSAL_LM": CAUSAL,
    "SEQ_2_SEQ_LM": "AutoModelForSeq2SeqLM",
    "SEQ_CLS": "AutoModelForSequenceClassification",
    "TOKEN_CLS": "AutoModelForTokenClassification",
    "QUESTION_ANS": "AutoModelForQuestionAnswering",
    "FEATURE_EXTRACTION": "AutoModel",
}
_CANNOT_MERGE = "PEFT cannot merge this adapter; export it without --merged"
_ADVICE = (
    "name the model that the adapter was trained on with --like, or use `replay state -o FILE`"
)


class Adapter:
    """The trained tensors in their places in `base`, as the adapter_config.json `config` has them.

    Raises NotExportable unless each has a place, and each place of the adapter a tensor.
    """

    def __init__(self, config: Mapping[str, Any], base: Template, trained: Trained) -> None:
        if config.get("num_virtual_tokens"):
            raise NotExportable(
                f"adapters of type {config.get('peft_type')} cannot be exported; load "
                "`replay.state_at(RUN).parameters()` into the model and call `save_pretrained`"
            )
        self._config, self._base, self._trained = config, base, trained
        self._name = _adapter_name(trained)
        self._auto_class = _AUTO_CLASSES.get(config.get("task_type") or "")
        try:
            self._place(self._auto_class)
        except NotExportable:
            with suppress(NotExportable):  # a causal task on a model with its vision encoder
                return self._place(None if self._auto_class else CAUSAL)
            raise

    def exported(self) -> ExportedModel:
        """The adapter as `save_pretrained` of PEFT writes it. No weights of the base are read."""
        config = {**self._config, "inference_mode": True}
        if not config.get("task_type"):
            kind = self._kind
            config["auto_mapping"] = {
                "base_model_class": kind.__name__,
                "parent_library": kind.__module__,
            }
        tensors = [
            replace(each, name=self._saved_names.get(name, name))
            for name, each in self._tensors.items()
        ]
        files = serving_files(self._base)
        return ExportedModel(self._kind.__name__, config, files, tensors, is_adapter=True)

    def check_base(self, frozen: Sequence[UntrainedTensor], note: Notify) -> None:
        """Raises NotExportable if the loop had changed its base. Downloads no weights."""
        state, base = self._empty.state_dict(), self._base
        is_kept = self._config.get("init_lora_weights", True) in INITS_THAT_KEEP_THE_BASE
        stored = base.tensors() if is_kept and Path(base.description).is_dir() else {}
        if is_kept and not stored:
            note(f"only --merged compares the values of {base.description} with the run's base")
        for each in self._of_base(frozen):
            name_there = each.name.removeprefix(_PREFIX).replace(".base_layer", "")
            shape = tuple(state[each.name].shape)
            is_same = each.shape == shape
            if each.quantization:  # a Conv1D is transposed for it
                is_same = sorted(json.loads(each.quantization)["shape"]) == sorted(shape)
            elif self._is_codes(each):
                continue
            elif is_same and (found := stored.get(name_there)) and found.shape == each.shape:
                values = torch.from_numpy(found.read()).to(getattr(torch, each.dtype))
                is_same = each.rounded in (None, checksums(values, (0,) * values.ndim)[1])
            if not is_same:
                raise NotExportable(
                    f"{base.description} is not the base of this run: {name_there} differs; "
                    f"{_ADVICE}"
                )

    def check_loads(self) -> None:
        """PEFT renames tensors on loading, and for some layers loses its own."""
        state = {
            each.name: torch.empty(each.shape, device="meta") for each in self.exported().tensors
        }
        with _peft_errors("PEFT cannot load the adapter"):
            report = peft.set_peft_model_state_dict(self._empty, state, self._name)
        if lost := sorted(report.unexpected_keys):
            raise NotExportable(f"PEFT does not load {lost[0]} of its own adapter")

    def merged(
        self, folder: Path, frozen: Sequence[UntrainedTensor] | None, note: Notify
    ) -> ExportedModel:
        """The base in `folder` with the adapter merged in, in float32.

        Layers that the run had in 4 bits have their original values, and are merged as they are
        written. That gave a lower validation loss than the quantized values.
        Raises NotExportable if the base lacks the values of `frozen`, which the run recorded.
        """
        expected = self._of_base(frozen or ())
        records = self._4bit_records(expected)
        dtypes = {json.loads(each)["dtype"] for each in records.values()}
        for dtype in sorted(dtypes) or ("float32", "bfloat16"):  # learners may have rounded it
            model, difference = self._load(folder, getattr(torch, dtype), expected)
            if difference is None:
                break
            model = None  # frees it
        else:
            raise NotExportable(
                f"{self._base.description} is not the base of this run: {difference}; {_ADVICE}"
            )
        if frozen is None:
            note(f"the run has no record of its base; {self._base.description} is not checked")
        for name, tensor in self._tensors.items():
            model.get_parameter(name).data = torch.from_numpy(tensor.read())
        _untie(model)  # an update of the head must not reach the embedding
        pending = {}
        for name in records:
            path = name.removesuffix(".weight").removesuffix(".base_layer")
            layer = model.get_submodule(path)
            model.set_submodule(path, plain := getattr(layer, "base_layer", layer))
            for key, _ in plain.named_parameters():
                read = partial(_merged_layer, layer, key)
                pending[f"{path}.{key}".removeprefix(_PREFIX)] = read
        with _peft_errors(_CANNOT_MERGE):
            base = model.merge_and_unload()
        state = base.state_dict(keep_vars=True)
        for name, kept in self._tied.items():
            if state[name].equal(state[kept]):
                _set_parameter(base, name, state[kept])
        whole = all_tensors(base)
        tensors = [
            lazy_like(x.name, state[x.name], pending[x.name]) if x.name in pending else x
            for x in whole.tensors
        ]
        merged = replace(whole, tensors=tensors)
        return transformers_model(self._base, merged, [self._auto_class], note)

    def _of_base(self, frozen: Sequence[UntrainedTensor]) -> list[UntrainedTensor]:
        """The run's frozen parameters that the adapted base has, by their names in it."""
        inside = (x for x in frozen if x.name.startswith(self._prefix) and not x.is_buffer)
        named = ((self._names.get(x.name.removeprefix(self._prefix)), x) for x in inside)
        return [each._replace(name=name) for name, each in named if name]

    def _is_codes(self, each: UntrainedTensor) -> bool:
        """An older run has no record of a quantization. 4-bit codes are one column of any dtype."""
        is_column = each.shape[1:] == (1,) != self._empty.get_parameter(each.name).shape[1:]
        return is_column or each.dtype in ("int8", "uint8")

    def _4bit_records(self, frozen: Sequence[UntrainedTensor]) -> dict[str, str]:
        records = {each.name: each.quantization for each in frozen if self._is_codes(each)}
        for name, record in records.items():
            if "blocksize" not in json.loads(record or "{}"):
                raise NotExportable(
                    f"{name} is quantized, and the run has no record of 4 bits by which --merged "
                    "could check it; export the adapter, and call PEFT's `merge_and_unload`"
                )
            check_bitsandbytes()
        return records

    def _place(self, auto_class: str | None) -> None:
        base = build_on_meta(self._base, auto_class)
        self._auto_class, self._kind, self._tied = auto_class, type(base), Architecture(base).tied
        self._base_config = copy.deepcopy(base.config)
        with torch.device("meta"):  # some initializations compute with the base's values
            model = self._attach(
                base, {"init_lora_weights": True} if "init_lora_weights" in self._config else {}
            )
        self._empty, state = model, model.state_dict(keep_vars=True)
        names = {name.removeprefix(_PREFIX): name for name in state} | {
            name: name for name in state
        }
        trained = [each.name for each in self._trained.tensors]
        self._prefix = wrapper_prefix(
            [x for x in trained if f".{self._name}" in x] or trained, names
        )
        self._names, self._tensors = names, {}
        where = f"{self._kind.__name__} of {self._base.description}"
        for tensor in self._trained.tensors:
            if (name := names.get(tensor.name.removeprefix(self._prefix))) is None:
                raise NotExportable(f"{where} has no place for tensor {tensor.name}; {_ADVICE}")
            if tensor.shape != (shape := tuple(state[name].shape)):
                raise NotExportable(
                    f"tensor {tensor.name} has shape {tensor.shape} in the run, but {shape} in "
                    f"{where}; {_ADVICE}"
                )
            self._tensors[name] = tensor
        marks = {name: torch.empty(0) for name in state}  # tied tensors get one each
        with _peft_errors(f"PEFT cannot save this adapter of {where}"):
            saved = peft.get_peft_model_state_dict(
                model, marks, self._name, save_embedding_layers=False
            )
        live_names = {id(mark): name for name, mark in marks.items()}
        self._saved_names = {live_names[id(mark)]: name for name, mark in saved.items()}
        if missing := sorted(self._saved_names.keys() - self._tensors.keys()):
            raise NotExportable(
                f"the adapter has tensor {missing[0]} in {where}, which the run does not train; "
                f"{_ADVICE}"
            )

    def _attach(self, base: Any, changes: Mapping[str, Any]) -> Any:
        with _peft_errors(f"PEFT cannot put the adapter on {self._base.description}"):
            fields = {**copy.deepcopy(self._config), **changes, "inference_mode": False}
            return peft.get_peft_model(base, peft.PeftConfig.from_peft_type(**fields), self._name)

    def _load(
        self, folder: Path, dtype: torch.dtype, frozen: Sequence[UntrainedTensor]
    ) -> tuple[Any, str | None]:
        """The base with an untrained adapter, and its first difference from `frozen`.

        It is in float32, but for the matrices that the run had quantized.
        """
        with _peft_errors(f"the weights of {self._base.description} cannot be loaded"):
            base = self._kind.from_pretrained(
                folder, config=self._base_config, dtype=dtype, use_safetensors=True
            )
        records = {each.name: each.quantization for each in frozen if each.quantization}
        model = self._attach(base if records else base.float(), {})
        for name, parameter in model.named_parameters():
            parameter.data = parameter.data if name in records else parameter.data.float()
        for name, record in records.items():
            layer = model.get_submodule(name.removesuffix(".weight"))
            matrix = layer.weight.data if isinstance(layer, nn.Linear) else layer.weight.data.T
            own = quantization_like(matrix, record)
            if difference := quantization_difference(own, record):
                return model, f"{name} {difference}"
        expected = [each for each in frozen if not each.quantization]
        for each in expected:
            parameter = model.get_parameter(each.name).requires_grad_(False)
            parameter.data = parameter.data.to(getattr(torch, each.dtype)).float()
        return model, frozen_difference(expected, model)


def _merged_layer(original: Any, key: str) -> torch.Tensor:
    """A parameter of a layer in float32, with its adapter, if any, merged in."""
    layer = copy.deepcopy(original).float()
    plain: nn.Module = getattr(layer, "base_layer", layer)
    if plain is not layer:
        with _peft_errors(_CANNOT_MERGE):
            layer.merge()
    return plain.get_parameter(key)


def _adapter_name(trained: Trained) -> str:
    """PEFT has it in the name of each tensor: `lora_A.default.weight`."""
    found = (
        re.search(r"\.(?:lora_\w+|modules_to_save)\.([^.]+)", each.name) for each in trained.tensors
    )
    return next((match[1] for match in found if match), "default")


def _untie(model: nn.Module) -> None:
    seen = set()
    for name, parameter in list(model.named_parameters(remove_duplicate=False)):
        if id(parameter) in seen:
            _set_parameter(model, name, nn.Parameter(parameter.detach().clone()))
        seen.add(id(parameter))


def _set_parameter(model: nn.Module, name: str, parameter: nn.Parameter) -> None:
    path, _, attribute = name.rpartition(".")
    setattr(model.get_submodule(path), attribute, parameter)


@contextmanager
def _peft_errors(what: str) -> Iterator[None]:
    """PEFT's warnings concern training, or the tied weights that `merged` handles."""
    with library_errors(what), warnings.catch_warnings(action="ignore"):
        yield
