"""A plain loop counts under the launcher as it does alone, beside a real syncer in virtual time."""

import math
from functools import partial
from itertools import islice

import pytest
import torch
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

import decodiloco
from streams.events import RunClosed
from tests.parity.virtual import VirtualRun
from tests.scripts.generated.comparison import RESTART
from tests.scripts.generated.parts import read
from tests.scripts.test_contract import said_in

BATCH, BATCHES, EPOCHS = 12, 20, 4
STEPS = BATCHES * EPOCHS


class Counting:
    """Notes all that a script can count by. Without a `process`, it runs alone."""

    def __init__(self, process, total, **options):
        self.process, self.seen = process, []
        model = torch.nn.ParameterList([torch.ones(4)])
        self.optimizer = torch.optim.SGD(model.parameters(), 0.001)
        self.scheduler = lr_scheduler.OneCycleLR(self.optimizer, 0.001, total)
        given = {"optimizer": self.optimizer, "scheduler": self.scheduler, "split_batches": True}
        self.session = decodiloco.join(model=model, **given | options)

    def compute(self, rows):
        if self.process:
            self.process.compute("step", rows / BATCH)

    def step(self, place):
        session, rate = self.session, self.optimizer.param_groups[0]["lr"]
        self.optimizer.param_groups[0]["params"][0].grad = torch.arange(1.0, 5.0)
        self.optimizer.step()
        self.scheduler.step()
        progress = session.progress
        session.step(loss=1.0)
        self.seen.append((place, session.global_step, session.every(7), rate, progress))


def by_epochs(process, skipped=(), cut=None, accumulated=1, reading="for", looks=0, **options):
    loader = DataLoader(range(BATCH * BATCHES), BATCH)
    given = {"data": loader, "epochs": EPOCHS, "accumulation_steps": accumulated}
    own = Counting(process, EPOCHS * math.ceil(BATCHES / accumulated), **given, **options)
    for epoch, batches in own.session.epochs():
        if looks:
            assert len([*islice(batches, looks)]) == min(looks, BATCHES)
        for index, rows in enumerate(islice(read(batches, reading), cut if epoch == 1 else None)):
            own.compute(len(rows))
            is_due = (index + 1) % accumulated == 0 or index + 1 == len(batches)
            if is_due and (epoch, index) not in skipped:
                own.step(epoch)
    return own.seen


def by_steps(process, skipped=(), passes=1, numbers=1, **options):
    given = {"tokens_per_step": BATCH * passes, "accumulation_steps": passes * numbers}
    own = Counting(process, STEPS // numbers, steps=STEPS, **given, **options)
    for number in own.session.steps():
        for _ in range(passes):
            own.compute(own.session.batch_size(BATCH))
        if (number + 1) % numbers == 0 and number not in skipped:
            own.step(number)
    return own.seen


SHAPES = {
    "epochs": by_epochs,
    "a skipped batch": partial(by_epochs, skipped={(0, 3), (0, 4), (2, 19)}),
    "an epoch left early": partial(by_epochs, cut=7),
    "accumulation": partial(by_epochs, accumulated=4),
    "leftovers": partial(by_epochs, accumulated=3),
    "reading ahead": partial(by_epochs, reading="ahead"),
    "a look at a batch": partial(by_epochs, looks=1),
    "a pass before training": partial(by_epochs, looks=2 * BATCHES),
    "steps": by_steps,
    "a skipped number": partial(by_steps, skipped={1, 30}),
    "accumulation in a number": partial(by_steps, passes=4),
    "accumulation by numbers": partial(by_steps, numbers=4),
}


def comparable(seen):
    """Without the progress, which a learner shows as 1 once it has the final model."""
    return [step[:-1] for step in seen], [step[-1] for step in seen[:-1]]


@pytest.mark.parametrize("learners", [1, 2])
@pytest.mark.parametrize("shape", SHAPES)
def test_a_learner_that_takes_all_steps_sees_what_the_script_sees_alone(shape, learners):
    alone = SHAPES[shape](None)
    run = VirtualRun(learners)

    assert said_in(run, SHAPES[shape]) == []

    assert [step for _, step, *_ in alone] == [*range(1, len(alone) + 1)]
    assert [*map(comparable, run.results.values())] == [comparable(alone)] * learners


def rates_by_step(seen):
    return {step: rate for _, step, _, rate, _ in seen}


@pytest.mark.parametrize("interval", [None, "step"])
@pytest.mark.parametrize("shape", ["epochs", "accumulation", "steps", "accumulation in a number"])
def test_a_late_and_a_restarted_learner_see_a_part_of_that_from_their_first_step(shape, interval):
    script = partial(SHAPES[shape], scheduler_interval=interval)
    alone, run = script(None), VirtualRun(1, inner_steps=4)
    seconds = 4 if "number" in shape else 1
    run.scheduler.call_later(30 * seconds, run.start("a", script).kill)
    run.start("a", script, 33 * seconds)
    run.start("b", script, 45 * seconds)

    [said] = said_in(run)

    assert RESTART in said
    for seen in run.results.values():
        assert 0 < len(seen) < len(alone)
        assert [step[:2] for step in seen] == [step[:2] for step in alone[-len(seen) :]]
        assert [step[3] for step in seen] == pytest.approx([x[3] for x in alone[-len(seen) :]])


def in_short_epochs(process, **options):
    """It trains on the first quarter of its data, and notes each batch's first row."""
    loader = DataLoader(range(4 * BATCH * BATCHES), BATCH)
    own = Counting(process, STEPS, data=loader, epochs=EPOCHS, **options)
    for epoch, batches in own.session.epochs():
        next(iter(batches))
        for rows in batches:
            own.compute(len(rows))
            own.step(int(rows[0]))
            if own.session.global_step >= (epoch + 1) * BATCHES:
                break
    return own.seen


def test_a_look_at_a_batch_and_a_short_epoch_leave_the_rows_as_they_are_alone():
    assert said_in(run := VirtualRun(1), in_short_epochs) == []

    assert [step[:4] for step in run.results["a"]] == [x[:4] for x in in_short_epochs(None)]


@pytest.mark.parametrize("interval", [None, "step"])
def test_a_schedule_for_short_epochs_goes_on_after_a_restart_and_in_a_late_learner(interval):
    script = partial(in_short_epochs, scheduler_interval=interval)
    rates, run = rates_by_step(script(None)), VirtualRun(1, inner_steps=4)
    run.scheduler.call_later(30, run.start("a", script).kill)
    run.start("a", script, 33)
    run.start("b", script, 55)

    [said] = said_in(run)

    assert RESTART in said
    for seen in run.results.values():
        assert [step[3] for step in seen] == pytest.approx([rates[step[1]] for step in seen])
        assert max(row for row, *_ in seen) < 1.5 * BATCH * BATCHES


def test_a_look_at_a_batch_costs_a_script_with_a_number_of_steps_none_alone():
    session = Counting(None, 5, data=DataLoader(range(3)), steps=5).session
    seen = []

    for _, batches in session.epochs():
        next(iter(batches))
        for row in batches:
            session.step(loss=1.0)
            seen.append((int(row), session.global_step))

    assert seen == [(0, 1), (1, 2), (2, 3), (0, 4), (1, 5)]


def test_a_late_learner_knows_of_the_batches_that_the_script_has_skipped():
    script = partial(by_steps, skipped={1, 5, 9})
    run = VirtualRun(1, inner_steps=4)
    run.start("a", script)
    run.start("b", script, 40)

    assert said_in(run) == []

    alone, late = script(None), run.results["b"]
    assert [step[:2] for step in late] == [step[:2] for step in alone[-len(late) :]]
    assert [step[3] for step in late] == pytest.approx([x[3] for x in alone[-len(late) :]])


@pytest.mark.parametrize("shape", ["epochs", "accumulation", "steps"])
def test_a_learner_that_needs_more_steps_counts_in_those_of_the_script(shape):
    alone, run = SHAPES[shape](None), VirtualRun(2)
    for slot, name in enumerate("ab"):
        run.start(name, SHAPES[shape], slot, batch_size_max=3)

    assert said_in(run) == []

    for seen in run.results.values():
        assert len(seen) == pytest.approx(2 * len(alone), abs=2)
        assert {*range(1, len(alone) + 1)} <= {*rates_by_step(seen)} <= {*range(len(alone) + 1)}
        assert [step for _, step, is_due, *_ in seen if is_due] == [*range(7, len(alone) + 1, 7)]


def test_a_learner_with_a_limit_on_its_rows_makes_more_steps_when_the_other_is_gone():
    run = VirtualRun(2, inner_steps=2)
    run.start("a", by_epochs, batch_size_max=6)
    run.scheduler.call_later(5, run.start("b", by_epochs, 1, batch_size_max=6).kill)

    said_in(run)

    steps = [step for _, step, *_ in run.results["a"]]
    assert steps == sorted(steps) and {*steps} == {*range(1, STEPS + 1)}
    assert run.events_of(RunClosed)[0].tokens > 0.85 * STEPS * BATCH


@pytest.mark.parametrize("learners", [2, 3, 5])
def test_with_divided_steps_every_learner_ends_at_the_scripts_last_step(learners):
    run = VirtualRun(learners)

    said_in(run, partial(by_epochs, split_batches=False))

    assert {seen[-1][1] for seen in run.results.values()} == {STEPS}


def test_one_skipped_number_costs_no_round_number():
    def script(process):
        model = torch.nn.ParameterList([torch.ones(4)])
        session, numbers = decodiloco.join(model=model, steps=600, tokens_per_step=1), []
        for number in session.steps():
            numbers.append(number)
            if len(numbers) not in (2, 20):
                process.compute("step", 1)
                session.step(loss=1.0)
        return numbers

    said_in(run := VirtualRun(3), script)

    assert all({*range(50, 600, 50)} <= {*numbers} for numbers in run.results.values())


@pytest.mark.parametrize(("learners", "rows_max"), [(2, None), (1, 4)])
def test_an_average_has_the_scripts_horizon_with_fewer_steps_and_with_more(learners, rows_max):
    def script(process):
        model = torch.nn.ParameterList([torch.zeros(4)])
        ema = [torch.ones(4)]
        length = {"data": DataLoader(range(BATCH * STEPS), BATCH), "epochs": 1}
        options = {"state": {"ema": ema}, "averages": ["ema"], "split_batches": bool(rows_max)}
        session = decodiloco.join(model=model, **length, **options)
        for _, batches in session.epochs():
            for _ in batches:
                process.compute("step", 1)
                session.step(loss=1.0)
                ema[0].lerp_(model[0].detach(), 0.02)
        return math.log(ema[0][0], 0.98)

    run = VirtualRun(learners)
    for slot in range(learners):
        run.start("ab"[slot], script, slot, batch_size_max=rows_max)
    said_in(run)

    assert run.results["a"] == pytest.approx(STEPS, 0.1)
