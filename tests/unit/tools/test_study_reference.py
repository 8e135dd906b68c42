"""The plain loops that the study compares the learners with."""

import pytest

from tests.study.quality_cases import QualityCase
from tests.study.quality_parts import untuned_with
from tests.study.reference import LOOPS
from tests.study.run_case import run_case
from tests.study.summary import Summary
from tests.support.study_results import result
from tests.unit.tools.test_study import TINY


def test_one_learner_with_a_plain_outer_step_is_data_parallel_training():
    plain = QualityCase("synchronous", learners=1, overrides="outer.lr=1 outer.momentum=0")

    parallel = run_case(QualityCase("parallel", learners=1), 0, TINY)

    assert run_case(plain, 0, TINY).loss == pytest.approx(parallel.loss, abs=1e-3)


@pytest.mark.long
def test_every_method_learns_and_differs_from_the_others():
    cases = [untuned_with(method=method) for method in ("decoupled", *LOOPS)]

    losses = [run_case(case, 1, TINY).loss for case in cases]

    assert len(set(losses)) == len(losses) and max(losses) < 5


def test_a_case_is_named_by_the_values_that_auto_chooses():
    assert QualityCase().name == QualityCase(overrides="outer.lr=0.45").name
    assert QualityCase().name != QualityCase(overrides="outer.lr=0.6").name


def test_a_gap_is_in_percent_and_paired_by_seed():
    ours, other = QualityCase(), QualityCase("parallel")
    losses = [(ours, 0, 1.02), (ours, 1, 3.06), (other, 0, 1.0), (other, 1, 3.0)]

    gap = Summary([result(*each) for each in losses]).gap(ours, other)

    assert (gap.mean, gap.error) == pytest.approx((2.0, 1.0))
