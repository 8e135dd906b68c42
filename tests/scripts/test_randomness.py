"""What orders the data is equal in all learners, and what is drawn for a sample or step is not."""

import random
from collections import Counter
from functools import partial

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info

import decodiloco
from decodiloco.health.batch_parts import GAPS_IN_ORDER
from decodiloco.launch.progress import RunProgress
from decodiloco.session.data import data_order
from decodiloco.store.run.stored_opening import find_opening
from tests.parity.virtual import VirtualRun
from tests.scripts.test_contract import said_in

ROWS = 96


def draws():
    seed = get_worker_info().seed if get_worker_info() else random.getrandbits(60)
    own = np.random.default_rng([seed, np.random.randint(2**31)]).integers(2**60)
    return [random.getrandbits(60), np.random.randint(2**60), int(torch.randint(2**60, ())), own]


def seed_all(seed):
    for set_seed in (random.seed, np.random.seed, torch.manual_seed):
        set_seed(seed)


class Augmented(Dataset):
    def __init__(self):
        self.rows = [*range(ROWS)]

    def __len__(self):
        return ROWS

    def __getitem__(self, index):
        return torch.tensor([self.rows[index], *draws()])


class Shuffled(IterableDataset):
    """It shuffles as it goes, as a buffer does."""

    def __iter__(self):
        rows = [*range(ROWS)]
        while rows:
            at = random.randrange(ROWS) + np.random.randint(ROWS) + int(torch.randint(ROWS, ()))
            yield torch.tensor([rows.pop(at % len(rows))])


def train(make_loader, process, before_epoch=lambda epoch, loader: None, **length):
    """The samples of each epoch, and what its steps have drawn."""
    seed_all(0)
    loader, epochs, steps = make_loader(), [], []
    given = {"data": loader, "count_tokens": len, **(length or {"epochs": 2})}
    with decodiloco.join(model=torch.nn.Linear(1, 1), **given) as session:
        for epoch, batches in session.epochs():
            before_epoch(epoch, loader)
            epochs.append([])
            for batch in batches:
                epochs[-1] += batch.tolist()
                steps += draws()
                process.compute("step", 1)
                session.step(loss=1.0)
    return epochs, steps


def repeated_draws(run):
    """The numbers that more than one learner has drawn."""
    counts = Counter()
    for epochs, steps in run.results.values():
        counts.update({*steps, *(x for epoch in epochs for row in epoch for x in row[1:])})
    return [number for number, count in counts.items() if count > 1]


LOADERS = {
    "no workers": {},
    "a worker": {"num_workers": 1},
    "a generator": {"num_workers": 1, "generator": torch.Generator().manual_seed(1)},
    "a fixed seed in the worker": {"num_workers": 1, "worker_init_fn": seed_all},
}


@pytest.mark.parametrize("kind", LOADERS)
def test_samples_and_steps_draw_apart_from_the_first_on(kind):
    make = partial(DataLoader, Augmented(), 4, shuffle=True, **LOADERS[kind])

    assert said_in(run := VirtualRun(2), partial(train, make, epochs=1)) == []

    assert repeated_draws(run) == []


def test_a_script_that_seeds_each_epoch_still_draws_apart():
    make = partial(DataLoader, Augmented(), 4, shuffle=True)
    script = partial(train, make, before_epoch=lambda epoch, _: seed_all(epoch))

    assert said_in(run := VirtualRun(3), script) == []

    assert repeated_draws(run) == []


def test_what_a_script_draws_before_an_epoch_is_equal_in_all_learners():
    drawn = []
    make = partial(DataLoader, Augmented(), 4)

    said_in(VirtualRun(2), partial(train, make, before_epoch=lambda *_: drawn.append(draws()[:3])))

    assert [*Counter(map(tuple, drawn)).values()] == [2, 2]


@pytest.mark.parametrize(
    ("learners", "shuffle", "times"), [(2, False, 1), (2, True, 0), (1, False, 0)]
)
def test_the_launcher_says_once_that_a_fixed_order_has_gaps(learners, shuffle, times):
    make = partial(DataLoader, Augmented(), 2, shuffle=shuffle)
    run = VirtualRun(learners).play(partial(train, make))
    progress, advice = RunProgress(find_opening(run.blobs, "script")), []

    for envelope in run.records:
        progress.apply(envelope, now_seconds=0)
        progress.new_parts()
        advice += progress.new_advice()

    assert advice.count(GAPS_IN_ORDER) == times


def test_a_second_loader_that_is_zipped_with_the_first_is_shuffled_apart():
    def script(process):
        seed_all(0)
        other, seen = DataLoader(range(ROWS), shuffle=True), []
        loader = DataLoader(range(ROWS), 2)
        with decodiloco.join(model=torch.nn.Linear(1, 1), data=loader, epochs=1) as session:
            for _, batches in session.epochs():
                for row, _ in zip(other, batches, strict=False):
                    seen.append(int(row))
                    process.compute("step", 1)
                    session.step(loss=1.0)
        return seen[:4]

    run = VirtualRun(2).play(script)

    assert run.results["a"] != run.results["b"]


def test_a_stream_with_a_wrong_length_is_named():
    class Longer(Shuffled):
        def __len__(self):
            return ROWS - 4

    [said] = said_in(VirtualRun(1), partial(train, partial(DataLoader, Longer(), 2)))

    assert "has 48 batches, but its `len` is 46" in said


def rows_of(run):
    return [row[0] for epochs, _ in run.results.values() for epoch in epochs for row in epoch]


@pytest.mark.parametrize("kind", ["no workers", "a worker", "a generator"])
def test_a_stream_that_shuffles_is_seen_once_in_each_pass(kind):
    make = partial(DataLoader, Shuffled(), 2, **LOADERS[kind])

    run = VirtualRun(2)

    assert said_in(run, partial(train, make, steps=3 * ROWS // 2)) == []

    counts = Counter(rows_of(run))
    assert sum(abs(counts[row] - 3) for row in range(ROWS)) <= 0.1 * ROWS
    assert repeated_draws(run) == []


class Counting(IterableDataset):
    def __iter__(self):
        return iter(torch.arange(10**4).split(1))


def late_run():
    script = partial(train, partial(DataLoader, Counting()), steps=400)
    run = VirtualRun(1)
    run.start("a", script)
    run.start("b", script, 200)
    return run


def test_a_late_learner_takes_up_a_stream_where_the_run_is():
    run = late_run()

    assert said_in(run) == []

    assert len({*rows_of(run)}) > 0.95 * len(rows_of(run))


def test_one_that_is_too_late_to_read_up_to_there_is_warned(monkeypatch):
    monkeypatch.setattr(data_order, "MISSED_BATCHES_MAX", 100)

    [said] = said_in(late_run())

    assert "begins at the start of a stream" in said
