"""Host memory of a whole learner on the simulated accelerator, in sizes of its model.

python -m benchmarks.sizing.host_memory [--quick]

A real session with the defaults joins, trains for one cycle and takes the closing pass. Each rank
counts its pinned memory, with what the allocator keeps and rounds up, and the peaks of its mapped
and its ordinary buffers. The optimizer has no state, so checkpoints are not counted.
"""

from __future__ import annotations

import mmap
import subprocess
import sys
import tempfile
import time
import tracemalloc
import weakref
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import decodiloco
from benchmarks.figures import Figure
from decodiloco.fragments.part import local_tensor
from decodiloco.launch.folder import write_config
from decodiloco.store.formats import codec_loading
from streams.nats.server import NatsServer
from tests.devices import processes
from tests.support.ranks import started_ranks

WIDTH, HIDDEN, LAYERS = 1024, 2752, 16  # a quarter of the width of Llama 2 7B
STEP_SECONDS, SECONDS_MAX = 1.0, 1200
CASES = [
    ("DDP", 4, torch.float32),
    ("FSDP2", 4, torch.float32),
    ("DDP", 2, torch.bfloat16),
    ("one process", 1, torch.bfloat16),
]


def figures(quick: bool) -> Iterator[Figure]:
    for kind, ranks, dtype in CASES[:1] if quick else CASES:
        with ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            server = NatsServer.start(folder / "nats")
            stack.callback(server.stop)
            here = {"store": f"file://{folder}/store", "disk": f"{folder}/disk", "nats": server.url}
            write_config(folder, {"run": {"name": "memory", "end": {"merges": 24}}, "here": here})
            model = _layers("cpu", dtype)
            decodiloco.open_run(folder / "run.toml", model)
            model_bytes = sum(each.nbytes for each in model.parameters())
            del model
            command = ["-m", "decodiloco", "syncer", "--config", folder / "run.toml", "--id", "s"]
            quiet = subprocess.DEVNULL
            syncer = stack.enter_context(subprocess.Popen([sys.executable, *command], stderr=quiet))
            stack.callback(syncer.kill)
            started = stack.enter_context(started_ranks(ranks, _train, folder, kind, dtype))
            results = [started.result(rank, SECONDS_MAX) for rank in range(ranks)]
        pinned, other = map(sum, zip(*results, strict=True))
        name = str(dtype).removeprefix("torch.")
        title = f"Host memory with {kind}, {ranks} x {name}"
        yield Figure(title, (pinned + other) / 1e6, model_bytes / 1e6, "MB", "the model")


def _layers(device: torch.device | str, dtype: torch.dtype) -> nn.Module:
    shapes = [(WIDTH, WIDTH)] * 4 + [(HIDDEN, WIDTH)] * 2 + [(WIDTH, HIDDEN)] + [(WIDTH,)] * 2
    model = nn.Sequential(*(nn.Identity() for _ in range(LAYERS)))
    for layer in model:
        for index, shape in enumerate(shapes):
            values = torch.empty(shape, dtype=dtype).uniform_(-0.03, 0.03).to(device)
            setattr(layer, f"weight{index}", nn.Parameter(values))
    return model


class _CountedMapping(mmap.mmap):
    sizes: dict[object, int] = {}  # noqa: RUF012
    peak_bytes = 0

    def __init__(self, descriptor: int, size_bytes: int, **_: object) -> None:
        if descriptor < 0:
            self.sizes[key := object()] = size_bytes
            weakref.finalize(self, self.sizes.pop, key)
            type(self).peak_bytes = max(self.peak_bytes, sum(self.sizes.copy().values()))


def _train(folder: Path, kind: str, dtype: torch.dtype) -> tuple[int, int]:
    def train(device: torch.device) -> tuple[int, int]:
        model = _layers(device, dtype)
        if kind == "FSDP2":
            fully_shard(model, mesh=init_device_mesh(device.type, (dist.get_world_size(),)))
        elif kind == "DDP":
            model = DistributedDataParallel(model, init_sync=False)
            model.reducer = None  # its buckets are as large as the model, and nothing is reduced
        optimizer = torch.optim.SGD(model.parameters())
        codec_loading.load_codecs()
        mmap.mmap = _CountedMapping
        with decodiloco.join(folder / "run.toml", "a", model, optimizer) as session:
            tracemalloc.start()
            while not session.finished:
                local_tensor(next(model.parameters()))[:, :8].mul_(1.01)
                optimizer.step()
                time.sleep(STEP_SECONDS)
                session.step(tokens=32, loss=1.0)
        buffers = _CountedMapping.peak_bytes + tracemalloc.get_traced_memory()[1]
        return processes.sim_log().pinned_bytes, buffers

    return processes.enter_device("sim", train, ())


if __name__ == "__main__":
    from benchmarks.sizing import host_memory  # ranks find their function by its module

    for figure in host_memory.figures("--quick" in sys.argv):
        print(figure, flush=True)
