"""The pure choices behind a divided batch: parts, step numbers and stripes of the data."""

from collections import Counter
from contextlib import ExitStack
from itertools import islice, pairwise
from random import Random

import pytest
import torch
from torch.utils.data import DataLoader

from decodiloco.config import RunConfig
from decodiloco.health.batch_parts import part_text
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.protocol.shares import stripe_of
from decodiloco.session.data.length import measure_data
from decodiloco.session.data.stripes import Stripe, StripedBatches, StripeSource
from decodiloco.session.fitting import allowed_batch
from decodiloco.session.machine import events
from decodiloco.session.machine.fold import begin, fold
from decodiloco.session.machine.length import ScriptLength
from decodiloco.session.machine.parts import ScriptBatch, divide, follow, take_batches
from decodiloco.session.optimizer.scaling import ScaledSteps
from decodiloco.session.step_times import StepTimes, TimedStep
from decodiloco.session.work_report import WorkReport


@pytest.mark.parametrize(
    ("script", "share", "rows_max", "expected"),
    [
        (ScriptBatch(8, 4), 1 / 4, None, (2, 4, 1)),
        (ScriptBatch(4, 4), 1 / 3, None, (1.33, 4, 1)),
        (ScriptBatch(4, 4), 1 / 8, None, (1, 2, 1)),
        (ScriptBatch(4, 0), 1 / 8, None, (1, 0, 0.5)),
        (ScriptBatch(1, 2), 1 / 8, None, (1, 1, 0.25)),
        (ScriptBatch(1, 16, rows_min=8), 1 / 4, None, (1, 8, 0.5)),
        (ScriptBatch(4, 8), 1 / 4, 2, (4, 2, 1)),
        (ScriptBatch(1, 32), 1 / 2, 8, (1, 8, 2)),
    ],
)
def test_accumulation_is_divided_before_rows_and_rows_before_steps(
    script, share, rows_max, expected
):
    part = divide(script, share, round(1 / share), rows_max).part

    assert (part.batches, part.rows, round(part.steps, 2)) == expected


def test_a_part_ignores_noise_and_follows_a_guest_whatever_the_step_times():
    random, division, rows = Random(0), divide(ScriptBatch(1, 64), 1 / 2, 2), []

    for learners in [2] * 500 + [4] * 500:
        noise = random.uniform(0.5, 1.5) if len(rows) != 500 else 1.25
        division = follow(division, noise / learners, learners, lead=random.uniform(-1, 1))
        rows.append(division.size.rows)

    assert rows == [32] * 500 + [16] * 500


@pytest.mark.parametrize(("lead", "rows"), [(1.1, 36), (-1.1, 16)])
def test_a_learner_that_has_drifted_takes_another_size_until_it_is_level(lead, rows):
    division, taken = divide(ScriptBatch(1, 48), 1 / 2, 2), []

    for now in (lead, lead / 2, 0):
        division = follow(division, 1 / 2, 2, now)
        taken.append((division.size.rows, division.part.rows))

    assert taken == [(rows, 24), (rows, 24), (24, 24)]


@pytest.mark.parametrize("seed", range(10))
def test_joins_and_leaves_of_unequal_learners_leave_a_compiled_model_a_graph_to_evaluate(seed):
    random, division, rows = Random(seed), divide(ScriptBatch(1, 256), 1 / 4, 4), set()
    own, *others = (random.uniform(1, 2) for _ in range(4))

    for _ in range(100):
        present = random.sample(others, random.randint(0, 3))
        division = follow(
            division, own / (own + sum(present)), 1 + len(present), random.uniform(-2, 2)
        )
        rows.add(division.size.rows)

    assert len(rows) < 8


@pytest.mark.parametrize(("period", "speed"), [(8, 800), (100, 3200)])
def test_a_loaders_stalls_count_for_the_speed_and_a_rare_pause_does_not(period, speed):
    times = StepTimes()

    for step in range(200):
        times.note(TimedStep(32, 32, 0.01 if step % period else 0.25))

    assert times.speed == pytest.approx(speed)


@pytest.mark.parametrize(
    ("rows", "shares_device", "seconds"), [(0, False, 50), (0, True, 0), (8, False, 0)]
)
def test_the_time_alone_is_estimated_only_from_a_throughput_as_alone(rows, shares_device, seconds):
    length = ScriptLength(batches=100, batch_tokens=8, batch=ScriptBatch(1, rows))
    report = WorkReport(length, [torch.optim.SGD([torch.zeros(1)])], shares_device)
    report.note_rate(0, is_placed=True)
    for _ in range(9):
        report.note_step(TimedStep(rows, 8, 0.5), loss=1.0)

    work = report.work(divide(length.batch, 1 / 2, 2).part, begin(length), None)

    assert work.alone_seconds == seconds


@pytest.mark.parametrize(("learners", "cost"), [(2, ""), (4, "BatchNorm on"), (16, "Fewer steps")])
def test_the_first_line_says_what_a_small_part_costs_with_batch_norm(learners, cost):
    part = divide(ScriptBatch(1, 64, 8, "norm"), 1 / learners, learners).part

    assert part_text(part).partition(". ")[2].split()[:2] == cost.split()


@pytest.mark.parametrize(
    ("optimizer", "learners", "is_changed"),
    [("SGD", 2, True), ("Adam", 2, True), ("AdamW", 4, True), ("AdamW", 1, False), ("", 4, False)],
)
def test_the_first_line_names_the_setting_if_the_optimizer_changes(optimizer, learners, is_changed):
    script = ScriptBatch(1, 64)._replace(optimizer=optimizer, has_warmup=True)

    text = part_text(divide(script, 1 / learners, learners).part)

    assert ("scale_optimizer=false" in text) == is_changed


def test_a_fraction_of_a_batch_is_taken_in_turns():
    division = divide(ScriptBatch(3), 1 / 2, 2)

    counts = []
    for _ in range(4):
        count, division = take_batches(division)
        counts.append(count)

    assert counts == [2, 1, 2, 1]


TRAINER = ScriptLength(990, batch_tokens=1, trainer_steps=990)


def at_step(step):
    """A run in which a learner has half the speed, and so skips without slack."""
    return events.RunView(learners=2, stripe=(0, 0.5), progress=step / 990, reports=2)


@pytest.mark.parametrize("pace", [0.3, 0.9, 1, 1.1, 4])
def test_a_count_rises_keeps_up_with_the_run_and_meets_each_mark_once(pace):
    position, numbers = fold(begin(TRAINER, at_step(0)), events.Resumed((37, 100), at_step(0))), []
    while not position.is_over:
        target = min(990, int((len(numbers) + 1) * pace) - 10)
        position = fold(fold(position, events.Stepped()), events.RunHeard(at_step(target)))
        numbers.append(position.step)
        assert position.step > target - 8

    assert numbers == sorted({*numbers, *range(37, 990, 37), *range(100, 990, 100), 989, 990})
    assert pace > 1 or len(numbers) == 990


@pytest.mark.parametrize(("own", "done"), [(0, 250), (255, 255), (210, 250), (190, 199)])
def test_a_late_learner_takes_the_runs_step_after_a_save_that_it_has_missed(own, done):
    position = begin(TRAINER, at_step(250), events.Origin(batch=own))

    assert fold(position, events.Resumed((100,), at_step(250))).step == done


def striped(loader, stripe, cursor=None):
    length = measure_data(loader, len, split_batches=True)
    return StripedBatches(loader, 0, cursor, StripeSource(length, stripe, lambda _: None, 10))


@pytest.mark.parametrize("seed", range(5))
def test_stripes_of_any_widths_and_batch_sizes_hold_each_row_once(seed):
    random, seen = Random(seed), Counter()
    shares = tuple(random.randint(1000, 10_000) for _ in range(2 + seed))
    for slot in range(len(shares)):
        borders, rows = stripe_of(shares, slot, 1), []
        batches = striped(
            DataLoader(range(1000), 16), lambda at=borders: Stripe(*at, random.randint(1, 9), 0)
        )
        while not batches.passes:
            rows += next(batches).tolist()
        seen.update(rows[: 1 + [a > b for a, b in pairwise(rows)].index(True)])

    assert seen == Counter(range(1000))


@pytest.mark.parametrize("workers", [0, 1])
def test_a_cursor_counts_rows_and_so_holds_for_another_part(workers):
    loader = DataLoader(range(50), 16, shuffle=True, num_workers=workers)
    first = striped(loader, lambda: Stripe(0.5, 1, 6, 0))
    list(islice(first, 3))

    resumed = striped(loader, lambda: Stripe(0.5, 1, 4, 0), first.cursor)

    expected = [row for batch in islice(first, 4) for row in batch.tolist()]
    assert [row for batch in islice(resumed, 6) for row in batch.tolist()] == expected
    for each in (
        first,
        resumed,
    ):  # left to the garbage collector, a worker stalls some test for 5 s
        each._endless.close()


def test_the_only_learner_gets_the_batches_of_the_script():
    loader = DataLoader(range(50), 16)

    batches = islice(striped(loader, lambda: Stripe(0, 1, 16, 0)), 8)

    assert [each.tolist() for each in batches] == [each.tolist() for each in loader] * 2


def test_the_batches_of_a_scripts_own_sampler_stay_whole():
    loader = DataLoader(range(9), batch_sampler=[[0, 1], [2, 3], [4, 5]])

    assert measure_data(loader, len, split_batches=True).batch == ScriptBatch(limit="data")


@pytest.mark.parametrize(
    ("kind", "has_warmup", "own", "lowered"),
    [
        ("SGD", True, {"momentum": 0.5}, {"momentum": 2**-8, "lr": 0.35 * (2 - 2**-7)}),
        ("Adam", True, {"betas": (0.5, 0.9)}, {"betas": (2**-8, 0.9), "lr": 1}),
        ("AdamW", True, {"weight_decay": 0.5}, {"betas": (0.9**8, 0.999), "weight_decay": 0.25}),
        ("SGD", False, {"momentum": 0.5}, {"momentum": 1 / 16, "lr": 0.25 * 15 / 8}),
        ("Adam", False, {"betas": (0.5, 0.9)}, {"betas": (1 / 16, 0.9), "lr": 1}),
        ("AdamW", False, {"weight_decay": 0.5}, {"betas": (0.9**4, 0.999), "weight_decay": 0.5}),
    ],
)
def test_an_eighth_of_the_batch_has_other_settings_only_during_a_step(
    kind, has_warmup, own, lowered
):
    division = divide(ScriptBatch(8, optimizer=kind, has_warmup=has_warmup), 1 / 8, 8)
    build = getattr(torch.optim, kind)
    ours, theirs = torch.zeros(1), torch.zeros(1)
    optimizer, expected = build([ours], lr=1, **own), build([theirs], **{"lr": 1, **lowered})
    ScaledSteps(optimizer, lambda: division.factors, ExitStack())

    for gradient in torch.tensor([[1.0], [-3.0], [2.0]]):
        ours.grad = theirs.grad = gradient
        optimizer.step()
        expected.step()

    assert ours.item() == theirs.item()
    assert optimizer.param_groups[0].items() >= (own | {"lr": 1}).items()


@pytest.mark.parametrize(
    ("method", "kinds", "expected"),
    [
        ("isotropic-warmup", ["SparseAdam"], "Adam"),
        ("isotropic-warmup", ["SparseAdam", "AdamW"], "AdamW"),
        ("isotropic-warmup", ["Adam", "AdamW"], "Adam"),
        ("isotropic-warmup", ["SGD", "AdamW"], ""),
        ("isotropic", ["SparseAdam"], ""),
    ],
)
def test_optimizers_follow_the_part_if_they_are_of_one_kind(method, kinds, expected):
    model = torch.nn.Embedding(2, 2)
    optimizers = tuple(getattr(torch.optim, kind)(model.parameters()) for kind in kinds)
    run = RunConfig(name="x", outer={"method": method})

    batch = allowed_batch(ScriptBatch(4), run, UserModel(model, optimizers))

    assert batch.optimizer == expected
