"""One machine of a trial: the script at the machine's speed, and the files that record its work.

A step computes real gradients, and lasts at least as long as its rows would take on a GPU. That
time hides a peer's all-reduce and checkpoint, as far as they fit into it.
"""

from __future__ import annotations

import time
from pathlib import Path
from threading import Event

from safetensors.torch import save_file
from torch import Tensor, nn

from benchmarks.failures.case import Case
from benchmarks.failures.schedule import OWN_ROWS, ROW_SECONDS
from benchmarks.failures.script import RATE, Script, read_text

SNAPSHOT_SECONDS = 5


class Machine:
    """`speed` is what its last step showed. `has_returned` tells that this is a restart."""

    def __init__(self, folder: Path, name: str, rate: float = RATE) -> None:
        self.folder = folder
        self.name = name
        self.case = Case.read(folder)
        self.speed = 1.0
        self.has_returned = (folder / "go").exists()
        self._schedule = self.case.schedule()
        self._log = folder / f"{name}.steps"
        self._go_time = 0.0
        self._step_began = 0.0
        earlier_steps = len(self._log.read_bytes().splitlines()) if self._log.exists() else 0
        self.script = Script(read_text(folder), f"{self.case.seed} {name} {earlier_steps}", rate)

    def wait_for_all(self) -> None:
        """The clock starts once all have loaded, which takes long on shared cores."""
        (self.folder / f"{self.name}.ready").touch()
        while not (self.folder / "go").exists():
            Event().wait(0.02)
        self._go_time = float((self.folder / "go").read_text())

    def seconds(self) -> float:
        return time.time() - self._go_time

    def rows_by_speed(self) -> int:
        """A peer's batch. It keeps its size when others are missing, so nobody waits for it."""
        return max(1, round(OWN_ROWS * self.speed))

    def backward(self, module: nn.Module, rows: int) -> Tensor:
        """Begins a step."""
        self._step_began = self.seconds()
        return self.script.backward(module, rows)

    def end_step(self, rows: int, run_rows: float) -> None:
        """Waits for the step's end, and logs it. `run_rows` are those in the run's model."""
        work_seconds = rows * ROW_SECONDS
        ends = self._schedule.work_ends(self.name, self._step_began, work_seconds)
        self.speed = work_seconds / (ends - self._step_began)
        Event().wait(ends - self.seconds())
        self.log_step(run_rows)

    def log_step(self, run_rows: float) -> None:
        with self._log.open("a") as log:
            print(f"{self.seconds():.3f} {run_rows}", file=log)

    def offer_model(self, weights: dict[str, Tensor]) -> bool:
        """Saves the run's weights for the loss over time, unless one has done so just before."""
        seconds = self.seconds()
        path = self.folder / "models" / f"{int(seconds // SNAPSHOT_SECONDS):04}.safetensors"
        if is_due := not path.exists():
            save_atomically(weights | {"seconds": Tensor([seconds])}, path)
        return is_due

    def finish(self) -> None:
        """The script's model must be the run's final one."""
        seconds = self.seconds()
        loss = self.script.validation_loss()
        Path("result.tmp").write_text(f"{seconds} {loss}\n")
        Path("result.tmp").rename(self.folder / f"{self.name}.result")


def save_atomically(tensors: dict[str, Tensor], path: Path) -> None:
    """Each machine has a working folder of its own, so their temporary files differ."""
    save_file(tensors, "tensors.tmp")
    Path("tensors.tmp").replace(path)
