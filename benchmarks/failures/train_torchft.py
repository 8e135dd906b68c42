"""The script under torchft's fault-tolerant DDP: `train_torchft.py FOLDER MACHINE`.

A failure costs it one step. A replica that returns takes weights and moments from a live one.
"""

from __future__ import annotations

import sys
from pathlib import Path

import torch
from torch import Tensor

from benchmarks.failures import rates
from benchmarks.failures.gradients import WeighedByRows
from benchmarks.failures.machine import Machine
from benchmarks.failures.replica import PromptGloo, Replica


class Training:
    """In place of `torchft.DistributedDataParallel`, which has no hook to send float16."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.script = machine.script
        self.run_rows = 0
        self.weighed = WeighedByRows(self.script.model)
        self.replica = Replica(machine, PromptGloo(machine), is_async=True)
        self.replica.register_state_dict_fn("script", self.load_state, self.state)

    def state(self) -> dict:
        weights = self.script.model.state_dict()
        return {
            "weights": weights,
            "adam": self.script.optimizer.state_dict(),
            "rows": self.run_rows,
        }

    def load_state(self, state: dict) -> None:
        self.script.model.load_state_dict(state["weights"])
        self.script.optimizer.load_state_dict(state["adam"])
        self.run_rows = state["rows"]

    def step(self) -> None:
        self.replica.start_quorum()
        rows = self.machine.rows_by_speed()
        self.machine.backward(self.weighed, rows)
        self.average([each.grad for each in self.weighed.parameters()])
        if self.replica.should_commit():  # only then does a recovering replica know the run's rows
            step_rows = self.weighed.normalize(self.replica.num_participants())
            self.script.update(self.run_rows / self.machine.case.rows)
            self.run_rows += step_rows
            self.machine.end_step(rows, self.run_rows)
            self.machine.offer_model(self.script.model.state_dict())
        else:
            self.machine.end_step(rows, self.run_rows)

    def average(self, gradients: list[Tensor]) -> None:
        dtype = torch.float16 if self.machine.case.has_slow_network else torch.float32
        bucket = torch.cat([each.flatten() for each in gradients]).to(dtype)
        self.replica.allreduce(bucket).wait()
        means = bucket.split([each.numel() for each in gradients])
        for gradient, mean in zip(gradients, means, strict=True):
            gradient.copy_(mean.view_as(gradient))


def train(machine: Machine) -> None:
    machine.wait_for_all()
    training = Training(machine)
    while training.run_rows < machine.case.rows:
        training.step()
    machine.finish()


if __name__ == "__main__":
    train(Machine(Path(sys.argv[1]), sys.argv[2], rates.DDP.rate))
