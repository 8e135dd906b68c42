"""The training that all systems share: the GPT of `tests/parity`, its text and its optimizer.

It knows no clock and no other machine.
"""

from __future__ import annotations

from pathlib import Path
from random import Random

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from benchmarks.failures.schedule import BATCH
from tests.parity.scripts import Gpt, schedule, text

RATE = 8e-3  # of the script alone, and ours
ADAM_KEYS = "step", "exp_avg", "exp_avg_sq"

Text = tuple[Tensor, Tensor]  # rows to train on, and rows for validation


def new_model() -> nn.Module:
    torch.manual_seed(0)
    return Gpt(width=64, layers=2)


def count_parameters() -> int:
    return sum(each.numel() for each in new_model().parameters())


def write_text(folder: Path) -> None:
    """The text is Python's own source, so a peer under another Python would find another."""
    training, validation = text("python")
    rows = {"training": training.byte(), "validation": validation.byte()}
    save_file(rows, folder / "text.safetensors")


def read_text(folder: Path) -> Text:
    rows = load_file(folder / "text.safetensors")
    return rows["training"].long(), rows["validation"].long()


class Script:
    """One copy of the model with its optimizer. `order` seeds the order of its rows."""

    def __init__(self, rows: Text, order: str, rate: float = RATE) -> None:
        self.training, self.validation = rows
        self.rate = rate
        self.model = new_model()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), rate, (0.9, 0.99), fused=True)
        self.draws = torch.Generator().manual_seed(Random(order).getrandbits(63))

    def backward(self, module: nn.Module, rows: int) -> Tensor:
        """`module` is the model, or a wrapper of it."""
        module.zero_grad()
        loss = module(
            self.training[torch.randint(len(self.training), (rows,), generator=self.draws)]
        )
        loss.backward()
        return loss

    def update(self, done: float) -> None:
        """One step of the optimizer, at the rate for this fraction of the run."""
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0, foreach=True)
        self.optimizer.param_groups[0]["lr"] = self.rate * schedule(min(done, 1.0))
        self.optimizer.step()

    def set_momentum(self, momentum: float) -> None:
        group = self.optimizer.param_groups[0]
        group["betas"] = momentum, group["betas"][1]

    def validation_loss(self) -> float:
        with torch.no_grad():
            return self.model(self.validation).item()

    def moments(self) -> dict[str, Tensor]:
        """The optimizer's state, as tensors by name."""
        named = self.model.named_parameters()
        states = {name: self.optimizer.state[parameter] for name, parameter in named}
        return {f"{name}/{key}": state[key] for name, state in states.items() for key in state}

    def load_moments(self, tensors: dict[str, Tensor]) -> None:
        for name, parameter in self.model.named_parameters():
            self.optimizer.state[parameter] = {key: tensors[f"{name}/{key}"] for key in ADAM_KEYS}


def loss_alone(seed: int, steps: int, rate: float = RATE) -> float:
    """The final loss of the script on one machine, which is the control."""
    script = Script(text("python"), f"{seed} alone", rate)
    for step in range(steps):
        script.backward(script.model, BATCH)
        script.update(step / steps)
    return script.validation_loss()
