"""python -m benchmarks.failures.search [FILE] [--peers ...]

Finds each peer's rates for `rates.py`, by the final loss on a seed that is not measured. It varies
one setting at a time and keeps the best. Runs are computed in one process, without failures,
sleeps or links. FILE keeps their results, so a search goes on where it stopped.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from math import ceil, inf, isnan
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector

from benchmarks.failures import link, quantized
from benchmarks.failures.fragments import FRAGMENTS, fragments_of, lag_steps, outer_optimizer
from benchmarks.failures.gradients import add_powersgd
from benchmarks.failures.rates import DdpRates, DilocoRates, PowerSgdRates
from benchmarks.failures.schedule import BATCH, MACHINES, OWN_ROWS, SECONDS_MAX, STEP_SECONDS, STEPS
from benchmarks.failures.script import Script, loss_alone, new_model
from tests.parity.scripts import text

SEED = 2


def ddp_loss(rates: DdpRates) -> float:
    return loss_alone(SEED, STEPS, rates.rate)


def powersgd_loss(rates: PowerSgdRates, steps: int = STEPS) -> float:
    """After `steps` of the run. PowerSGD is linear, so one rank with the whole batch equals all."""
    if not dist.is_initialized():
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    script = Script(text("python"), f"{SEED} alone", rates.rate)
    module = nn.parallel.DistributedDataParallel(script.model)
    add_powersgd(module, rates, steps_done=0)
    for step in range(steps):
        script.backward(module, BATCH)
        script.update(step / STEPS)
    return script.validation_loss()


def powersgd_loss_at_cutoff(rates: PowerSgdRates) -> float:
    """On the slow network no rank ends in time, and a higher one makes fewer steps."""
    parameters = [*new_model().parameters()]
    sent = sum(rates.rank * sum(x.shape) if x.ndim > 1 else x.numel() for x in parameters)
    bits = 16 if rates.is_half else 32
    whole_seconds = link.all_reduce_steps(bits) * STEP_SECONDS
    step_seconds = whole_seconds * sent / sum(map(torch.numel, parameters))
    step_seconds += 3 * link.ring_latency_seconds()  # the vectors, P and Q
    left_seconds = SECONDS_MAX - rates.start_step * whole_seconds
    return powersgd_loss(rates, rates.start_step + int(left_seconds / step_seconds))


def diloco_loss(rates: DilocoRates) -> float:
    """The steps of `torchft.local_sgd.DiLoCo`, for all machines in turn."""
    scripts = [Script(text("python"), f"{SEED} {x}", rates.rate) for x in MACHINES]
    for script in scripts:
        script.set_momentum(rates.inner_momentum)
    merged = Script(text("python"), "")
    copies = zip(*(fragments_of(each.model) for each in scripts), strict=True)
    pairs = zip(fragments_of(merged.model), copies, strict=True)
    fragments = [SimulatedFragment(weights, local, rates) for weights, local in pairs]
    interval = rates.inner_steps // FRAGMENTS
    steps = STEPS + lag_steps(rates)
    for step in range(ceil(steps / interval) * interval):
        for script in scripts:
            script.backward(script.model, OWN_ROWS)
            script.update(step / steps)
        syncs, steps_before = divmod(step, interval)
        if steps_before + 1 == interval - rates.delay_steps:
            fragments[syncs % FRAGMENTS].prepare()
        if steps_before + 1 == interval:
            fragments[syncs % FRAGMENTS].sync()
    return merged.validation_loss()


class SimulatedFragment:
    """A fragment's global weights, and each machine's copy of it."""

    def __init__(self, weights: nn.ParameterList, copies: tuple, rates: DilocoRates) -> None:
        self.weights = [*weights]
        self.copies = copies
        self.local_share = rates.local_share
        self.optimizer = outer_optimizer(self.weights, rates)

    @torch.no_grad()
    def prepare(self) -> None:
        start = parameters_to_vector(self.weights)
        deltas = [start - parameters_to_vector(each) for each in self.copies]
        sent = torch.stack([quantized.split(delta, 1, len(deltas)) for delta in deltas])
        gathered = torch.stack([quantized.reduce(parts)[0] for parts in sent.unbind(1)])
        means = quantized.join(gathered, len(start)).split([x.numel() for x in self.weights])
        for weight, mean in zip(self.weights, means, strict=True):
            weight.grad = mean.view_as(weight)

    @torch.no_grad()
    def sync(self) -> None:
        self.optimizer.step()
        for copy in self.copies:
            for local, weight in zip(copy, self.weights, strict=True):
                local.lerp_(weight, 1 - self.local_share)


class Search(NamedTuple):
    """From `start`, each list of `changes` is tried on the best rates so far."""

    loss_of: Callable[[Any], float]
    start: Any
    changes: list[list[dict]]


def values(name: str, *candidates: object) -> list[dict]:
    return [{name: candidate} for candidate in candidates]


RATES = values("rate", 4e-3, 8e-3, 16e-3)
SEARCHES = {
    # A fragment's all-reduce takes 4 steps on the slow link, and the delay must be below H / 4.
    "diloco-slow": Search(
        diloco_loss,
        DilocoRates(4e-3, 0.7, 0.6, inner_steps=20, delay_steps=4),
        [
            values("local_share", 0.0, 0.5),
            values("momentum", 0.3, 0.6, 0.9),
            values("outer_rate", 0.4, 0.7, 1.0),
            values("inner_momentum", 0.9, 0.5),
            values("rate", 2e-3, 4e-3, 8e-3),
            values("inner_steps", 20, 40),
        ],
    ),
    "diloco-fast": Search(
        diloco_loss,
        DilocoRates(4e-3, 0.7, 0.6, inner_steps=8, delay_steps=0),
        [
            values("inner_steps", 4, 8, 20),
            values("momentum", 0.3, 0.6, 0.8),
            values("outer_rate", 0.4, 0.7, 1.0),
            values("rate", 2e-3, 4e-3),
        ],
    ),
    "ddp": Search(ddp_loss, DdpRates(), [RATES]),
    "powersgd-slow": Search(
        powersgd_loss_at_cutoff,
        PowerSgdRates(),
        [
            values("is_half", False, True),
            values("rank", 1, 2, 4, 8),
            values("start_step", 0, 10),
            values("rate", 2e-3, 4e-3, 8e-3, 16e-3),
        ],
    ),
    "powersgd-fast": Search(
        powersgd_loss,
        PowerSgdRates(rank=4),
        [values("rank", 4, 8), values("start_step", 0, 100), RATES],
    ),
}


def best_rates(peer: str, path: Path) -> Any:
    """Prints each run's loss."""
    search = SEARCHES[peer]
    losses: dict[Any, float] = {}
    best = search.start
    for changes in search.changes:
        for rates in (best._replace(**change) for change in changes):
            if rates not in losses:
                losses[rates] = remembered_loss(path, peer, rates)
                print(f"{peer:<14} {losses[rates]:.4f}  {rates}", flush=True)
        best = min(losses, key=losses.__getitem__)
    return best


def remembered_loss(path: Path, peer: str, rates: Any) -> float:
    """Several searches may append to one file."""
    key = f"{peer} {rates}"
    lines = path.read_text().splitlines() if path.exists() else []
    loss = dict(map(json.loads, lines)).get(key)
    if loss is None:
        loss = SEARCHES[peer].loss_of(rates)
        with path.open("a") as file:
            print(json.dumps([key, loss]), file=file)
    return inf if isnan(loss) else loss


if __name__ == "__main__":
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("file", nargs="?", type=Path, default="runs/failures-search.jsonl")
    parser.add_argument("--peers", nargs="+", choices=SEARCHES, default=[*SEARCHES])
    options = parser.parse_args()
    options.file.parent.mkdir(parents=True, exist_ok=True)
    torch.set_num_threads(1)
    for name in options.peers:
        print(f"{name:<14} best    {best_rates(name, options.file)}", flush=True)
