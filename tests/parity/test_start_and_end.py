"""No learner waits for another to begin, and none idles for long at the end."""

from collections import defaultdict
from itertools import pairwise
from typing import NamedTuple

import pytest
import torch
from torch.utils.data import DataLoader

import decodiloco
from decodiloco.store.run.stored_opening import read_opening
from replay.invariants import InvariantChecker
from replay.world.process import START_TIME_SECONDS
from streams.events import DeltaOffered, LearnerJoined, RunClosing
from tests.parity.virtual import VirtualRun

BATCH = 24


class Step(NamedTuple):
    number: int
    rows: list
    ended_seconds: float


class Script:
    """One epoch. A whole batch takes `seconds`. Learner b is killed after `fatal_steps`."""

    def __init__(self, run, steps=200, seconds=1.0, fatal_steps=None, initial=lambda name: 0.5):
        self.steps = defaultdict(list)
        self._run, self._length, self._seconds = run, steps, seconds
        self._fatal_steps, self._initial = fatal_steps, initial

    def __call__(self, process):
        name = process.machine.name
        model = torch.nn.ParameterList(torch.full((1024,), self._initial(name)) for _ in range(4))
        loader = DataLoader(range(BATCH * self._length), BATCH)
        session = decodiloco.join(model=model, data=loader, epochs=1, split_batches=True)
        for _, batches in session.epochs():
            for rows in batches:
                if name == "b" and len(self.steps[name]) + 1 == self._fatal_steps:
                    self._run.scheduler.call_later(0.5, process.kill)
                for parameter in model:
                    parameter.data += 0.01
                process.compute("step", self._seconds * len(rows) / BATCH)
                step = Step(session.global_step, rows.tolist(), self._run.scheduler.now)
                self.steps[name].append(step)
                session.step(loss=1.0)

    @property
    def rows(self):
        return sorted(row for steps in self.steps.values() for step in steps for row in step.rows)

    def longest_pause(self, name):
        """The longest time between two steps in which it did not train, in seconds."""
        return max(
            step.ended_seconds - before.ended_seconds - 1.05 * len(step.rows) / BATCH
            for before, step in pairwise(self.steps[name])
        )


def check_invariants(run):
    checker = InvariantChecker(read_opening(run.blobs, run.records[0].event))
    for envelope in run.records:
        checker.check(envelope)


def test_the_others_take_over_the_part_of_an_expected_learner_that_never_comes():
    run = VirtualRun(3)
    script = Script(run)
    run.start("a", script)
    run.start("c", script, 1)

    run.play()

    assert max(map(script.longest_pause, "ac")) <= 0
    assert [len(script.steps["c"][at].rows) for at in (0, 100)] == [8, 12]
    assert len(script.rows) == pytest.approx(200 * BATCH, rel=0.02)
    check_invariants(run)


@pytest.mark.parametrize("fatal_steps", [1, 200], ids=["in its first step", "in the last merges"])
def test_a_learner_that_dies_stalls_no_other(fatal_steps):
    run = VirtualRun(3)

    run.play(script := Script(run, fatal_steps=fatal_steps))

    assert sorted(run.results) == ["a", "c"]
    assert max(map(script.longest_pause, "ac")) <= 0


def test_learners_min_still_makes_the_first_wait():
    run = VirtualRun(2, learners_min=2)
    script = Script(run)
    run.start("a", script)
    run.start("b", script, 9)

    run.play()

    assert script.longest_pause("a") > 2


def test_an_expected_learner_that_is_a_little_late_makes_every_step_on_its_own_rows():
    run = VirtualRun(2)
    script = Script(run, steps=400)
    run.start("a", script)
    run.start("b", script, 3)

    run.play()

    kinds = [type(each.event) for each in run.records]
    assert LearnerJoined in kinds[kinds.index(DeltaOffered) :]
    assert [step.number for step in script.steps["b"]] == [*range(400)]
    assert len({*script.rows}) > 0.995 * 400 * BATCH
    check_invariants(run)


def test_one_that_is_much_later_begins_at_the_step_of_the_run():
    run = VirtualRun(2)
    script = Script(run)
    run.start("a", script)
    run.start("b", script, 60)

    run.play()

    assert script.steps["b"][0].number == pytest.approx(55, abs=10)
    assert len(script.rows) == pytest.approx(200 * BATCH, rel=0.02)


@pytest.mark.parametrize("learners", [2, 4])
@pytest.mark.parametrize("late_seconds", [1, 3, 8, 100])
def test_quick_steps_lose_little_data_however_late_the_others_are(learners, late_seconds):
    run = VirtualRun(learners)
    script = Script(run, steps=300, seconds=0.05)
    for name in "abcd"[:learners]:
        run.start(name, script, late_seconds * (name != "a"))

    run.play()

    assert len({*script.rows}) > 0.95 * 300 * BATCH
    assert len(script.rows) < 1.05 * 300 * BATCH
    assert [step.number for step in script.steps["a"]] == [*range(300)]


def test_equal_learners_train_the_same_sizes_and_so_end_together():
    run = VirtualRun(2)

    run.play(script := Script(run, steps=400))

    for steps in script.steps.values():
        assert [len(step.rows) for step in steps] == [12] * 4 + [24] * 4 + [12] * 392


@pytest.mark.parametrize("steps", [100, 101, 102, 103])
def test_the_final_model_does_not_wait_for_the_next_round(steps):
    run = VirtualRun(2, inner_steps=16)

    run.play(script := Script(run, steps))

    last_step_seconds = max(own[-1].ended_seconds for own in script.steps.values())
    [closing] = (each for each in run.records if isinstance(each.event, RunClosing))
    assert closing.time_seconds - START_TIME_SECONDS - last_step_seconds < 0.5
    check_invariants(run)


@pytest.mark.parametrize("seed", range(3))
def test_learners_of_unequal_speeds_end_together(seed):
    run = VirtualRun(3, seed, inner_steps=16)
    script = Script(run)
    for name, slowness in zip("abc", (1, 2, 3.5), strict=True):
        run.start(name, script, name != "a", slowness)

    run.play()

    ends = [steps[-1].ended_seconds for steps in script.steps.values()]
    assert max(ends) - min(ends) < 4 * max(ends) / 200
    assert all(len(steps) == 200 for steps in script.steps.values())


@pytest.mark.parametrize(("initial", "downloads"), [(0.5, False), (0.25, True)])
def test_a_model_that_has_the_initial_weights_does_not_download_them(initial, downloads):
    run = VirtualRun(2)

    run.play(Script(run, steps=20, initial={"a": 0.5, "b": initial}.get))

    *_, last = (each for each in run.events_of(DeltaOffered) if each.learner == "b")
    assert bool(last.traffic.versions_down) == downloads
