"""The study's disturbances are what their rows say."""

from torch import nn

from benchmarks.study.suite_cases import SuiteCase
from benchmarks.study.suite_run import run_tables
from benchmarks.study.uneven import OUTAGE_STEPS, batch_schedule, cluster_of
from decodiloco.config import RunConfig
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.open_run import store_opening
from decodiloco.store.backends.memory import MemoryStore
from replay.goodput.synthetic_tape import synthetic_records
from streams.events import FragmentMerged


def windows(disturbance, learners=2, steps=120):
    """Attendance and offers of each merge, without the start and the end."""
    case = SuiteCase("llama", learners, disturbance=disturbance)
    run = RunConfig.model_validate({**run_tables(case, steps), "fragments": 2})
    opening = store_opening(run, trained_tensors(nn.Linear(4, 4)), MemoryStore("uneven"))
    events = [each.event for each in synthetic_records(opening, cluster_of(case, steps, 20), 0)]
    merges = [each for each in events if isinstance(each, FragmentMerged)][4:-4]
    return [(each.attendance, [events[at - 1] for at in each.contributions]) for each in merges]


def test_half_of_the_learners_miss_each_window():
    found = windows("missed", 4, 200)
    assert {len(offers) for _, offers in found} == {2}
    assert round(found[-1][0], 1) == 0.5


def test_the_second_learner_has_a_quarter_of_the_batch():
    _, offers = windows("small")[-1]
    assert [each.tokens / each.inner_steps for each in offers] == [256, 64]


def test_an_outage_leaves_deltas_of_its_length():
    steps = [each.inner_steps for _, offers in windows("outages", steps=900) for each in offers]
    assert OUTAGE_STEPS - 24 <= max(steps) <= OUTAGE_STEPS + 48


def test_data_parallelism_has_the_larger_batch_for_half_of_the_work():
    assert batch_schedule(4, 16, 100) == [4, 4, 8] * 4
