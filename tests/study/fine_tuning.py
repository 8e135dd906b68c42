"""Outer settings for fine-tuning, in the plain loop: `python -m tests.study.fine_tuning [FILE]`.

Prints the table of docs/explanation/study.md. With FILE, it first measures every case that
FILE lacks, which takes about two core-hours, and appends it there.
"""

from __future__ import annotations

import copy
import json
import sys
import time
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from decodiloco.config.resolving import with_values
from tests.study.plain_loop import PlainLoop, Task, pretrained_task

STEPS, INNER_STEPS, SEQUENCES, VOCABULARY = 144, 12, 1, 4096
RATES = {"lora": (2e-4, 2e-3), "full": (5e-5, 2e-4)}  # the default, and the control's best
OUTER = ((0.28, 0.0), (0.7, 0.0), (1.0, 0.0), (0.85, 0.25), (0.7, 0.5), (0.7, 0.9))
RESULTS = Path(__file__).parents[2] / "docs/explanation/study/fine-tuning.jsonl"


class Case(NamedTuple):
    """Without `outer`, it is the control: one model on the batches of all learners."""

    method: str
    learners: int
    rate: float
    outer: tuple[float, float] | None
    seed: int = 0


def cases() -> list[Case]:
    return [
        Case(method, learners, RATES[method][index], outer)
        for index in (1, 0)
        for method in RATES
        for learners in (2, 4)
        for outer in (None, *OUTER)
    ]


@cache
def _small_task() -> Task:
    """Only the most frequent tokens keep their rows; the head would take half of the time."""
    task = pretrained_task("q4", STEPS)
    rows = task.model.get_input_embeddings().weight
    kept = np.argsort(-np.bincount(task.training, minlength=len(rows)), kind="stable")[:VOCABULARY]
    ids = np.full(len(rows), VOCABULARY - 1)
    ids[kept] = np.arange(VOCABULARY)
    values = rows.detach()[kept]
    task.model.resize_token_embeddings(VOCABULARY).weight.data.copy_(values)
    return replace(task, training=ids[task.training], held_out=ids[task.held_out])


def held_out_loss(case: Case) -> float:
    import peft

    task = _small_task()
    model = copy.deepcopy(task.model)
    if case.method == "lora":
        torch.manual_seed(case.seed)
        adapter = peft.LoraConfig(
            r=16, lora_alpha=32, target_modules="all-linear", fan_in_fan_out=True
        )
        model = peft.get_peft_model(model, adapter).eval()
    lr, momentum = case.outer or (1.0, 0.0)
    values = {
        "learners_min": case.learners if case.outer else 1,
        "inner_steps": INNER_STEPS if case.outer else STEPS,
        "adapt.inner_steps_max": None,
        "outer.lr": lr,
        "outer.momentum": momentum,
        "model.seed": case.seed,
        "training.batch_sequences": SEQUENCES * (1 if case.outer else case.learners),
        "training.lr": case.rate,
        "training.precision": "bf16",
        "training.betas": (0.9, 0.95),
        "training.schedule": "cosine",
        "training.warmup_share": 0.1,
        "training.weight_decay": 0.1,
    }
    if case.outer is None:
        values |= {"codecs.delta": "fp32", "codecs.fragment": "fp32"}
    loop = PlainLoop(replace(task, model=model, run=with_values(task.run, values)))
    list(loop.train())
    return loop.loss()


def read_results(path: Path) -> dict[Case, dict]:
    lines = [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []
    for line in lines:
        line["outer"] = line["outer"] and tuple(line["outer"])
    return {Case(*(line[key] for key in Case._fields)): line for line in lines}


def measure(path: Path, wanted: list[Case]) -> None:
    for case in wanted:
        if case not in read_results(path):
            start = time.process_time()
            loss = round(held_out_loss(case), 4)
            line = {**case._asdict(), "loss": loss, "seconds": round(time.process_time() - start)}
            with path.open("a") as file:
                print(json.dumps(line), file=file)


def table(results: dict[Case, dict]) -> str:
    """Each loss relative to its control; a dash where it was not measured."""
    head = " | ".join(f"{lr}, {momentum:g}" for lr, momentum in OUTER)
    lines = [f"| trained | M | inner rate | control | {head} |", "|---" * (4 + len(OUTER)) + "|"]
    for control in sorted(each for each in cases() if each.outer is None and each in results):
        loss = results[control]["loss"]
        found = (results.get(control._replace(outer=outer)) for outer in OUTER)
        cells = [f"{100 * (each['loss'] / loss - 1):+.1f}" if each else "-" for each in found]
        row = control.method, control.learners, f"{control.rate:.0e}", f"{loss:.3f}", *cells
        lines.append(f"| {' | '.join(map(str, row))} |")
    return "\n".join(lines)


if __name__ == "__main__":
    torch.set_num_threads(1)
    if sys.argv[1:]:
        measure(Path(sys.argv[1]), cases())
    print(table(read_results(Path(sys.argv[1]) if sys.argv[1:] else RESULTS)))
