"""The pure choices behind a divided batch: parts, step numbers and stripes of the data."""

from collections import Counter
from contextlib import ExitStack
from itertools import islice, pairwise
from random import Random

import pytest
import torch
from torch.utils.data import DataLoader

from decodiloco.health.batch_parts import part_lines
from decodiloco.protocol.shares import stripe_of
from decodiloco.session.length import measure_data
from decodiloco.session.parts import BatchDivision, ScriptBatch
from decodiloco.session.schedules import scale_rates
from decodiloco.session.step_numbers import StepCounter
from decodiloco.session.stripes import Stripe, StripedBatches, StripeSource


def parts_over(division, shares, seconds_of=float):
    """The different parts that it settles on."""
    parts = []
    for share in shares:
        rows, batches = division.rows, division.take_batches()
        division.note_step(rows, batches, rows * batches, seconds_of(rows) * batches)
        division.follow(share)
        parts += [division.part] if division.part not in (None, *parts[-1:]) else []
    return parts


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
    [part] = parts_over(BatchDivision(script, share, rows_max=rows_max), [share] * 50)

    assert (part.batches, part.rows, round(part.steps, 2)) == expected


@pytest.mark.parametrize(("is_timed", "rows"), [(True, 16), (False, 4)])
def test_rows_are_divided_only_while_the_device_is_full_unless_forced(is_timed, rows):
    division = BatchDivision(ScriptBatch(1, 64), 1 / 16, is_timed)

    [part] = parts_over(division, [1 / 16] * 60, lambda rows: max(16, rows))

    assert part.rows == rows
    assert ("--set divide=batch" in part_lines({"a": part})[0]) == is_timed
    assert BatchDivision(ScriptBatch(1, 64), 1 / 2, is_timed, earlier=part).part == part


def test_a_part_ignores_noise_and_follows_a_guest():
    random = Random(0)
    shares = [each * random.uniform(0.85, 1.15) for each in [1 / 2] * 2000 + [1 / 4] * 2000]

    parts = parts_over(BatchDivision(ScriptBatch(1, 12), 1 / 2), shares)

    assert [each.rows for each in parts] == [6, 3]


def test_a_fraction_of_a_batch_is_taken_in_turns():
    division = BatchDivision(ScriptBatch(3), 1 / 2)

    assert [division.take_batches() for _ in range(4)] == [2, 1, 2, 1]


@pytest.mark.parametrize("pace", [0.3, 0.9, 1, 1.1, 4])
def test_a_counter_stays_near_the_run_and_meets_each_mark_once(pace):
    counter, numbers = StepCounter(slack=10), []
    counter.periods = 37, 100
    for step in range(1, int(990 / pace) + 1):
        counter.advance(1, int(step * pace), 990)
        numbers.append(counter.done)
        assert abs(counter.done - step * pace) < 18

    marks = sorted({*range(37, 990, 37), *range(100, 990, 100)})
    assert [each for each in numbers if each in marks] == marks
    assert pace != 1 or numbers == [*range(1, 990), 989]


@pytest.mark.parametrize(("own", "done"), [(0, 250), (245, 245), (210, 250), (190, 199)])
def test_a_late_learner_takes_the_runs_step_after_a_save_that_it_has_missed(own, done):
    counter = StepCounter(slack=10)
    counter.periods = (100,)

    counter.resume(own, 250)

    assert counter.done == done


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
    ("kind", "own", "lowered"),
    [
        ("SGD", {"momentum": 0.5}, {"momentum": 1 / 16, "lr": 0.25 * 15 / 8}),
        ("Adam", {"betas": (0.5, 0.9)}, {"betas": (1 / 16, 0.9), "lr": 1}),
    ],
)
def test_an_eighth_of_the_batch_has_less_momentum_only_during_a_step(kind, own, lowered):
    division, build = (
        BatchDivision(ScriptBatch(8, optimizer=kind), 1 / 8),
        getattr(torch.optim, kind),
    )
    ours, theirs = torch.zeros(1), torch.zeros(1)
    optimizer, expected = build([ours], lr=1, **own), build([theirs], **lowered)
    scale_rates(optimizer, lambda: (division.lr_factor, division.momentum_power), ExitStack())

    for gradient in torch.tensor([[1.0], [-3.0], [2.0]]):
        ours.grad = theirs.grad = gradient
        optimizer.step()
        expected.step()

    assert ours.item() == theirs.item()
    assert optimizer.param_groups[0].items() >= (own | {"lr": 1}).items()
