"""The source of all that a run does not train: config, tokenizer, buffers, frozen parameters."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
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
    """What the built-in trainer stored when it opened the run."""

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
