"""Runs one case with one seed: generates a synthetic tape and trains a small model on it."""

from __future__ import annotations

import time
from dataclasses import replace

import torch

from benchmarks.study import baseline
from benchmarks.study.cases import StudyCase
from benchmarks.study.clusters import study_scenario
from benchmarks.study.data_parallel import data_parallel_steps
from benchmarks.study.results import Result
from benchmarks.study.settings import Study, evaluate_merges, run_of, trial_of
from benchmarks.study.suite_cases import SuiteCase
from benchmarks.study.suite_run import run_suite_case
from benchmarks.study.tape_summary import summarize_tape
from benchmarks.study.uneven import batch_schedule
from decodiloco.config import RunConfig
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.open_run import store_opening
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.training.gpt import build_gpt
from decodiloco.training.text.corpus import Corpus, read_corpus
from replay.goodput.synthetic_tape import synthetic_records
from replay.retrain.retraining import RetrainScope, retrain_tape


def run_case(case: StudyCase | SuiteCase, seed: int, study: Study) -> Result:
    """Deterministic on a given machine, except for `cpu_seconds`."""
    torch.set_num_threads(1)
    started = time.process_time()
    if isinstance(case, SuiteCase):
        result = run_suite_case(case, seed, study)
    else:
        run = run_of(case, seed, study)
        train = _run_data_parallel if case.is_data_parallel else _run_under_tape
        result = train(case, run, read_corpus(run.training, run.model.context), seed, study)
    return replace(result, cpu_seconds=round(time.process_time() - started, 1))


def _run_under_tape(
    case: StudyCase, run: RunConfig, corpus: Corpus, seed: int, study: Study
) -> Result:
    cluster = trial_of(case, study).cluster
    store = MemoryStore("study")
    opening = store_opening(run, trained_tensors(build_gpt(run.model)), store)
    records = synthetic_records(opening, cluster, seed)
    summary = summarize_tape(records, opening, cluster.step_seconds)
    scope = RetrainScope(evaluate_merges=evaluate_merges(case, study))
    retrained = retrain_tape(records, opening, store, corpus, scope)
    return Result(
        case=case.name,
        seed=seed,
        loss=retrained.losses[-1].loss,
        losses=tuple((at.tokens / study.tokens_of(case), at.loss) for at in retrained.losses),
        merges=summary.merges,
        versions=summary.merges / study.fragments,
        tokens=summary.tokens,
        elapsed_steps=summary.elapsed_seconds / cluster.median_step_seconds,
        goodput=100 * summary.goodput_share,
        per_merge=summary.per_merge,
        steps_between=summary.steps_between,
        merged=100 * summary.merged_share,
        lives=summary.incarnations,
    )


def _run_data_parallel(
    case: StudyCase, run: RunConfig, corpus: Corpus, seed: int, study: Study
) -> Result:
    batch, steps = study.sequences, study.steps_of(case)
    job = data_parallel_steps(
        study_scenario(1, case.chips), batch, batch * steps, seed, failing=case.chips > 0
    )
    if case.extra_percent:
        sizes = batch_schedule(batch, steps, case.extra_percent)
        job = replace(job, sequences=tuple(sizes), seconds=job.seconds * len(sizes) / steps)
    losses = baseline.train_data_parallel(run, corpus, job.sequences, study.evaluations)
    elapsed_steps = job.seconds / study_scenario(1, case.chips).step_seconds(0)
    return Result(
        case=case.name,
        seed=seed,
        loss=losses[-1][1],
        losses=tuple((tokens / study.tokens_of(case), loss) for tokens, loss in losses),
        tokens=losses[-1][0],
        elapsed_steps=elapsed_steps,
        goodput=100 * steps / elapsed_steps,
    )
