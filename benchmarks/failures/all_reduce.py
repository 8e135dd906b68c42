"""Checks the slow network by real all-reduces of the model: `all_reduce.py FOLDER [MACHINE]`.

Within `network.NAMESPACE`. The steps that each takes go to FOLDER/all-reduce.json.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.failures import link
from benchmarks.failures.network import slow_network
from benchmarks.failures.processes import processes_in
from benchmarks.failures.schedule import MACHINES, STEP_SECONDS
from benchmarks.failures.script import count_parameters

DTYPES = torch.float32, torch.bfloat16
SECONDS_MAX = 300
EXCESS_MAX = 0.1  # over the arithmetic; beyond it the link is not what it claims


def take_part(folder: Path, machine: str) -> None:
    rendezvous = (folder / "rendezvous").as_uri()
    rank = MACHINES.index(machine)
    dist.init_process_group("gloo", rendezvous, rank=rank, world_size=len(MACHINES))
    seconds = {}
    for dtype in DTYPES:
        gradients = torch.ones(count_parameters(), dtype=dtype)
        dist.barrier()
        began = time.monotonic()
        dist.all_reduce(gradients)
        seconds[torch.finfo(dtype).bits] = time.monotonic() - began
        assert gradients.eq(len(MACHINES)).all()
    (folder / f"{machine}.json").write_text(json.dumps(seconds))
    dist.barrier()
    dist.destroy_process_group()


def check(folder: Path) -> dict:
    with slow_network(count_parameters()) as network, processes_in(folder) as processes:
        for machine in MACHINES:
            command = sys.executable, "-m", __spec__.name, folder, machine
            processes.start(machine, *network.prefix(machine), *command)
        codes = [each.wait(SECONDS_MAX) for each in processes.running.values()]
        assert not any(codes), f"see {folder}"
        figures = network.figures()
    times = [json.loads((folder / f"{machine}.json").read_text()) for machine in MACHINES]
    steps = {bits: max(each[bits] for each in times) / STEP_SECONDS for bits in times[0]}
    for bits, measured in steps.items():
        least = link.all_reduce_steps(int(bits))
        most = (least + link.ring_latency_seconds() / STEP_SECONDS) * (1 + EXCESS_MAX)
        assert least <= measured <= most, f"{bits} bits take {measured:.1f} steps; {figures}"
    return {"parameters": count_parameters(), "steps_by_bits": steps, "link": figures}


if __name__ == "__main__":
    place = Path(sys.argv[1]).absolute()
    if len(sys.argv) > 2:
        take_part(place, sys.argv[2])
    else:
        (place / "all-reduce.json").write_text(json.dumps(check(place)))
