"""The scripts of the comparison, their best learning rates, and the runs that the table needs."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from typing import Literal

Kind = Literal["small", "example", "pretrained"]
"""A function of tests/parity/scripts.py, the README's `train.py`, or a file in `pretrained/`."""

ALONE, DDP = "alone", "DDP"
KILLED = "killed"  # one learner of four is killed; for a small script, 30 kills of eight
FAR = "far"  # the second of two learners is behind 20 Mbit/s and 150 ms
DDP_RANKS = 4  # a setup such as "DDP8" has another number


@dataclass(frozen=True)
class Script:
    """`lr` is the best for the script alone, of rates that differ by factors of two.

    It was chosen on seeds from 100 on, or for the three short fine-tunings on seed 0, which favours
    the script alone. For a small script it multiplies the rate in its code.
    """

    label: str
    kind: Kind
    program: str
    lr: float
    seeds: int = 3
    learners: tuple[int, ...] = (2, 4, 8)
    arguments: tuple[str, ...] = ()
    disturbed: tuple[str, ...] = ()  # further setups, at the best rate


@dataclass(frozen=True)
class Case:
    """One run. `setup` is a number of learners, or one of the names above."""

    script: str
    setup: str
    lr_factor: float
    seed: int
    settings: tuple[str, ...] = ()  # of the run, as KEY=VALUE


SCRIPTS = {
    "trainer": Script("Llama with a Trainer, 600 × 16", "small", "trainer", 0.5),
    "gpt": Script("GPT, 1,000 × 16", "small", "gpt", 1, disturbed=(KILLED,)),
    "conv": Script("BatchNorm net with SGD, 626 × 64", "small", "conv", 1),
    "lora": Script("LoRA, 240 × 16", "small", "lora", 2),
    "diffusion": Script("diffusion, 800 × 32", "small", "diffusion", 4),
    "factorization": Script("factorization, 784 × 512", "small", "factorization", 4),
    "train": Script("`train.py`, 1,407 × 64", "example", "train", 1e-2, 10, disturbed=(KILLED,)),
    "minilm": Script("MiniLM, 150 × 32", "pretrained", "minilm", 1e-3, 2, (4,), disturbed=(FAR,)),
    "minilm-long": Script(
        "MiniLM, 1,000 × 32", "pretrained", "minilm", 5e-4, 2, (4,), ("--steps=1000",)
    ),
    "smollm": Script("SmolLM2 with LoRA, 100 × 8", "pretrained", "smollm", 4e-3, 2, (4,)),
    "resnet": Script("ResNet-18 with SGD, 400 × 64", "pretrained", "resnet", 0.1, 2, (4,)),
}
LR_FACTORS = 1.0, 0.25


def planned_cases(name: str) -> Iterator[Case]:
    """The runs behind a script's rows of the table."""
    script = SCRIPTS[name]
    usual = ALONE, *map(str, script.learners)
    for seed, factor in product(range(script.seeds), LR_FACTORS):
        for setup in usual + ((DDP, *script.disturbed) if factor == 1 else ()):
            yield Case(name, setup, factor, seed)
