"""`python -m benchmarks.study.trials errors|finetune|moments`: the plain loops behind codecs.md."""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import torch
import typer

from benchmarks.study.cells import format_header, format_row
from benchmarks.study.plain_loop import (
    INNER_OPTIMIZERS,
    PlainLoop,
    Task,
    decoder_task,
    pretrained_task,
    round_trip,
)
from decodiloco.exact import Floats
from decodiloco.store.formats.codecs import decode, encode
from decodiloco.store.formats.rotated import NORM, Q2, Q4, RotatedQuantizer

SAMPLE_ELEMENTS = 1 << 14  # of each matrix
FINETUNE_STEPS = 48
RESTART_STEPS = 500
RESTART_VERSIONS = (25, 45, 65)  # of 84
OLD_VERSION = 5

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode=None)


@app.command()
def errors() -> None:
    """Squared errors of formats on real deltas and outer steps, in percent (2 minutes)."""
    formats: dict[str, Callable[[Floats], Any]] = {"int4": partial(_coded, "int4")}
    for codec, quantizer, block in (("q4", Q4, 64), ("q2", Q2, 128)):
        formats[codec] = partial(_coded, codec)
        formats[f"{codec} unrotated, blocks of {block}"] = partial(_unrotated, quantizer, block)
        formats[f"{codec}'s size, entropy-coded"] = partial(_entropy_coded, quantizer.bits + 1 / 16)
    columns: dict[str, list[Floats]] = {}
    for label, settings in INNER_OPTIMIZERS.items():
        columns |= _sample(label, decoder_task(settings, 2000), version=8)
    columns |= _sample("distilgpt2", pretrained_task("fp32", FINETUNE_STEPS), version=2)
    columns["heavy tails"] = [np.random.default_rng(0).standard_t(3, SAMPLE_ELEMENTS).astype("f4")]
    print(*format_header("format", *columns), sep="\n")
    for label, code in formats.items():
        shares = (
            [np.sum((code(x) - x) ** 2) / np.sum(x**2) for x in xs] for xs in columns.values()
        )
        print(format_row(label, *(f"{100 * np.mean(each):.2f}" for each in shares)))


@app.command()
def finetune() -> None:
    """Held-out loss of distilgpt2 before and after fine-tuning with each codec (15 minutes)."""
    print(*format_header("codec", "before", "after"), sep="\n")
    for codec in ("fp32", "q4", "q2"):
        loop = PlainLoop(pretrained_task(codec, FINETUNE_STEPS))
        before = loop.loss()
        list(loop.train())
        print(format_row(codec, f"{before:.4f}", f"{loop.loss():.4f}"), flush=True)
        del loop


@app.command()
def moments(seed: int = 0) -> None:
    """Final loss by the moments with which all learners restart three times (8 minutes)."""
    print(*format_header("moments", *INNER_OPTIMIZERS), sep="\n")
    for kind in ("current", "old", "fresh", "bf16", "int8", "q4"):
        tasks = (decoder_task(c, RESTART_STEPS, seed) for c in INNER_OPTIMIZERS.values())
        print(format_row(kind, *(f"{_restarted(task, kind):.4f}" for task in tasks)), flush=True)


def _sample(label: str, task: Task, version: int) -> dict[str, list[Floats]]:
    """The start of every matrix's deltas and outer step at this version."""
    samples: dict[str, list[Floats]] = defaultdict(list)

    def observe(kind: str, array: Floats) -> None:
        if array.ndim == 2:
            samples[f"{label}: {kind}"].append(array.reshape(-1)[:SAMPLE_ELEMENTS].copy())

    versions = PlainLoop(task, observe).train()
    list(islice(versions, version - 1))
    samples.clear()
    next(versions)
    return samples


def _coded(codec: str, values: Floats) -> Floats:
    return decode(encode(values, codec), codec, values.size)


def _unrotated(quantizer: RotatedQuantizer, block: int, values: Floats) -> Any:
    rows = values.reshape(-1, block).astype(np.float64)
    sizes = NORM * np.abs(rows) / np.sqrt(np.mean(rows**2, axis=1, keepdims=True))
    levels = np.copysign(np.take(quantizer.levels, np.searchsorted(quantizer.borders, sizes)), rows)
    scales = np.sum(levels * rows, axis=1) / np.sum(levels**2, axis=1)
    return (levels * scales[:, None]).reshape(-1)


def _entropy_coded(bits: float, values: Floats) -> Any:
    """Even steps, as fine as an ideal entropy coder can afford with these bits per element."""
    low, high = 1e-3 * values.std(), 4 * values.std()
    for _ in range(16):
        step = np.sqrt(low * high)
        shares = np.unique(np.rint(values / step), return_counts=True)[1] / values.size
        low, high = (step, high) if -np.sum(shares * np.log2(shares)) > bits else (low, step)
    return np.rint(values / high) * high


def _restarted(task: Task, kind: str) -> float:
    loop, old = PlainLoop(task), []
    for version in loop.train():
        if version == OLD_VERSION:
            old = [copy.deepcopy(optimizer.state_dict()) for optimizer in loop.optimizers]
        if version not in RESTART_VERSIONS or kind == "current":
            continue
        for optimizer, state in zip(loop.optimizers, old, strict=True):
            if kind == "old":
                optimizer.load_state_dict(copy.deepcopy(state))
            elif kind == "fresh":
                optimizer.state.clear()
            else:
                for name, moment in _moments_of(optimizer):
                    moment[...] = _coded_moment(name, moment, kind)
    return loop.loss()


def _moments_of(optimizer: torch.optim.Optimizer) -> Iterator[tuple[str, Floats]]:
    for state in optimizer.state.values():
        for name, value in state.items():
            if isinstance(value, torch.Tensor) and value.ndim:
                yield name, value.numpy()


def _coded_moment(name: str, moment: Floats, codec: str) -> Floats:
    """A second moment is coded as its root, which cannot make it negative."""
    if name == "exp_avg_sq":
        return np.square(round_trip(np.sqrt(moment), codec))
    return round_trip(moment, codec)


if __name__ == "__main__":
    torch.set_num_threads(1)
    app(prog_name="python -m benchmarks.study.trials")
