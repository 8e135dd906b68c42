"""Measures the effect of one bad learner in four: `python -m tests.chaos.poison [--seeds 3]`.

The production state machines train a small decoder, without clocks or servers. One learner's deltas
are scaled by 1000, negated, or replaced by noise of the same norm. Each run prints the held-out
loss, what happened to the bad learner, and how many honest offers were left out.
"""

from __future__ import annotations

import argparse
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np
import torch

from decodiloco.config import RunConfig
from decodiloco.learner.core import LearnerCore
from decodiloco.learner.device_link import HostTensors
from decodiloco.learner.jobs import DeltaJob
from decodiloco.learner.tensors.anchors import Arrays, HostCopy
from decodiloco.learner.tensors.model import Handle
from decodiloco.protocol import draft_events
from decodiloco.protocol.commands import DeclareLost
from decodiloco.training.evaluation import held_out_loss, load_parameters
from decodiloco.training.gpt import build_gpt
from decodiloco.training.text.corpus import Corpus, read_corpus
from streams.events import FragmentMerged, LearnerLost, MergeAbandoned
from tests.support.copies import difference
from tests.support.stepped_run import NOW
from tests.support.trained_run import TrainedRun

LEARNERS, BAD = "abcd", "d"
WAYS = ("1000x", "flipped", "random")
ROUNDS = 60
OFF = {"direction": "none", "norm_extreme": "none", "strikes": 0}
EVALUATE_TOKENS = 16_384


def poisoned(way: str, copy: HostCopy, seed: int) -> HostCopy:
    """Returns a copy with a corrupted delta. An empty `way` changes nothing."""
    draw = np.random.default_rng(seed)
    live = HostTensors()
    for name, base in copy.base.items():
        delta = difference(copy, name)
        if way == "1000x":
            delta = delta * np.float32(1000)
        elif way == "flipped":
            delta = -delta
        elif way == "random":
            noise = draw.standard_normal(delta.shape).astype(np.float32)
            delta = noise * (np.linalg.norm(delta) / np.linalg.norm(noise))
        live[name] = base - torch.from_numpy(delta)
    return replace(copy, live=live)


class PoisonedRun(TrainedRun):
    """A run in which one learner corrupts every delta. A quarantined learner stops."""

    def __init__(self, run: RunConfig, corpus: Corpus, way: str) -> None:
        super().__init__(run, corpus)
        self.way = way

    def work(self, core: LearnerCore) -> None:
        """Runs a learner's transfers, corrupting the deltas of the bad learner."""
        while jobs := core.take_jobs():
            for job in jobs:
                made = job
                if self.way and core.state.learner == BAD and isinstance(job, DeltaJob):
                    label = f"{self.run.model.seed} {job.command.round}"
                    seed = zlib.crc32(label.encode())
                    made = replace(job, copy=Handle(poisoned(self.way, job.copy.value, seed)))
                core.complete_job(job, made.run_on(self.store), 0.0)

    def merge(self) -> None:
        """Merges, then quarantines learners that have reached the strike limit."""
        super().merge()
        for command in self.commands(DeclareLost):
            if isinstance(command, DeclareLost) and command.reason == "quarantined":
                assert self.draft(draft_events.from_timed_command(command, NOW, "s"))
                self.kill(command.learner)

    def loss(self) -> float:
        """The held-out loss of the merged model."""
        gpt = build_gpt(self.run.model)
        parameters: Arrays = {}
        for fragment in range(len(self.state.fragments)):
            parameters.update(self.merged(fragment))
        load_parameters(gpt, parameters)
        return held_out_loss(gpt, self.corpus, EVALUATE_TOKENS)


@dataclass(frozen=True, slots=True)
class PoisonResult:
    """The result of one run. `left_out` counts offers by learner; `why` explains the quarantine."""

    loss: float
    left_out: dict[str, int]
    merged: dict[str, int]
    quarantined: dict[str, int]
    why: str
    merges: int


def settings_of(seed: int, gates: bool) -> RunConfig:
    """A decoder with 100,000 parameters in four fragments, merged every eight steps."""
    return RunConfig.model_validate(
        {
            "name": "trial",
            "fragments": 4,
            "inner_steps": 8,
            "merge": {} if gates else {"norm_clip": "none"},
            "gates": {} if gates else OFF,
            "model": {"layers": 2, "width": 64, "heads": 2, "context": 64, "seed": seed},
            "training": {"shards": 8 + 4 * seed, "batch_sequences": 8, "lr": 4e-3},
            "end": {"steps": ROUNDS},
        }
    )


def train(way: str, seed: int, gates: bool, learners: str = LEARNERS) -> PoisonResult:
    run = settings_of(seed, gates)
    poisoned_run = PoisonedRun(run, read_corpus(run.training, run.model.context), way)
    for name in learners:
        poisoned_run.begin(name)
    for _ in range(ROUNDS):
        if poisoned_run.can_open():  # a model that has overflowed gives no delta to merge
            poisoned_run.go(1)
    return result_of(poisoned_run)


def result_of(run: PoisonedRun) -> PoisonResult:
    """Counts each learner's merged and left-out offers on the tape."""
    offers = {e.position: e.event.learner for e in run.tape if e.event.kind == "delta_offered"}
    left_out, merged = dict.fromkeys(LEARNERS, 0), dict.fromkeys(LEARNERS, 0)
    quarantined: dict[str, int] = {}
    why, step = "", 0
    for envelope in run.tape:
        event = envelope.event
        if isinstance(event, FragmentMerged):
            step = event.step
            for position in event.contributions:
                merged[offers[position]] += 1
        if isinstance(event, FragmentMerged | MergeAbandoned):
            for each in event.left_out:
                left_out[offers[each.position]] += 1
        if isinstance(event, LearnerLost) and event.reason == "quarantined":
            quarantined[event.learner], why = step, event.why
    return PoisonResult(run.loss(), left_out, merged, quarantined, why, step)


def lines(seeds: int) -> Iterator[str]:
    """Yields one line per run, with the loss relative to the clean run."""
    for seed in range(seeds):
        clean = train("", seed, True)
        yield _line(seed, "clean, four learners", clean, clean.loss)
        yield _line(seed, "clean, three learners", train("", seed, True, "abc"), clean.loss)
        for way in WAYS:
            yield _line(seed, f"{way}, default gates", train(way, seed, True), clean.loss)
            yield _line(seed, f"{way}, no gates, no clip", train(way, seed, False), clean.loss)


def _line(seed: int, what: str, result: PoisonResult, clean: float) -> str:
    honest = sum(count for name, count in result.left_out.items() if name != BAD)
    out = ", ".join(f"{name} at step {step}" for name, step in result.quarantined.items())
    return (
        f"seed {seed}  {what:<26} {result.merges:>2} merges, loss {result.loss:7.3f} "
        f"({100 * (result.loss / clean - 1):+7.1f} %)  "
        f"of {BAD} merged {result.merged[BAD]:>2}, left out {result.left_out[BAD]:>2}; "
        f"of the others left out {honest}; quarantined: {out or 'nobody'} {result.why}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0] if __doc__ else "")
    parser.add_argument("--seeds", type=int, default=3)
    torch.set_num_threads(1)
    for line in lines(parser.parse_args().seeds):
        print(line, flush=True)


if __name__ == "__main__":
    main()
