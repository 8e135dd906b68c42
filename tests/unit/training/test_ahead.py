"""Which blocks the host tokenizes for its learners, and in which order."""

import asyncio
import random
import threading
from concurrent.futures import wait

import numpy as np
import pytest
import torch
from structlog.testing import capture_logs

from decodiloco.config import RunConfig
from decodiloco.errors import BlobMissing
from decodiloco.store.backends.open_store import open_store
from decodiloco.training.batches import StoppedWaiting, TokenBatches
from decodiloco.training.ranks import Ranks
from decodiloco.training.text.ahead import Needs, await_room
from decodiloco.training.text.blocks import shard_at
from streams.codec import pack
from streams.heartbeats import Heartbeat
from tests.support.builders import closed, joined, offered, sealed

SHARDS = 1000


def run_of(batch):
    run = {"name": "r", "learners_min": 2, "model": {"context": 8}}
    return RunConfig.model_validate(run | {"training": {"batch_sequences": batch}})


def needs_of(*events, batch=10):
    needs = Needs(run_of(batch), SHARDS)
    for position, event in enumerate(events, 2):
        needs.apply(sealed(event, position))
    return needs


def fill(needs, count=99):
    """Shards of ten blocks of 100 windows. Returns those stored, by their place in the order."""
    stored, order = [], {shard_at(each, SHARDS): each for each in range(SHARDS)}
    while len(stored) < count and (block := needs.nearest()):
        needs.add(block, 900 if block[1] < 10 else None)
        stored.append((order[block[0]], block[1]))
    return stored


def at_step(learner, incarnation, step):
    return Heartbeat("learner", learner, {"incarnation": incarnation, "learner_step": step})


def test_each_learner_gets_its_first_block_before_any_gets_a_second():
    needs = needs_of(joined("a", slot=0), joined("b", slot=1), joined("c", slot=2))

    assert fill(needs) == [(start, block) for block in range(3) for start in (0, 500, 250)]


def test_heartbeats_move_a_learner_while_nothing_is_recorded():
    fill(needs := needs_of(joined("a")))

    needs.hear(at_step("a", 2, 15))
    needs.hear(at_step("a", 1, 500))  # another incarnation

    assert fill(needs) == [(0, 3)]


def test_a_restarted_tokenizer_begins_at_the_last_cursor():
    cursor = pack({"shard": 7, "block": 9, "window": 5})

    needs = needs_of(joined("a"), offered("a", learner_step=800, cursor=cursor))

    assert fill(needs) == [(7, 9), (7, 10), (8, 0), (8, 1)]


def test_a_large_batch_has_two_steps_stored():
    assert len(fill(needs_of(joined("a"), batch=350))) == 7


@pytest.mark.parametrize("cursor", [b"", b"\xc1", pack({"steps": 4}), pack([0, 0, 0])])
def test_a_script_with_its_own_data_gets_nothing(cursor):
    assert fill(needs_of(joined("a"), offered("a", learner_step=4, cursor=cursor))) == []


def test_a_learner_that_claims_endless_steps_starves_nobody():
    needs = needs_of(joined("a"), joined("b", slot=1))
    needs.hear(at_step("a", 2, 2**53))

    assert (500, 0) in fill(needs, 2)
    needs.hear(at_step("b", 3, 10))
    assert (500, 1) in fill(needs, 2)


def test_tokens_leave_the_reserve_of_the_disk_to_merges(tmp_path):
    store, needs = open_store(f"file://{tmp_path}"), needs_of(closed())

    with capture_logs() as logs:
        assert asyncio.run(await_room(store, 1, needs))
        assert not asyncio.run(await_room(store, 2**60, needs))

    assert ["free space" in each["event"] for each in logs] == [True]


class StoredBlocks:
    """What a guest sees: only the blocks that the host has stored."""

    tokenized = 0

    def __init__(self, shards):
        self.shards, self.stored = shards, {}

    def read(self, shard, block):
        if (shard, block) not in self.stored:
            raise BlobMissing(f"block {block} of shard {shard} is not stored yet")
        tokens = self.stored[shard, block]
        return None if tokens is None else np.zeros(tokens, np.uint32)


@pytest.mark.parametrize("seed", range(30))
def test_a_learner_never_needs_a_block_that_is_not_stored(seed):
    draws = random.Random(seed)
    run, slot = run_of(draws.choice([1, 3, 40])), draws.randrange(5)
    sizes = [
        [draws.choice([5, 9, 100, 400]) for _ in range(draws.randrange(4))]
        for _ in range(draws.choice([0, 3, 300]))
    ] + [[90]]
    blocks, batches = StoredBlocks(len(sizes)), None
    (needs := Needs(run, len(sizes))).apply(sealed(joined("a", slot=slot), 2))

    for step in range(60):
        if batches and draws.random() < 0.2:
            needs.apply(sealed(offered("a", learner_step=step, cursor=pack(batches.cursor)), 3))
        needs.hear(at_step("a", 2, step))
        while block := needs.nearest():
            blocks.stored[block] = [*sizes[block[0]], None][block[1]]
            needs.add(block, blocks.stored[block])
        batches = batches or TokenBatches(run, blocks, Ranks(torch.device("cpu")), slot, None)
        assert len(batches.next_batch()) == run.training.batch_sequences
        wait([batches._ahead])  # else its reading ahead races with the next stores
    batches.close()


@pytest.mark.parametrize("stored", [0, 1])
def test_a_learner_that_waits_for_text_can_be_stopped(monkeypatch, stored):
    monkeypatch.setattr("decodiloco.training.batches.TOKENS_POLL_SECONDS", 0.01)
    is_waiting, is_over = threading.Event(), threading.Event()

    class LateBlocks(StoredBlocks):
        def read(self, shard, block):
            if block >= stored:
                is_waiting.set()
                is_over.wait()
            return np.zeros(9, np.uint32)

    ranks = Ranks(torch.device("cpu"))
    try:
        with pytest.raises(StoppedWaiting):
            TokenBatches(run_of(2), LateBlocks(1), ranks, 0, None, is_waiting.is_set).next_batch()
    finally:
        is_over.set()
