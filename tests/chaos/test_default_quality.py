"""With nothing set, two learners give a better model than the controls of the study."""

import pytest

from benchmarks.study.live import run_live
from benchmarks.study.run_case import run_case
from benchmarks.study.settings import Study
from benchmarks.study.suite_cases import SEEDS, SuiteCase

pytestmark = pytest.mark.long

CASE = SuiteCase("decoder", length=0.4)


def loss_of(case):
    return run_case(case, SEEDS[0], Study()).loss


def test_two_learners_end_below_data_parallelism_and_the_papers_step():
    assert loss_of(CASE) < 0.97 * min(loss_of(CASE.parallel), loss_of(CASE.nesterov))


@pytest.mark.exhaustive
def test_a_loop_without_a_schedule_gains_from_the_cooldown(monkeypatch):
    case = SuiteCase("decoder", has_constant_rate=True)
    cooled = loss_of(case)
    monkeypatch.setattr("decodiloco.learner.machine.fold.outer_cooldown", lambda *_: 1.0)

    assert cooled < 0.98 * loss_of(case)


@pytest.mark.exhaustive
def test_on_real_servers_they_end_below_one_machine_although_one_is_killed(tmp_path):
    outcome = run_live(tmp_path, CASE, SEEDS[0], step_seconds=0.06)

    assert outcome["is_verified"] and outcome["joins"] == 3
    assert outcome["loss"] < 0.95 * loss_of(CASE.alone)
