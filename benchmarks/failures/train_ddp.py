"""The script under elastic DDP, with or without PowerSGD: `train_ddp.py FOLDER MACHINE`.

It saves after every step into a folder that all machines share outside their links. So a restart
repeats no step and moves no weights.
"""

import os
import sys
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import load
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

from benchmarks.failures import rates
from benchmarks.failures.case import Case
from benchmarks.failures.gradients import WeighedByRows, add_powersgd
from benchmarks.failures.machine import Machine, save_atomically
from benchmarks.failures.schedule import BATCH
from benchmarks.failures.script import Script

TIMEOUT = timedelta(seconds=6)  # for one message, and not for a whole all-reduce


def train(folder: Path, name: str) -> None:
    case = Case.read(folder)
    own_rates = rates_of(case)
    machine = Machine(folder, name, own_rates.rate)
    script, checkpoint = machine.script, folder / "checkpoint.safetensors"
    dist.init_process_group("gloo", timeout=TIMEOUT)
    run_rows = load_checkpoint(script, checkpoint) if checkpoint.exists() else 0
    weighed = WeighedByRows(script.model)
    module = nn.parallel.DistributedDataParallel(weighed, init_sync=False)
    if isinstance(own_rates, rates.PowerSgdRates):
        add_powersgd(module, own_rates, steps_done=run_rows // BATCH)
    elif case.has_slow_network:
        module.register_comm_hook(None, fp16_compress_hook)
    machine.wait_for_all()
    while run_rows < case.rows:
        rows = machine.rows_by_speed()
        machine.backward(module, rows)
        step_rows = weighed.normalize(dist.get_world_size())
        script.update(run_rows / case.rows)
        run_rows += step_rows
        if dist.get_rank() == 0:
            save_checkpoint(script, checkpoint, run_rows)
        machine.end_step(rows, run_rows)
        machine.offer_model(script.model.state_dict())
    machine.finish()


def rates_of(case: Case) -> rates.DdpRates | rates.PowerSgdRates:
    if case.system == "ddp":
        return rates.DDP
    return rates.POWERSGD_SLOW if case.has_slow_network else rates.POWERSGD_FAST


def save_checkpoint(script: Script, path: Path, run_rows: int) -> None:
    tensors = script.model.state_dict() | script.moments() | {"rows": torch.tensor(run_rows)}
    save_atomically(tensors, path)


def load_checkpoint(script: Script, path: Path) -> int:
    """Returns the rows that are done."""
    tensors = load(path.read_bytes())
    script.model.load_state_dict(tensors, strict=False)
    script.load_moments(tensors)
    return int(tensors["rows"])


if __name__ == "__main__":
    try:
        train(Path(sys.argv[1]), sys.argv[2])
    except RuntimeError as error:
        # The others learn of a failure when this worker's sockets close, so it does not clean up.
        print(error, file=sys.stderr, flush=True)
        os._exit(1)
