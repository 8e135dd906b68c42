"""`incarnation.py OPTIONS`: one start of a trainer in one set-up. It records each micro-batch.

Metrics depend only on the step, so plateaus and early stops do not depend on when merges arrive.
"""

import importlib
import json
import os
import signal
import sys
import warnings
from dataclasses import dataclass
from pathlib import Path

import torch

import replay
from streams.errors import UsageError
from streams.events import DeltaOffered
from tests.support.progress import Progress

SAMPLES, PASSES = 20, 7
ROWS = [{"x": torch.full((4,), float(number))} for number in range(SAMPLES)]


@dataclass
class Incarnation:
    """Without `config` the trainer runs alone. `folder` is the trainer's, and outlives a start."""

    trainer: str
    set_up: str
    folder: str
    config: str | None = None
    kill_from: int | None = None
    stop_at: int | None = None
    checkpoint: str | None = None
    not_resumed: tuple[str, ...] = ()
    rate: float = 0.01
    _polls: int = 2
    _waited_at: int | None = None

    def record(self, step, optimizers, batch, **others):
        groups = [group for each in optimizers for group in each.param_groups]
        rates = [[float(group["lr"]), group["betas"][0]] for group in groups]
        write("batch", step=step, rates=rates, samples=batch[:, 0].tolist(), **others)
        if self.kill_from is not None:
            if self._waited_at is None:  # it dies only after a step of its own is on the tape
                self.kill_from = max(self.kill_from, step + 1)
                self._waited_at = self.kill_from - 1
            if step > self._waited_at:
                self._waited_at = step
                self._die_once_offered()

    def _die_once_offered(self):
        """A step offers only if the learner knows of a round, so the wait doubles until one has."""
        progress = Progress("an offer is on the tape")
        for _ in range(self._polls):
            events = [record.event for record in replay.open_tape(self.config)]
            offered = max([0, *(e.learner_step for e in events if isinstance(e, DeltaOffered))])
            if offered >= self.kill_from:
                os.kill(os.getpid(), signal.SIGKILL)
            progress.pause(0.02)
        self._polls *= 2


def metric_at(step):
    """Improves until step 6, and is flat afterwards."""
    return 1 / min(max(step, 1), 6)


def weights_of(model):
    return [float(each.detach().sum()) for each in model.parameters()]


def write(kind, **fields):
    if os.environ.get("LOCAL_RANK", "0") == "0":
        with Path("records").open("a") as file:
            file.write(json.dumps({"kind": kind, **fields}) + "\n")


def main():
    def show(message, *_):
        if str(message).startswith("decodiloco"):
            write("warning", text=str(message))

    warnings.showwarning = show
    start = Incarnation(**json.loads(sys.argv[1]))
    torch.manual_seed(0)
    try:
        importlib.import_module(f"tests.trainers.{start.trainer}_set_ups").train(start)
    except UsageError as error:
        write("refusal", text=str(error))


if __name__ == "<run_path>":  # `observed.Example` runs it
    importlib.import_module("tests.trainers.incarnation").main()  # whose classes can be pickled
