"""Trains a case of the suite: in a plain loop, or by the product's code under a synthetic tape."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import numpy as np
from torch import nn

from decodiloco.config import RunConfig
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.open_run import store_opening
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.formats.codecs import tensor_bytes
from replay.goodput.synthetic_tape import synthetic_records
from replay.retrain.retraining import train_under_tape
from streams.events import DeltaOffered, FragmentMerged
from tests.study.cases import StudyCase
from tests.study.results import Result
from tests.study.settings import Study, trial_of
from tests.study.suite import CONTEXT, SCHEDULE, TASKS, WARMUP_SHARE, Task
from tests.study.suite_cases import SuiteCase
from tests.study.tape_summary import summarize_tape

CLOSING_STEPS = 5


@dataclass(frozen=True)
class TaskWorkload:
    task: Task
    seed: int

    def model(self) -> nn.Module:
        return self.task.model(self.seed)

    def loop(self, slot: int) -> TaskLoop:
        return TaskLoop(self.task, self.seed, slot)

    def held_out_loss(self, model: nn.Module) -> float:
        return self.task.held_out_loss(model)


class TaskLoop:
    """A learner's loop. Each batch is drawn anew, so the cursor is a count of steps."""

    def __init__(self, task: Task, seed: int, slot: int) -> None:
        self.model = task.model(seed)
        self.optimizer = task.optimizer_of(self.model)
        self.cursor, self.slot = {"batch": 0}, slot
        self._task, self._seed = task, seed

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
    batch = task.batch * case.batches
    schedule = {"lr": task.rate, "schedule": SCHEDULE, "warmup_share": WARMUP_SHARE}
    tables = {
        "name": "study",
        "learners_min": case.learners,
        "end": {"tokens": steps * case.learners * batch * CONTEXT},
        "model": {"context": CONTEXT},
        "training": {"batch_sequences": batch, **schedule},
    }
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
    batch = task.batch * case.batches
    step_tokens = case.learners * batch * CONTEXT
    if case.method == "plain":
        loss = task.held_out_loss(task.train_alone(seed, batch, steps, task.rate))
        return Result(case.name, seed, loss, (), steps * step_tokens, steps)
    cluster = trial_of(StudyCase(learners=case.learners), study).cluster
    cluster = replace(cluster, has_constant_rate=case.has_constant_rate)
    window = {"step_seconds": cluster.median_step_seconds, "upload_seconds": cluster.upload_seconds}
    workload, store, end = TaskWorkload(task, seed), MemoryStore("study"), steps - CLOSING_STEPS
    while True:  # learners train on while a run closes; that must not give them more tokens
        run = RunConfig.model_validate({**run_tables(case, end), "window": window})
        opening = store_opening(run, trained_tensors(workload.model()), store)
        records = synthetic_records(opening, cluster, seed)
        tape = summarize_tape(records, opening, cluster.step_seconds)
        if tape.tokens <= steps * step_tokens:
            break
        end -= math.ceil(tape.tokens / step_tokens - steps)
    loss = train_under_tape(records, opening, store, workload).losses[-1].loss
    return Result(
        case.name,
        seed,
        loss,
        (),
        tape.tokens,
        tape.tokens / step_tokens,
        tape.merges,
        per_merge=tape.per_merge,
        steps_between=tape.steps_between,
        merged=100 * tape.merged_share,
        traffic=_traffic(records, opening, case.learners) / steps,
    )


def _traffic(records, opening, learners: int) -> float:
    """The coded tensors that a learner sends and gets, in bf16 models, with the first download."""
    layout, codecs = opening.layout, opening.run.codecs

    def coded(kind: type, codec: str) -> int:
        fragments = (each.event.fragment for each in records if isinstance(each.event, kind))
        return sum(tensor_bytes(codec, t.shape) for f in fragments for t in layout.tensors_of(f))

    moved = coded(DeltaOffered, codecs.delta) / learners + coded(FragmentMerged, codecs.fragment)
    return 2 + moved / sum(2 * each.elements for each in layout.tensors)
