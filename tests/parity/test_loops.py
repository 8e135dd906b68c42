"""Plain loops that divide their batch, beside a real syncer in virtual time."""

import warnings
from collections import defaultdict
from contextlib import nullcontext
from functools import partial
from itertools import groupby
from typing import NamedTuple

import pytest
import torch
from torch.utils.data import DataLoader

import decodiloco
from decodiloco.store.run.stored_opening import read_opening
from replay.invariants import InvariantChecker
from streams.events import DeltaOffered, FragmentMerged
from tests.parity.virtual import VirtualRun
from tests.scripts.tiny import linear_decay

pytestmark = pytest.mark.filterwarnings("error:decodiloco")

BATCH, STEPS = 24, 300
ROWS = BATCH * STEPS


class Step(NamedTuple):
    number: int  # of the epoch
    rows: list
    rate: float
    moved: float


class Loop:
    """A whole batch takes a second. The mean loss has a gradient of 1."""

    def __init__(self, epochs=1, reduce=torch.mean, split_batches=True):
        self.steps, self._epochs = defaultdict(list), epochs
        self._reduce, self._split = reduce, split_batches

    def __call__(self, process):
        model = torch.nn.ParameterList([torch.zeros(1)])
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        scheduler = linear_decay(optimizer, STEPS)
        loader = DataLoader(range(ROWS // self._epochs), BATCH, shuffle=True)
        given = {"scheduler": scheduler, "data": loader, "epochs": self._epochs}
        session = decodiloco.join(None, None, model, optimizer, **given, split_batches=self._split)
        for number, batches in session.epochs():
            for rows in batches:
                optimizer.zero_grad()
                (loss := self._reduce(model[0] + torch.full(rows.shape, 9))).backward()
                before, rate = model[0].item(), optimizer.param_groups[0]["lr"]
                optimizer.step()
                scheduler.step()
                step = Step(number, rows.tolist(), rate, before - model[0].item())
                self.steps[process.machine.name].append(step)
                process.compute("step", len(rows) / BATCH)
                session.step(loss=loss)

    @property
    def seen(self):
        return len({row for x in self.steps.values() for step in x for row in step.rows}) / ROWS


def parts_of(run, learner):
    parts = [each.work.part for each in run.events_of(DeltaOffered) if each.learner == learner]
    return [rows for rows, _ in groupby(each.rows for each in parts if each)]


def test_epochs_and_schedule_have_the_steps_that_they_have_alone():
    run = VirtualRun(2).play(loop := Loop(epochs=3))

    for steps in loop.steps.values():
        assert [each.number for each in steps[:250]] == [step // 100 for step in range(250)]
        rates = [0.01 * (1 - step / STEPS) for step in range(250)]
        assert [each.rate for each in steps[:250]] == pytest.approx(rates)
        assert steps[50].moved == pytest.approx(0.71 * rates[50], 1e-3)
    assert {each.cycle_steps for each in run.events_of(FragmentMerged)} == {8}


@pytest.mark.parametrize("method", ["auto", "nesterov"])
def test_a_learner_that_is_three_times_slower_takes_a_third_as_much(method):
    run, loop = VirtualRun(2, outer={"method": method}), Loop()
    run.start("a", loop)
    run.start("b", loop, 1, slowness=3)

    run.play()

    assert (parts_of(run, "a")[-1], parts_of(run, "b")[-1]) == (18, 6)
    assert all(0.9 * STEPS < len(each) < 1.1 * STEPS for each in loop.steps.values())
    assert all(each.cycle_steps for each in run.events_of(FragmentMerged))  # weights by tokens
    assert loop.seen > 0.95
    checker = InvariantChecker(read_opening(run.blobs, run.records[0].event))
    for envelope in run.records:  # no simulated world has a script, and so none has shares
        checker.check(envelope)
    assert checker.counts()["participation as reported"]


@pytest.mark.parametrize("split_batches", [True, False])
def test_the_data_is_seen_once_when_one_learner_becomes_three(split_batches):
    run, loop = VirtualRun(1), Loop(split_batches=split_batches)
    for name, seconds in (("a", 0), ("b", 30), ("c", 60)):
        run.start(name, loop, seconds)

    run.play()

    assert loop.seen > 0.95
    assert parts_of(run, "a") == ([24, 12, 8] if split_batches else [0])


def test_the_host_takes_the_whole_batch_again_when_its_capped_guest_is_killed():
    run, loop = VirtualRun(1), Loop()
    run.start("a", loop)
    run.scheduler.call_later(150, run.start("b", loop, 100, batch_size_max=10).kill)

    run.play()

    assert parts_of(run, "a") == [24, 12, 24]
    assert max(len(each.rows) for each in loop.steps["b"]) == 10
    assert loop.seen > 0.95


def test_a_restarted_learner_has_its_part_from_its_first_step():
    run, first, second = VirtualRun(2), Loop(), Loop()
    run.start("a", first)
    run.scheduler.call_later(100, run.start("b", first, 1, slowness=3).kill)
    run.start("b", second, 103, slowness=3)

    with pytest.warns(RuntimeWarning, match="after this restart"):
        run.play()

    assert {len(each.rows) for each in second.steps["b"][:100]} == {6}


def test_one_option_keeps_batches_whole():
    VirtualRun(2, divide="steps").play(loop := Loop())

    assert {len(each.rows) for each in loop.steps["a"]} == {BATCH}
    assert len(loop.steps["a"]) < 0.55 * STEPS


def test_a_summed_loss_under_sgd_is_named():
    with pytest.warns(RuntimeWarning, match="a sum over the batch"):
        VirtualRun(2).play(Loop(reduce=torch.sum))


def by_steps(whole, accumulated, process):
    model, numbers = torch.nn.ParameterList([torch.zeros(1)]), []
    optimizer = torch.optim.Adam(model.parameters())
    length = {"steps": 303, "tokens_per_step": 7 * whole}
    session = decodiloco.join(None, None, model, optimizer, **length, split_batches=True)
    for step in session.steps():
        numbers.append(step)
        process.compute("step", session.batch_size(whole) / whole)
        if (step + 1) % accumulated == 0:
            session.step(loss=1.0)
    assert session.evaluate(session.batch_size, whole) == whole
    return numbers


@pytest.mark.parametrize(
    ("whole", "period", "end"), [(5, 5, {}), (13, 8, {}), (1, 50, {}), (12, 5, {"tokens": 50_000})]
)
def test_a_loop_by_steps_meets_each_evaluation_once_and_ends_at_its_last_number(whole, period, end):
    with warnings.catch_warnings(record=True, action="always") as caught:
        run = VirtualRun(3, end=end).play(partial(by_steps, whole, 1))

    assert any("use session.every(n)" in str(each.message) for each in caught) == (whole in (1, 12))
    for numbers in run.results.values():
        assert [each for each in numbers if each % period == 0] == [*range(0, 303, period)]
        assert numbers[-1] == 302 > numbers[-2]


@pytest.mark.parametrize("whole", [1, 5])
def test_a_loop_that_accumulates_by_its_numbers_gets_whole_groups(whole):
    with pytest.warns(RuntimeWarning, match="session.every") if whole == 1 else nullcontext():
        run = VirtualRun(3).play(partial(by_steps, whole, 4))

    for numbers in run.results.values():
        assert [each % 4 for each in numbers] == [each % 4 for each in range(len(numbers))]


def outrun(step_seconds, process):
    """Each step counts for three, so it falls behind the run and cannot make that up."""
    model, numbers = torch.nn.ParameterList([torch.zeros(1)]), []
    optimizer = torch.optim.SGD(model.parameters())
    session = decodiloco.join(None, None, model, optimizer, steps=2000, tokens_per_step=8)
    for step in session.steps():
        numbers.append(step)
        process.compute("step", step_seconds)
        session.step(24, 1.0)
    return numbers


@pytest.mark.parametrize("step_seconds", [0.002, 0.1])
def test_a_learner_that_has_fallen_behind_skips_evenly_at_any_speed(step_seconds):
    with pytest.warns(RuntimeWarning, match="session.every"):
        run = VirtualRun(1, inner_steps=96).play(partial(outrun, step_seconds))

    numbers = run.results["a"]
    assert {*range(0, 2000, 10), 1999} <= {*numbers}
