"""What a copy, an adoption and a checkpoint cost the training thread, with 1 B bf16 parameters.

24 fragments, carry and AdamW; on the CPU, and on the simulated accelerator. There the time that a
GPU would spend by itself is left out, and a copy that the host waits for counts. Each figure is CPU
time of the thread, relative to a plain copy of the same bytes in memory.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from statistics import median

import numpy as np
import torch
from torch import nn

from decodiloco.config import RunConfig
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.learner.checkpoint import capture
from decodiloco.learner.tensors.model import LearnerTensors
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.learner.tensors.version_part import Version
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.formats.tensors import encode_tensors
from decodiloco.store.run.opening import Opening
from tests.bench.figures import Figure
from tests.devices.processes import await_pinning, run_on_devices, sim_log

FRAGMENTS, TENSORS, REPEATS = 24, 240, 5


def figures(quick: bool) -> Iterator[Figure]:
    for kind, place in (("cpu", "CPU"), ("sim", "simulated accelerator")):
        found = run_on_devices(kind, _measure, 512 if quick else 2048)
        for what, (seconds, plain_seconds, more) in found.items():
            detail = f"{1e3 * seconds:.0f} against {1e3 * plain_seconds:.0f} ms{more}"
            yield Figure(
                f"pauses: {place}: {what} / copy", seconds / plain_seconds, "x", None, detail
            )


def _own_seconds(function, *arguments):
    def clock():
        return time.thread_time() - (sim_log().device_seconds if sim_log() else 0.0)

    begun = clock()
    result = function(*arguments)
    return clock() - begun, result


def _measure(device, width):
    def filled():
        return torch.ones(width, width, dtype=torch.bfloat16, device=device)

    capture.FREE_MEMORY_SHARE = 1.0  # the simulated device takes host memory, too
    model = nn.ParameterList(filled() for _ in range(TENSORS))
    optimizer = torch.optim.AdamW(model.parameters())
    run = RunConfig(name="bench", fragments=FRAGMENTS, adoption={"carry": True})
    layout, store = trained_tensors(model).layout(run), MemoryStore("bench")
    arrays = {each.name: np.ones(each.shape, np.float32) for each in layout.tensors_of(0)}
    blob = encode_tensors(arrays, "fp32")
    store.put("version", blob.parts)
    opening = Opening(run, layout, (blob.manifest,) * FRAGMENTS)
    tensors, beside = LearnerTensors(opening, UserModel(model, (optimizer,))), ThreadPoolExecutor(1)
    source, target = (torch.ones(TENSORS // FRAGMENTS, width, width).bfloat16() for _ in range(2))
    plain = median(_own_seconds(target.copy_, source)[0] for _ in range(REPEATS))

    def fetch():
        return beside.submit(
            tensors.download, store, 0, Version("version", blob.manifest), None
        ).result()

    tensors.adopt(0, fetch(), None, True)
    copies, adoptions = [], []
    for step in range(REPEATS):
        seconds, copy = _own_seconds(tensors.copy, 0, step)
        copies.append(seconds)
        beside.submit(tensors.encode_delta, 0, copy, "bf16", None).result()
        adoptions.append(_own_seconds(tensors.adopt, 0, fetch(), step, False)[0])
    for parameter in model:
        fields = {"step": torch.ones(()), "exp_avg": filled(), "exp_avg_sq": filled()}
        optimizer.state[parameter] = fields
    optimizer.step()  # without gradients it only calls its hooks
    tensors.check()
    await_pinning()
    paused, captured = _own_seconds(tensors.capture)
    writing, _ = beside.submit(_thread_seconds, captured.value).result()
    paused += _own_seconds(optimizer.step)[0]
    return {
        "copy of a fragment": (median(copies), plain, ""),
        "adoption": (median(adoptions), plain, ""),
        "checkpoint": (paused, 2 * FRAGMENTS * plain, f"; {writing:.1f} s on another thread"),
    }


def _thread_seconds(captured):
    begun = time.thread_time()
    blob = captured.encode({})
    return time.thread_time() - begun, blob
