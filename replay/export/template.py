"""The source of all that a run does not train: config, tokenizer, buffers, frozen parameters."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import snapshot_download
from safetensors import safe_open
from safetensors.torch import load

from decodiloco.store.run.model_files import FROZEN, ModelFiles
from replay.errors import NotExportable
from replay.export.folder import WEIGHTS, WEIGHTS_INDEX
from replay.export.model import CONFIG, GENERATION_CONFIG
from replay.state.weights_file import DTYPES, LazyTensor, Piece
from streams.errors import Failure

_FILES = (
    CONFIG, GENERATION_CONFIG, "tokenizer*", "vocab*", "merges.txt", "*.model", "*.spm",
    "*.tiktoken", "special_tokens_map.json", "added_tokens.json", "normalizer.json",
    "chat_template.*", "*processor_config.json",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Template:
    """`tensors` may download weights, so it is called only if the run lacks a tensor.

    They are in checkpoint form if `is_checkpoint`, or else as in the model's state dict.
    """

    description: str
    files: Mapping[str, bytes]
    tensors: Callable[[], Mapping[str, LazyTensor]]
    is_checkpoint: bool = False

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


def named_template(name: str) -> Template:
    """A folder, or else a model on the hub."""
    folder = _local_folder(name, _FILES)
    with library_errors(f"--like {name}"):
        paths = sorted(path for pattern in _FILES for path in folder.glob(pattern))
        files = {path.name: path.read_bytes() for path in paths if path.is_file()}
    return Template(name, files, cache(partial(_checkpoint_tensors, name)), is_checkpoint=True)


def lazy_like(name: str, like: torch.Tensor, read: Callable[[], torch.Tensor]) -> LazyTensor:
    """A tensor with the shape of `like`, and its dtype; narrow floats become float32."""
    dtype = torch.float32 if like.dtype in (torch.bfloat16, torch.float16) else like.dtype
    dtype_name = str(dtype).removeprefix("torch.")
    if dtype_name not in DTYPES:
        raise NotExportable(f"tensor {name} has dtype {dtype_name}, which cannot be exported")

    def pieces() -> Iterator[Piece]:
        yield read().to(dtype).numpy()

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


def _local_folder(name: str, patterns: Sequence[str]) -> Path:
    with library_errors(f"--like {name} is not a folder, and cannot be read from the hub"):
        if Path(name).is_dir():
            return Path(name)
        if name.startswith(("/", ".")) or Path(name).exists():
            raise NotExportable(f"--like {name}: no such folder")
        return Path(snapshot_download(name, allow_patterns=list(patterns), ignore_patterns="*/*"))


def _checkpoint_tensors(name: str) -> dict[str, LazyTensor]:
    folder = _local_folder(name, (WEIGHTS, WEIGHTS_INDEX, "model*-of-*.safetensors"))
    tensors = {}
    with library_errors(f"the weights of {name} cannot be read"):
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
