"""Codes a delta and applies a patch of one fragment, with whichever release is on PYTHONPATH.

As a program, its first input line has a folder and the shapes. For each further line, a number of
threads, it does both once and prints what they took.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from decodiloco.fragments.part import local_tensor, part_of
from decodiloco.learner.disk import Disk
from decodiloco.learner.jobs import FetchJob
from decodiloco.learner.machine.state import FetchVersion, Patch
from decodiloco.learner.tensors.model import LearnerTensors
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.process import kernel_loading
from decodiloco.process.logs import get_logger
from decodiloco.store.backends.local import DiskStore, LocalStore
from decodiloco.store.formats.tensors import encode_tensors, open_tensors
from decodiloco.store.keys import patch_key
from tests.support.stepped_run import SteppedRun, plain_run

Shapes = Mapping[str, tuple[int, ...]]


class Weights(nn.Module):
    def __init__(self, shapes: Shapes) -> None:
        super().__init__()
        for name, shape in shapes.items():
            setattr(self, name.replace(".", "_"), nn.Parameter(torch.empty(shape)))

    def forward(self) -> None: ...


def add_noise(model: nn.Module, seed: int, scale: float, kept: float = 1.0) -> nn.Module:
    """The same values under any sharding."""
    draw = torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        noise = torch.randn(parameter.shape, generator=draw)[part_of(parameter).slices]
        local = local_tensor(parameter)
        (local if kept else local.zero_()).add_(noise, alpha=scale)
    return model


def user_model(model: nn.Module) -> UserModel:
    return UserModel(model, (torch.optim.SGD(model.parameters()),))


def open_disk(folder: Path, name: str = "") -> Disk:
    return Disk(DiskStore(folder / "disk", "trial/checkpoint/"), get_logger("learner"), name)


class OneFragment:
    """A store with version 0 and a patch. `measure` times a learner that has a residual."""

    def __init__(self, folder: Path, shapes: Shapes) -> None:
        kernel_loading.load_codecs()
        self.store, model = LocalStore(folder / "store"), add_noise(Weights(shapes), 0, 0.02, 0)
        run = plain_run(fragments=1, codecs={"delta": "q4"}, adoption={"carry": True})
        self.opening = SteppedRun(run, model, self.store).opening
        arrays = {name: each.detach().numpy() for name, each in model.named_parameters()}
        steps = {name: np.roll(each, 1) * np.float32(0.01) for name, each in arrays.items()}
        patch = encode_tensors(steps, "q4")
        del steps
        key = patch_key(run.name, 0, 1, patch.manifest)
        self.store.put(key, patch.parts)
        for name, array in arrays.items():
            array += open_tensors(self.store, key, patch.manifest).read(name)
        first, second = self.opening.fragments[0], encode_tensors(arrays, "fp32").manifest
        self._first = FetchVersion(0, 0, first)
        self._second = FetchVersion(0, 1, second, patches=(Patch(first, patch.manifest),))

    def prepare(self, tensors: Any, disk: Disk, train: Callable[[], object]) -> None:
        self._tensors, self._disk = tensors, disk
        tensors.adopt(0, self._fetch(self._first).arrays, None, overwrite=True)
        train()
        self._copy = tensors.copy(0, 1)
        self._residual = tensors.encode_delta(0, self._copy, "q4", [])[1]

    def measure(self, mark: Callable[[str], None]) -> str:
        """Calls `mark` before and after each direction. Returns the delta's digest."""
        activity = [True] if hasattr(self._tensors, "threads") else []  # 0.3 does not count it
        mark("")
        delta = self._tensors.encode_delta(0, self._copy, "q4", [self._residual], *activity)[0]
        mark("up")
        fetched = self._fetch(self._second)
        mark("down")
        assert not fetched.version_bytes, "the patch was not used"
        del fetched
        self._disk.keep_only("trial/", ())
        self._fetch(self._first)
        return str(delta.manifest.digest.hex())

    def _fetch(self, command: FetchVersion) -> Any:
        return FetchJob(self._tensors, command, self._disk).run_on(self.store)


class Marks(dict[str, float]):
    """The time from each mark to the next, under the name of the later one."""

    _before = 0.0, 0.0

    def __call__(self, name: str) -> None:
        now = time.process_time(), time.perf_counter()
        self[f"{name} cpu"], self[f"{name} wall"] = np.subtract(now, self._before).tolist()
        self._before = now


def main() -> None:
    torch.set_num_threads(1)
    folder, shapes = json.loads(sys.stdin.readline())
    fragment, model = OneFragment(Path(folder), shapes), Weights(shapes)
    tensors = LearnerTensors(fragment.opening, user_model(model))
    fragment.prepare(tensors, open_disk(Path(folder)), lambda: add_noise(model, 1, 0.001))
    print(json.dumps({}), flush=True)
    for line in sys.stdin:
        if hasattr(tensors, "threads"):
            tensors.threads = json.loads(line)
        os.sync()  # writing back the last turn's files would take one of the cores
        digest = fragment.measure(marks := Marks())
        print(json.dumps(marks | {"digest": digest}), flush=True)


if __name__ == "__main__":
    main()
