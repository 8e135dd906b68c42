"""A few generated scripts in each run; `python -m tests.scripts.generated` compares any number."""

from dataclasses import replace

import pytest

from decodiloco.learner.checkpoint.registered import RegisteredState
from decodiloco.session.data.loader_passes import LoaderPasses
from decodiloco.session.loops.handed_loader import EpochBatches, LoaderProxy
from decodiloco.session.optimizer.schedules import FollowedSchedule
from decodiloco.session.weights.averages import AverageHorizon
from decodiloco.session.weights.shown_weights import ShownWeights
from tests.scripts.generated.comparison import compare
from tests.scripts.generated.parts import MISTAKES, WIDE_SEEDS, Recipe
from tests.support.cases import sampled

pytestmark = pytest.mark.long

SEEDS = 0, 1, 3, 8, 12, 23, 36, 40, 47, 66, 117, 147, 151, 180, 206, 537, 573, 581, 2023
SEEDS += (*range(WIDE_SEEDS, WIDE_SEEDS + 4), 20093, 20265, 20297, 20298, 21106, 21116, 22222)


@pytest.mark.parametrize("seed", sampled(SEEDS, 0, 3, 12, 23, 117, 151, 2023, WIDE_SEEDS + 1))
def test_a_sound_script_agrees_with_itself_alone_and_gets_no_warning(seed):
    assert compare(Recipe.drawn(seed)) == ([], [])


def test_a_loop_that_reads_ahead_finds_its_rate_after_a_restart_at_an_epochs_end():
    assert compare(replace(Recipe.drawn(573), stop="none", declares=False)) == ([], [])


@pytest.mark.parametrize(("kill", "named"), [(0.5, []), (0.48, ["rate"])])
def test_a_plateau_schedule_agrees_or_the_verdict_that_a_kill_has_cost_is_named(kill, named):
    assert compare(replace(Recipe.drawn(346), kill=kill)) == (named, [])


@pytest.mark.parametrize("seed", sampled((680, 2076, 2178, 3025, 20312), 2178, 3025))
def test_a_rate_that_a_restart_within_an_epoch_changes_is_named_with_its_cause(seed):
    assert compare(Recipe.drawn(seed)) == (["rate"], [])


def test_a_best_file_that_a_kill_has_cost_is_named_also_if_the_evaluation_returns_nothing():
    assert compare(Recipe.drawn(20152)) == (["file"], [])


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_of_a_script_is_named(mistake):
    assert compare(Recipe().with_mistake(mistake)) == (["mistake"], [])


def nothing(*_):
    pass


def unseeded_order(passes, number):
    passes.shuffle(number)
    return iter(passes._loader.batch_sampler)


def stepped_on_from_its_checkpoint(schedule, epoch, is_placed, begin=FollowedSchedule.begin_epoch):
    schedule.origin = schedule._built.steps
    begin(schedule, epoch, is_placed)


# Faults of release 0.4: what is replaced and by what, and the difference that must be found.
PLANTED = {
    "own weights are saved": (ShownWeights, "keep", lambda self, _: self.hide(), "file"),
    "an EMA lags": (AverageHorizon, "correct", nothing, "average"),
    "a restart loses state": (RegisteredState, "set_extra_state", nothing, "average"),
    "each learner has its order": (LoaderPasses, "order", unseeded_order, "samples"),
    "a resume counts twice": (
        FollowedSchedule,
        "begin_epoch",
        stepped_on_from_its_checkpoint,
        "rate",
    ),
    "the length is the whole epoch's": (EpochBatches, "__len__", LoaderProxy.__len__, "length"),
}
# With this seed, the best model is not the final one, which all learners have anyway.
EXPOSED = Recipe(2, sampler="numpy", schedule="epoch", average="tensors", resume="all epochs")


def test_the_script_for_planted_faults_has_none_without_them():
    assert compare(EXPOSED) == ([], [])


@pytest.mark.parametrize("fault", PLANTED)
def test_a_planted_fault_is_found(monkeypatch, fault):
    *replaced, difference = PLANTED[fault]
    monkeypatch.setattr(*replaced)

    _, faults = compare(EXPOSED)

    assert any(each.startswith(difference) for each in faults), faults
