"""Times what a learner does to a fragment on its way up and down, with the learner's own code."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

import torch

from decodiloco.config import RunConfig
from decodiloco.learner.device_link import HostTensors
from decodiloco.learner.tensors.anchors import Arrays, HostCopy, add_progress
from decodiloco.learner.tensors.delta import encode_delta
from decodiloco.store.backends.disk import DiskStore
from decodiloco.store.formats import rotated_loading
from decodiloco.store.formats.patches import apply_patches
from decodiloco.store.formats.tensors import PreparedBlob, TensorBlob, read_tensors


def time_up(run: RunConfig, anchor: Arrays, live: Arrays) -> tuple[PreparedBlob, float]:
    """The delta, and the CPU seconds of copying and coding it with an earlier one's residual."""
    base, copy = _tensors(anchor), _tensors(live)
    if max(each.size for each in live.values()) >= rotated_loading.LARGE_ELEMENTS_MIN:
        with suppress(Exception):  # a learner then codes without the compiled loops, too
            rotated_loading.load()
    pair, codec = HostCopy(base, copy), run.codecs.delta
    _, residual = encode_delta(pair, codec, [] if run.codecs.feeds_back else None, True)
    began_seconds = time.process_time()
    pair = HostCopy(base, HostTensors({name: each.clone() for name, each in copy.items()}))
    delta, _ = encode_delta(pair, codec, [residual] if residual else None, True)
    return delta, time.process_time() - began_seconds


def time_down(version: TensorBlob, patches: list[TensorBlob], live: Arrays, folder: Path) -> float:
    """The CPU seconds of patching a version, writing it to the disk, and adopting it."""
    disk, began_seconds = DiskStore(folder, "checkpoint"), time.process_time()
    patched = apply_patches(version, patches)
    disk.put("version", patched.parts)
    merged = _tensors(read_tensors(disk, "version", patched.manifest))
    add_progress(_tensors(live), merged, merged)
    return time.process_time() - began_seconds


def _tensors(arrays: Arrays) -> HostTensors:
    return HostTensors({name: torch.from_numpy(each) for name, each in arrays.items()})
