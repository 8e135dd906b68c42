"""The source of all that a run does not train: config, tokenizer, buffers, frozen parameters.

`Architecture` is a transformers model without memory: which tensors it has, and how checkpoints
name them. transformers 5 renames and fuses tensors on loading, such as the experts of a mixture.
Checkpoints keep the original form, which transformers 4 and inference servers read.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
import transformers
from safetensors import safe_open
from safetensors.torch import load

from decodiloco.errors import NotExportable
from decodiloco.store.run.model_files import FROZEN, ModelFiles
from decodiloco.training.export.model import (
    ADAPTER_CONFIG,
    CONFIG,
    DTYPES,
    WEIGHTS,
    WEIGHTS_INDEX,
    LazyTensor,
    Piece,
    encode_json,
)
from decodiloco.training.text.hf_source import (
    MODEL_FILES,
    TOKENIZER_FILES,
    fetch_folder,
    read_files,
)
from streams.errors import Failure

CAUSAL = "AutoModelForCausalLM"

Tensors = dict[str, torch.Tensor]


@dataclass(frozen=True, slots=True)
class Template:
    """`tensors` may download weights, so it is called only if the run lacks a tensor.

    They are in checkpoint form if `is_checkpoint`, or else as in the model's state dict.
    """

    description: str
    files: Mapping[str, bytes]
    tensors: Callable[[], Mapping[str, LazyTensor]]
    is_checkpoint: bool = False

    def with_config(self, fields: Mapping[str, Any]) -> Template:
        return replace(self, files={**self.files, CONFIG: encode_json(fields)})

    def read_json(self, name: str) -> dict[str, Any]:
        if name not in self.files:
            raise NotExportable(f"{self.description} has no {name}; `save_pretrained` writes it")
        with library_errors(f"{name} of {self.description} is not a JSON object"):
            return {**json.loads(self.files[name])}


def stored_template(files: ModelFiles) -> Template:
    """What the built-in trainer stored when it created the run."""

    def tensors() -> dict[str, LazyTensor]:
        frozen = load(files.read(FROZEN))
        return {name: lazy_like(name, each, each.detach) for name, each in frozen.items()}

    return Template("the run's initial model", files.folder(), cache(tensors))


def named_template(name: str, setting: str = "--like") -> Template:
    """A folder, or else a model on the hub. `setting` is where the name comes from."""
    folder = fetch_folder(setting, name, with_weights=False)
    files = read_files(folder, (*MODEL_FILES, *TOKENIZER_FILES, ADAPTER_CONFIG))
    weights = partial(fetch_folder, setting, name, with_weights=True)
    return Template(name, files, cache(lambda: _checkpoint_tensors(weights())), is_checkpoint=True)


def lazy_like(name: str, like: torch.Tensor, read: Callable[[], torch.Tensor]) -> LazyTensor:
    """A tensor with the shape of `like`, and its dtype; narrow floats become float32."""
    dtype = torch.float32 if like.dtype in (torch.bfloat16, torch.float16) else like.dtype
    dtype_name = str(dtype).removeprefix("torch.")
    if dtype_name not in DTYPES:
        raise NotExportable(f"tensor {name} has dtype {dtype_name}, which cannot be exported")

    def pieces() -> Iterator[Piece]:
        yield read().detach().to(dtype).numpy()

    return LazyTensor(name, tuple(like.shape), pieces, dtype_name)


@contextmanager
def library_errors(what: str) -> Iterator[None]:
    """Raises NotExportable for the errors of Hugging Face's libraries, which share no class."""
    try:
        yield
    except Failure:
        raise
    except Exception as error:
        raise NotExportable(f"{what}: {' '.join(str(error).split())[:400]}") from None


def _checkpoint_tensors(folder: Path) -> dict[str, LazyTensor]:
    tensors = {}
    with library_errors(f"the weights of {folder} cannot be read"):
        for path in _weight_files(folder):
            with safe_open(path, "pt") as file:
                for key in list(file.keys()):
                    mapped = file.get_tensor(key)  # memory-mapped: no data is read yet
                    tensors[key] = lazy_like(key, mapped, partial(_read_tensor, path, key))
    return tensors


def _weight_files(folder: Path) -> list[Path]:
    if (folder / WEIGHTS).exists():
        return [folder / WEIGHTS]
    if (folder / WEIGHTS_INDEX).exists():
        names = json.loads((folder / WEIGHTS_INDEX).read_bytes())["weight_map"].values()
        return [folder / name for name in sorted(set(names))]
    return []


def _read_tensor(path: Path, key: str) -> torch.Tensor:
    with library_errors(f"{path} cannot be read"), safe_open(path, "pt") as file:
        tensor: torch.Tensor = file.get_tensor(key)
        return tensor


@dataclass(frozen=True, slots=True)
class Conversion:
    """Meta tensors as the model has them, and as a checkpoint stores the same values."""

    in_model: Tensors
    in_checkpoint: Tensors
    is_renaming: bool = False


class Architecture:
    """The tensors of a model from `build_on_meta`.

    `tied` maps the names that a checkpoint omits to the name that it keeps.
    """

    def __init__(self, model: Any) -> None:
        self.model = model
        self.name = type(self.model).__name__
        self.tied: dict[str, str] = {}
        self._tensors: Tensors = {}
        state = self.model.state_dict(keep_vars=True)
        followers = getattr(self.model, "all_tied_weights_keys", ())
        kept_names: dict[int, str] = {}
        for name in sorted(state, key=lambda name: name in followers):
            kept = kept_names.setdefault(id(state[name]), name)
            if kept != name:
                self.tied[name] = kept
            elif name not in (self.model._keys_to_ignore_on_save or ()):
                self._tensors[name] = state[name]

    def to_checkpoint(self, tensors: Mapping[str, torch.Tensor]) -> Tensors:
        """Converts as `save_pretrained` does. A tensor that is only renamed keeps its identity."""
        if transformers.__version__.startswith("4."):
            return dict(tensors)
        from transformers.core_model_loading import revert_weight_conversion

        with library_errors(f"transformers cannot convert {self.name} to its checkpoint format"):
            return dict(revert_weight_conversion(self.model, dict(tensors)))

    def conversions(self) -> list[Conversion]:
        """One per tensor that is only renamed or holds experts; one for the rest of each layer."""
        whole = self.to_checkpoint(self._tensors)
        renamed = {id(tensor): name for name, tensor in whole.items()}
        conversions = []
        groups: dict[str, Tensors] = {}
        for name, tensor in self._tensors.items():
            if id(tensor) in renamed:
                conversions.append(Conversion({name: tensor}, {renamed[id(tensor)]: tensor}, True))
            else:
                layer = re.match(r".*?\.\d+\.", name)
                key = name if ".experts." in name else layer[0] if layer else ""
                groups.setdefault(key, {})[name] = tensor
        conversions += [Conversion(each, self.to_checkpoint(each)) for each in groups.values()]
        if sorted(name for each in conversions for name in each.in_checkpoint) != sorted(whole):
            raise NotExportable(
                f"checkpoints of {self.name} cannot be written layer by layer; load "
                "`replay.state_at(RUN).parameters()` into the model and call `save_pretrained`"
            )
        return conversions

    def keeps_dtype(self, name: str) -> bool:
        """Whether a tensor is a buffer, or a parameter that is float32 in a 16-bit model too."""
        patterns = getattr(self.model, "_keep_in_fp32_modules_strict", None) or ()
        is_buffer = not isinstance(self._tensors[name], torch.nn.Parameter)
        return is_buffer or any(pattern in name for pattern in patterns)


def parse_config(template: Template) -> Any:
    """The config object of transformers. No remote code is run."""
    fields = template.read_json(CONFIG)
    if fields.get("quantization_config"):
        raise NotExportable(f"{template.description} is quantized; name the original with --like")
    with library_errors(_cannot_build(template)), TemporaryDirectory() as folder:
        Path(folder, CONFIG).write_bytes(encode_json(fields))
        return transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)


def build_on_meta(template: Template, auto_class: str | None) -> Any:
    """The model that an auto class of transformers builds, or else the config's own."""
    config = parse_config(template)
    options = {"attn_implementation": "eager", "dtype": torch.float32}
    with library_errors(_cannot_build(template)), torch.device("meta"):
        if auto_class or not config.architectures:
            loader = getattr(transformers, auto_class or CAUSAL)
            return loader.from_config(config, trust_remote_code=False, **options)
        if kind := getattr(transformers, config.architectures[0], None):
            return kind._from_config(config, **options)
    raise NotExportable(
        f"{_cannot_build(template)}: set `architectures` in {CONFIG} to one of its classes"
    )


def _cannot_build(template: Template) -> str:
    return (
        f"transformers {transformers.__version__} cannot build the model of {template.description}"
    )
