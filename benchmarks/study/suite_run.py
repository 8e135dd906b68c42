"""Trains a case of the suite: in a plain loop, or by the product's code under a synthetic tape."""

from __future__ import annotations

import math
from collections.abc import Container
from dataclasses import dataclass, replace
from itertools import chain

import numpy as np
from torch import nn

from benchmarks.study.results import Result
from benchmarks.study.settings import Study
from benchmarks.study.suite import CONTEXT, SCHEDULE, TASKS, WARMUP_SHARE, Task
from benchmarks.study.suite_cases import SuiteCase
from benchmarks.study.tape_summary import summarize_tape
from benchmarks.study.uneven import EXTRA_PERCENT, batch_schedule, cluster_of, full_learners
from decodiloco.config import RunConfig
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.open_run import store_opening
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.formats.codecs import tensor_bytes
from replay.goodput.synthetic_tape import synthetic_records
from replay.retrain.retraining import RetrainScope, train_under_tape
from streams.events import DeltaOffered, FragmentMerged

CLOSING_STEPS = 5


@dataclass
class TaskWorkload:
    """With `evaluated`, it skips the evaluations of all other numbers."""

    task: Task
    seed: int
    evaluated: Container[int] | None = None
    evaluations: int = -1
    by_kind: tuple[float, ...] = ()

    def model(self) -> nn.Module:
        return self.task.model(self.seed)

    def loop(self, slot: int) -> TaskLoop:
        return TaskLoop(self.task, self.seed, slot)

    def held_out_loss(self, model: nn.Module) -> float:
        self.evaluations += 1
        if self.evaluated is not None and self.evaluations not in self.evaluated:
            return math.nan
        slots = range(len(self.task.kinds))
        self.by_kind = tuple(self.task.of_learner(slot).held_out_loss(model) for slot in slots)
        return self.task.held_out_loss(model)


class TaskLoop:
    """A learner's loop. Each batch is drawn anew, so the cursor is a count of steps."""

    def __init__(self, task: Task, seed: int, slot: int) -> None:
        self.model = task.model(seed)
        self.optimizer = task.optimizer_of(self.model)
        self.cursor, self.slot = {"batch": 0}, slot
        self._task, self._seed = task.of_learner(slot), seed

    def resume(self, cursor) -> None:
        self.cursor = cursor

    def step(self, sequences: int, rate: float) -> float:
        self.cursor = {"batch": self.cursor["batch"] + 1}
        draws = np.random.default_rng([self._seed, self.slot, self.cursor["batch"]])
        return self._task.step(self.model, self.optimizer, draws, sequences, rate)


def task_of(case: SuiteCase) -> Task:
    task = TASKS[case.task]
    return replace(task, rate=task.rate * case.rate, has_constant_rate=case.has_constant_rate)


def run_tables(case: SuiteCase, steps: int) -> dict:
    """`[run]` with the length and the inner schedule. An image counts as CONTEXT tokens."""
    task = task_of(case)
    batch = round(task.batch * case.batches)
    schedule = {"lr": task.rate, "schedule": SCHEDULE, "warmup_share": WARMUP_SHARE}
    tables = {
        "name": "study",
        "learners_min": case.learners,
        "end": {"tokens": round(steps * full_learners(case) * batch * CONTEXT)},
        "model": {"context": CONTEXT},
        "training": {"batch_sequences": batch, **schedule},
    }
    if case.inner_steps:
        tables["inner_steps"] = case.inner_steps
    if case.codec != "q4":
        tables["codecs"] = {"delta": case.codec}
    if case.method == "nesterov":  # with the values that "auto" had in 0.3
        tables["outer"] = {"lr": 0.7, "momentum": 0.5}
        if task.optimizer == "muon":
            tables["outer"] = {"lr": min(0.5, 0.9 / math.sqrt(case.learners)), "momentum": 0.7}
            tables["merge"] = {"embedding_rule": "radial"}
    return tables


def run_suite_case(case: SuiteCase, seed: int, study: Study) -> Result:
    task = task_of(case)
    steps = round(task.steps * case.length * study.steps / Study().steps)
    batch = round(task.batch * case.batches)
    step_tokens, workload = full_learners(case) * batch * CONTEXT, TaskWorkload(task, seed)
    if case.method == "plain":
        sizes = batch_schedule(batch, steps, EXTRA_PERCENT if case.disturbance == "extra" else 0)
        loss = workload.held_out_loss(task.train_alone(seed, sizes, task.rate))
        tokens = sum(sizes) * CONTEXT
        return Result(case.name, seed, loss, (), tokens, len(sizes), by_kind=workload.by_kind)
    cluster = cluster_of(case, steps, sum(each.numel() for each in workload.model().parameters()))
    window = {"step_seconds": cluster.median_step_seconds, "upload_seconds": cluster.upload_seconds}
    store, end = MemoryStore("study"), steps - CLOSING_STEPS - steps // 400
    while True:  # learners train on while a run closes; that must not give them more tokens
        run = RunConfig.model_validate({**run_tables(case, end), "window": window})
        opening = store_opening(run, trained_tensors(workload.model()), store)
        records = synthetic_records(opening, cluster, seed)
        tape = summarize_tape(records, opening, cluster.step_seconds)
        if tape.tokens <= steps * step_tokens:
            break
        end -= math.ceil(tape.tokens / step_tokens - steps)
    watched = [
        _merges_from(records, end, opening.layout.fragments) for _, end in cluster.store_outages
    ]
    workload.evaluated = {tape.merges, *chain(*watched)} if watched else {1}
    scope = RetrainScope(evaluate_merges=1 if watched else None)
    losses = [
        each.loss for each in train_under_tape(records, opening, store, workload, scope).losses
    ]
    rises = (100 * (losses[at] / losses[before] - 1) for before, *after in watched for at in after)
    return Result(
        case.name,
        seed,
        losses[-1],
        (),
        tape.tokens,
        tape.tokens / step_tokens,
        tape.merges,
        per_merge=tape.per_merge,
        steps_between=tape.steps_between,
        merged=100 * tape.merged_share,
        traffic=_traffic(records, opening, case.learners) / steps,
        by_kind=workload.by_kind,
        rise=max(rises, default=None),
    )


def _merges_from(records, seconds: float, fragments: int) -> range:
    """The last merge before this time, and every fourth of the next three versions."""
    earlier = (each for each in records if each.time_seconds - records[0].time_seconds < seconds)
    last = sum(isinstance(each.event, FragmentMerged) for each in earlier)
    return range(last, last + 3 * fragments, 4)


def _traffic(records, opening, learners: int) -> float:
    """The coded tensors that a learner sends and gets, in bf16 models, with the first download."""
    layout, codecs = opening.layout, opening.run.codecs

    def coded(kind: type, codec: str) -> int:
        fragments = (each.event.fragment for each in records if isinstance(each.event, kind))
        return sum(tensor_bytes(codec, t.shape) for f in fragments for t in layout.tensors_of(f))

    moved = coded(DeltaOffered, codecs.delta) / learners + coded(FragmentMerged, codecs.fragment)
    return 2 + moved / sum(2 * each.elements for each in layout.tensors)
