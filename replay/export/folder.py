"""Writes a Hugging Face folder. It has its config file only when it is complete."""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path

from decodiloco.process.progress import ReportProgress
from decodiloco.training.export.model import (
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
    CONFIG,
    WEIGHTS,
    WEIGHTS_INDEX,
    ExportedModel,
    LazyTensor,
    encode_json,
)
from replay.errors import Unwritable
from replay.state.weights_file import write_weights
from streams.errors import UsageError

STAGING = ".unfinished-export"


@contextmanager
def staged_folder(folder: Path) -> Iterator[Path]:
    """Yields an empty folder whose files move into `folder` on success, and vanish on failure.

    It lies inside `folder`, which may be a mount point. The files of a killed export are deleted.
    """
    staging = folder / STAGING
    try:
        with ExitStack() as stack:
            is_new = not folder.exists()
            folder.mkdir(parents=True, exist_ok=True)
            descriptor = os.open(folder, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            others = {path.name for path in folder.iterdir()} - {STAGING, "lost+found"}
            if others:
                raise UsageError(
                    f"folder {folder} is not empty (it has {min(others)}); delete it, or name "
                    "another one with -o"
                )
            if is_new:
                stack.callback(_remove_if_empty, folder)
            shutil.rmtree(staging, ignore_errors=True)
            staging.mkdir()
            stack.callback(shutil.rmtree, staging, ignore_errors=True)
            yield staging
            _move_files(staging, folder)
    except BlockingIOError:
        raise Unwritable(f"folder {folder}: another export is writing it") from None
    except OSError as error:
        raise Unwritable(f"folder {folder}: {error}; name another one with -o") from None


def _move_files(staging: Path, folder: Path) -> None:
    """Moves the config last, so that a folder with a config is complete."""
    for path in sorted(staging.iterdir(), key=lambda path: path.name in (CONFIG, ADAPTER_CONFIG)):
        path.rename(folder / path.name)


def write_model(
    folder: Path,
    model: ExportedModel,
    origin: Mapping[str, object],
    shard_bytes_max: int,
    report_progress: ReportProgress,
) -> list[str]:
    """Writes a Hugging Face model folder, and returns the names of its files. Raises OSError."""
    shards = _split(model.tensors, shard_bytes_max)
    if model.is_adapter:  # PEFT reads a single file
        shards = {ADAPTER_WEIGHTS: list(model.tensors)}
    files = dict(model.files)
    if model.config:
        files[ADAPTER_CONFIG if model.is_adapter else CONFIG] = encode_json(model.config)
    if len(shards) > 1:
        index = {
            "metadata": {"total_size": sum(tensor.size_bytes for tensor in model.tensors)},
            "weight_map": {tensor.name: name for name, shard in shards.items() for tensor in shard},
        }
        files[WEIGHTS_INDEX] = encode_json(index)
    for name, payload in files.items():
        assert ".." not in Path(name).parts and not Path(name).is_absolute(), name
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_bytes(payload)
    done = count(1)
    total = len(model.tensors)
    for name, shard in shards.items():
        write_weights(folder / name, shard, origin, lambda: report_progress(next(done), total))
    return sorted([*files, *shards])


def _split(tensors: Sequence[LazyTensor], shard_bytes_max: int) -> dict[str, list[LazyTensor]]:
    """Packs the tensors into shards, by file name. One above the limit gets a file of its own."""
    shards: list[list[LazyTensor]] = []
    free_bytes = -1  # so that even an empty first tensor starts a shard
    for tensor in tensors:
        if tensor.size_bytes > free_bytes:
            shards.append([])
            free_bytes = shard_bytes_max
        shards[-1].append(tensor)
        free_bytes -= tensor.size_bytes
    if len(shards) == 1:
        return {WEIGHTS: shards[0]}
    return {
        f"model-{number:05}-of-{len(shards):05}.safetensors": shard
        for number, shard in enumerate(shards, 1)
    }


def _remove_if_empty(folder: Path) -> None:
    with suppress(OSError):
        folder.rmdir()
