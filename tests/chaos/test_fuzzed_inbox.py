"""Floods a running cluster's inbox with mutated messages from `tests/fuzz`."""

from __future__ import annotations

import asyncio
import time
from collections import Counter

import pytest

from streams.codec import decode_message
from streams.errors import Unreadable
from streams.events import (
    FragmentMerged,
    LearnerMessage,
    MessageRefused,
    RunClosed,
    SyncerTookOver,
)
from streams.nats.link import Message
from tests.chaos.cluster import (
    watched_cluster,
)
from tests.chaos.test_hostile_messages import assert_rate_of_refusals, counted
from tests.fuzz.messages import mutate_msgpack, valid_messages
from tests.fuzz.mutation import Mutator
from tests.support.hostile_learner import RunObserver
from tests.support.process_cluster import until

SEED = 3
SENDERS = tuple(f"fuzz-{number}" for number in range(20))
KINDS = (
    "delta_offered",
    "learner_joined",
    "learner_left",
    "checkpoint_stored",
    "checkpoint_written",
    "hardship_injected",
)
ENDING = ("run_closing", "retention_asked")  # valid ones would change the run


@pytest.mark.long
async def test_a_cluster_keeps_training_through_fuzzed_messages(tmp_path, full_size):
    count = 10_000 if full_size else 2_000
    async with watched_cluster(tmp_path) as (cluster, follower):
        cluster.start_all()
        await until(lambda: len(follower.state.learners) == 2, "both learners join", 120)
        await follower.merges(4)
        before, began = len(follower.tape), time.monotonic()
        outcomes = await send_all(follower, count)
        unreadable = outcomes["unreadable"]
        await until(lambda: counted(follower, "fuzz-") >= unreadable, "all are counted", 90)
        seconds = time.monotonic() - began
        meanwhile = [e for e in follower.tape[before:] if isinstance(e.event, FragmentMerged)]
        print(f"{count} messages ({dict(outcomes)}) counted in {seconds:.1f} s")
        print(f"{len(meanwhile)} merges meanwhile")
        assert meanwhile and unreadable > count / 2
        await follower.merges(4)
        assert len(follower.events_of(SyncerTookOver)) == 1
        await cluster.close_run(follower, "a", "b", "one")
        assert len(follower.events_of(RunClosed)) == 1
        assert_rate_of_refusals(follower)
        recorded = [each.reason for each in follower.events_of(MessageRefused)]
        assert all(reason.isprintable() for reason in recorded)
        proof = cluster.verified()
    assert proof["ok"] and proof["merges_checked"] == proof["merges"]


async def send_all(follower: RunObserver, count: int) -> Counter[str]:
    """Publishes mutated messages and counts them by decoded kind."""
    outcomes: Counter[str] = Counter()
    wire = follower.backends.connections[0].link
    for number in range(count):
        mutator = Mutator(f"{SEED} live {number}")
        sender = mutator.rng.choice(SENDERS)
        payload = mutate_msgpack(mutator, mutator.rng.choice(valid_messages()).payload)
        message = try_decode(payload)
        if message is not None and message.kind in ENDING:
            payload, message = b"\xc1" + payload, None
        outcomes["unreadable" if message is None else message.kind] += 1
        kind = mutator.rng.choice(KINDS)
        link = await wire.live_link()
        await link.publish(Message(f"in.tiny.home.{sender}.{kind}", payload))
        await link.publish(Message(f"pulse.tiny.learner.{sender}", payload))
        if number % 100 == 0:
            await asyncio.sleep(0)  # the tape is followed on this loop, too
    return outcomes


def try_decode(payload: bytes) -> LearnerMessage | None:
    try:
        return decode_message(payload)
    except Unreadable:
        return None
