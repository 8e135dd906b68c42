"""`ResumableBatches` continues with the next batch, whatever the loader."""

import random
from contextlib import suppress
from itertools import islice, product

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from decodiloco.integrations.data import ResumableBatches
from decodiloco.integrations.progress import Schedule, TrainerProgress
from decodiloco.session.data.length import tokens_in
from streams.codec import pack, unpack
from streams.errors import UsageError
from streams.event_parts import CURSOR_BYTES_MAX


class Numbers(IterableDataset):
    def __init__(self, extra=None):
        self.at, self.extra = 0, extra

    def __iter__(self):
        while self.at < 11:
            self.at += 1
            yield self.at
        self.at = 0

    def state_dict(self):
        return {"at": self.at, "extra": self.extra}

    def load_state_dict(self, state):
        self.at = state["at"]


def stateful(*arguments, **options):
    from torchdata.stateful_dataloader import StatefulDataLoader

    return StatefulDataLoader(*arguments, **options)


def take(batches, number):
    return [batch.tolist() for batch in islice(batches, number)]


LOADERS = {
    "shuffled": lambda: DataLoader(range(11), 3, shuffle=True),
    "split": lambda: DataLoader(range(22), 3, sampler=DistributedSampler(range(22), 2, 1)),
    "stateful": lambda: stateful(range(11), 3, shuffle=True),
    "stream": lambda: stateful(Numbers(), 3),
}


@pytest.mark.parametrize("use_state", [False, True])
@pytest.mark.parametrize("kind", LOADERS)
def test_a_restart_after_every_batch_changes_nothing(kind, use_state):
    resumed, cursor = [], None
    for _ in range(10):
        batches = ResumableBatches(LOADERS[kind](), 0, cursor, use_state)
        resumed += take(batches, 1)
        cursor = unpack(pack(batches.cursor), CURSOR_BYTES_MAX)
    assert resumed == take(ResumableBatches(LOADERS[kind](), 0, None), 10)
    assert batches.passes == 2


def test_an_indexed_dataset_resumes_without_loading_what_it_skips():
    loaded = []
    next(ResumableBatches(DataLoader(range(99), 2, collate_fn=loaded.extend), 0, (5, 40, 2, b"")))
    assert loaded == [80, 81]


def test_learners_get_different_orders_or_a_warning():
    a, b = (take(ResumableBatches(LOADERS["shuffled"](), slot, None), 4) for slot in (0, 1))
    assert a != b
    assert next(ResumableBatches(lambda slot: [slot], 7, None)) == 7
    with pytest.warns(RuntimeWarning, match="all learners may read the same"):
        ResumableBatches(DataLoader(range(9)), 1, None)


def test_another_batch_size_resumes_by_samples():
    with pytest.warns(RuntimeWarning, match="had 4 samples and now has 2"):
        assert take(ResumableBatches(DataLoader(range(20), 2), 0, (0, 3, 4, b"")), 1) == [[12, 13]]


@pytest.mark.parametrize(
    ("loader", "cursor", "use_state", "message"),
    [
        ([], None, False, "has no batch"),
        ([1], 17, False, "another kind of training loop"),
        ([1], None, True, "has no state_dict"),
        (Numbers(torch.ones(1)), None, True, "not JSON"),
        (Numbers({1: 2}), None, True, "not JSON"),
        (Numbers(random.Random(0).randbytes(1000).hex()), None, True, "a cursor holds 960"),
    ],
)
def test_what_cannot_resume_is_refused_at_the_first_batch(loader, cursor, use_state, message):
    with pytest.raises(UsageError, match=message):
        next(ResumableBatches(loader, 0, cursor, use_state))


@pytest.mark.filterwarnings("ignore:decodiloco")
def test_any_cursor_resumes_or_is_refused():
    values = (-1, 0, 3, 2**64 - 1, None, b"", b"x")
    for cursor in product(values, repeat=4):
        with suppress(UsageError):
            next(ResumableBatches(Numbers(), 0, cursor, use_state=True))
        with pytest.raises(UsageError):
            TrainerProgress(Schedule([], []), [], ()).read(cursor)


def test_tokens_are_counted_from_shapes():
    text, images = torch.empty(2, 5, dtype=torch.int64, device="meta"), torch.empty(2, 3, 4, 4)
    assert (tokens_in({"pixels": images, "input_ids": text}), tokens_in([images, text])) == (10, 2)
    with pytest.raises(UsageError, match="pass count_tokens"):
        tokens_in(["text"])
