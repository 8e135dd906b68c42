"""The study: cases, settings, the results file and statistics."""

from __future__ import annotations

import json
import math
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.study import paper
from benchmarks.study.campaign import current_environment, run_campaign
from benchmarks.study.cases import BASE, PARTS, SAME_TIME_PERCENT, StudyCase
from benchmarks.study.clusters import heterogeneous, scavenging
from benchmarks.study.plan import planned_runs, select_cases
from benchmarks.study.results import add_environment, add_result, read_environments, read_results
from benchmarks.study.run_case import run_case
from benchmarks.study.settings import Study, ideal_time, run_of, trial_of
from benchmarks.study.summary import Summary, spread_of, student_95
from decodiloco.errors import ConfigInvalid
from decodiloco.process.progress import ignore_progress
from streams.errors import UsageError
from tests.support.study_results import result

TINY = Study(
    steps=24, width=8, heads=1, layers=1, context=8, fragments=2, sequences=16,
    evaluate_tokens=64, evaluations=2,
)  # fmt: skip


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "results.jsonl"


def test_every_case_is_named_by_what_differs_and_is_run_once():
    cases = select_cases(list(PARTS))
    assert BASE.name == "learners=4"
    assert (
        StudyCase(learners=8, rule="mean", momentum=0.9).name == "learners=8 rule=mean momentum=0.9"
    )
    assert len({case.name for case in cases}) == len(cases) == 63
    assert sum(len(part()) for part in PARTS.values()) > len(cases)


def test_an_unknown_part_is_refused_with_the_list_of_parts():
    with pytest.raises(UsageError, match=r"no part 'speed'; it has learners, rules"):
        select_cases(["rules", "speed"])


@pytest.mark.parametrize("case", select_cases(list(PARTS)), ids=lambda case: case.name)
def test_every_case_trains_its_share_of_the_same_token_budget(case):
    study = Study()
    run = run_of(case, 1, study)
    assert run.end.tokens == 32 * 64 * study.steps * case.steps_percent // 100
    assert run.training.batch_sequences * case.learners == study.sequences
    assert run.training.shards % case.learners_max == 0
    assert (run.model.seed, run.learners_min) == (1, case.learners)


def test_fractional_batches_and_learners_are_refused():
    with pytest.raises(ConfigInvalid, match="not divisible"):
        run_of(StudyCase(learners=16), 0, Study(sequences=24))
    with pytest.raises(ConfigInvalid, match="not a whole number"):
        scavenging(25, 100, learners=2)


def test_the_quorum_trials_differ_only_in_quorum_and_grace():
    trials = heterogeneous()
    (cluster,) = {trial.cluster for trial in trials}
    assert [(trial.quorum, trial.gamma) for trial in trials] == [(8, 0.0), (1, 0.0), (1, 0.8)]
    assert min(cluster.step_seconds) / max(cluster.step_seconds) == pytest.approx(0.82)


def test_a_case_becomes_the_settings_and_the_cluster_that_it_names():
    study = Study()
    no_grace = StudyCase(learners=8, quorum=1, grace=False, slower_percent=18)
    run = run_of(no_grace, 0, study)
    assert (run.quorum, run.window.gamma) == (1, 0.0)
    assert run_of(replace(no_grace, quorum=8), 0, study).quorum == 8
    assert run_of(replace(no_grace, grace=True), 0, study).window.gamma == 0.8
    assert len(set(trial_of(no_grace, study).cluster.step_seconds)) == 2
    far = trial_of(StudyCase(transfer_steps=3.0), study).cluster
    assert far.upload_seconds == far.fetch_seconds == 3.0 * far.median_step_seconds
    assert run_of(StudyCase(adopted="carry"), 0, study).adoption.carry
    assert run_of(StudyCase(adopted="blend"), 0, study).adoption.alpha == 0.5
    assert trial_of(StudyCase(chips=1_200_000), study).cluster.failures is not None
    assert trial_of(StudyCase(), study).cluster.failures is None
    assert trial_of(StudyCase(extra_percent=25), study).cluster.availability is not None


def test_the_ideal_times_of_scavenging_are_those_of_the_paper():
    for percent, row in paper.SCAVENGING.items():
        ideal = ideal_time(StudyCase(extra_percent=percent))
        assert ideal == pytest.approx(row[0], abs=0.006)
        assert SAME_TIME_PERCENT.get(percent, 100) == pytest.approx(100 * ideal, abs=0.6)


@pytest.mark.long
@pytest.mark.parametrize(
    "case",
    [
        StudyCase(learners=1, chips=2_400_000),
        StudyCase(learners=2, chips=2_400_000),
        StudyCase(adopted="carry", transfer_steps=1.0),
        StudyCase(extra_percent=25),
    ],
    ids=lambda case: case.name,
)
def test_a_case_lowers_the_loss_and_is_reproducible(case):
    first, again = run_case(case, 0, TINY), run_case(case, 0, TINY)
    assert replace(first, cpu_seconds=0.0) == replace(again, cpu_seconds=0.0)
    assert first.losses[0][1] == pytest.approx(math.log(256), abs=0.2)
    assert first.loss == first.losses[-1][1] < first.losses[0][1]
    assert TINY.tokens_of(case) <= first.tokens < 1.5 * TINY.tokens_of(case)
    assert 0 < first.goodput < 101


@pytest.mark.long
def test_cases_of_one_seed_begin_with_the_same_parameters_and_seeds_differ():
    starts = [
        run_case(case, 0, TINY).losses[0]
        for case in (StudyCase(learners=1), StudyCase(), StudyCase(quorum=4))
    ]
    assert len({loss for _, loss in starts}) == 1
    assert run_case(StudyCase(learners=1), 1, TINY).losses[0] != starts[0]


def test_an_interrupted_campaign_resumes(tmp_path):
    file = tmp_path / "new" / "results.jsonl"
    job = StudyCase(learners=1)
    assert len(list(run_campaign([(job, 0)], TINY, file, 1, ignore_progress))) == 1
    file.write_text(file.read_text() + '{"case": "learn')
    progress: list[tuple[int, int]] = []
    new = list(
        run_campaign(planned_runs([job], 2), TINY, file, 1, lambda *now: progress.append(now))
    )
    assert [row.seed for row in new] == [1]
    assert progress == [(1, 2), (2, 2)]
    assert [(row.case, row.seed) for row in read_results(file)] == [(job.name, 0), (job.name, 1)]
    assert read_environments(file) == [current_environment(TINY)]
    assert list(run_campaign(planned_runs([job], 2), TINY, file, 1, ignore_progress)) == []


@pytest.mark.long
def test_a_case_gives_the_same_loss_in_another_process(file):
    job = StudyCase(learners=1)
    list(run_campaign([(job, 0)], TINY, file, 2, ignore_progress))
    assert read_results(file)[0].loss == run_case(job, 0, TINY).loss


def test_results_of_other_settings_are_refused(file):
    add_environment(file, current_environment(TINY))
    add_environment(file, current_environment(TINY))
    add_result(file, result(BASE, 0, 2.0))
    assert len(file.read_text().splitlines()) == 2
    with pytest.raises(UsageError, match="choose another file with --results"):
        read_results(file, Study())


@pytest.mark.parametrize("line", ["nonsense", '{"case": "learners=4", "seed": "zero"}', "{}"])
def test_an_invalid_result_is_refused_with_the_file_name(file, line):
    file.write_text(line + "\n")
    with pytest.raises(ConfigInvalid, match=r"results\.jsonl"):
        read_results(file)


def test_an_invalid_environment_is_refused_with_its_line(file):
    file.write_text('{"settings": "7dd0a9727fb1e83d"}\n')
    with pytest.raises(ConfigInvalid, match=r"results\.jsonl line 1 .* study: Field required"):
        read_environments(file)


def test_results_are_stored_as_json_with_sorted_keys(file):
    add_result(file, result(BASE, 0, 2.0))
    record = json.loads(file.read_text())
    assert list(record) == sorted(record)
    assert read_results(file) == [result(BASE, 0, 2.0)]


def test_differences_and_noise_are_paired_by_seed():
    other = StudyCase(learners=8)
    losses = {BASE: (2.0, 2.5, 3.0), other: (2.1, 2.6, 3.13)}
    summary = Summary(
        [result(case, seed, loss) for case, row in losses.items() for seed, loss in enumerate(row)]
    )
    difference = summary.difference(other, BASE)
    assert difference is not None and difference.error is not None
    assert difference.mean == pytest.approx(0.11)
    assert difference.error == pytest.approx(0.01)
    assert summary.spread(BASE).deviation == pytest.approx(0.5)
    assert summary.difference(BASE, StudyCase(learners=2)) is None
    noise = summary.noise([BASE, other])
    assert noise.error == pytest.approx(0.01)
    assert noise.degrees_of_freedom == 2
    assert noise.margin == pytest.approx(0.043)


def test_one_seed_or_one_case_has_no_error():
    summary = Summary([result(BASE, 0, 2.0)])
    assert summary.noise([BASE, StudyCase(learners=8)]) is None
    assert spread_of([2.0]).deviation is None
    assert student_95(1) == 12.71 and student_95(1000) == 1.96
