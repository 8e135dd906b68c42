"""The training process that `bench_memory` measures: AdamW in float32 on the CPU."""

from __future__ import annotations

import json
import os
import re
import time
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import decodiloco

PLAIN_STEPS = 6
WIDTHS = {"100m": 1024, "500m": 2282}  # of 96 square matrices
MODELS = ("distilgpt2", *WIDTHS)


def build_model(name: str) -> nn.Module:
    torch.manual_seed(0)
    if name in WIDTHS:
        width = WIDTHS[name]
        return nn.Sequential(
            *(nn.Sequential(nn.Linear(width, width), nn.LayerNorm(width)) for _ in range(96))
        )
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2").train()


def open_run(_: int, name: str, folder: Path) -> None:
    model = build_model(name)
    decodiloco.open_run(folder / "run.toml", model)
    (folder / "model_bytes").write_text(str(sum(held.nbytes for held in model.parameters())))


def train(rank: int, ranks: int, name: str, folder: Path, merges: int | None, quick: bool) -> None:
    """Trains until the run has so many merges or is finished; without a session if None."""
    torch.set_num_threads(1)
    if ranks > 1:
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        dist.init_process_group(
            "gloo", f"file://{folder}/group-{merges}", rank=rank, world_size=ranks
        )
    model = build_model(name) if ranks == 1 else _sharded_model(name)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5, fused=quick)
    step = partial(_step_without_forward if quick else partial(_step, name), model, optimizer)
    Path("/proc/self/clear_refs").write_text("5")  # forgets the peak of loading the model
    is_restored, peaks = False, []
    if merges is None:
        for _ in range(2 if quick else PLAIN_STEPS):
            step()
            peaks.append(_peak_bytes())
    else:
        with decodiloco.join(folder / "run.toml", "a", model, optimizer) as session:
            is_restored = bool(optimizer.state)
            while not session.finished and session.clock.step < merges:
                peaks.append(_peak_bytes())
                session.step(tokens=32, loss=step())
            session.leave(within_seconds=300)  # time for a checkpoint of several GB
    result = {"peaks": [*peaks, _peak_bytes()], "is_restored": is_restored}
    (folder / f"rank-{rank}.json").write_text(json.dumps(result))
    if ranks > 1:
        dist.barrier()
        dist.destroy_process_group()


def _sharded_model(name: str) -> nn.Module:
    from torch.distributed.fsdp import fully_shard

    with torch.device("meta" if name in WIDTHS else "cpu"):
        model = build_model(name)
    for block in model if name in WIDTHS else model.transformer.h:
        fully_shard(block)
    fully_shard(model)
    if name in WIDTHS:
        for held in model.to_empty(device="cpu").parameters():
            held.detach().to_local().uniform_(-0.02, 0.02)
    return model


def _step(name: str, model: nn.Module, optimizer: torch.optim.Optimizer) -> torch.Tensor:
    if name in WIDTHS:
        inputs = torch.randn(1, WIDTHS[name])
        loss = nn.functional.mse_loss(model(inputs), inputs)
    else:
        tokens = torch.randint(0, 50_000, (1, 32))
        loss = model(tokens, labels=tokens).loss
    optimizer.zero_grad()  # gradients stay allocated during `session.step`: the worse case
    loss.backward()
    optimizer.step()
    return loss.detach()


def _step_without_forward(model: nn.Module, optimizer: torch.optim.Optimizer) -> float:
    """Has no temporaries whose memory a session could reuse. Waits as if for an accelerator."""
    for held in model.parameters():
        if held.grad is None:
            held.grad = torch.ones_like(held)
    optimizer.step()
    time.sleep(2.0)
    return 1.0


def _peak_bytes() -> int:
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1])
