"""`decodiloco tokenize --follow`: stores the blocks that learners reach next, nearest need first.

A learner's place is the cursor of its last message on the tape, plus a batch for each later step in
its heartbeats. So it is fed also while no syncer records its messages.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from dataclasses import dataclass

from decodiloco.config import Config, RunConfig
from decodiloco.config.times import TOKENS_POLL_SECONDS
from decodiloco.connect.backends import Backends, role_backends
from decodiloco.connect.run_connection import read_events
from decodiloco.gateway.quota import reserve_bytes
from decodiloco.process.host import REAL_HOST
from decodiloco.process.logs import get_logger
from decodiloco.process.units import format_size
from decodiloco.retention.budget import free_bytes
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.blobs import BlobStore
from decodiloco.store.run.stored_opening import find_opening
from decodiloco.training.text.blocks import (
    TokenBlocks,
    first_in_block,
    parse_cursor,
    shard_at,
    start_of,
)
from streams.codec import unpack
from streams.envelope import Envelope
from streams.errors import Unreadable
from streams.event_parts import CURSOR_BYTES_MAX
from streams.events import DeltaOffered, LearnerJoined, LearnerLeft, RunClosed
from streams.heartbeats import Heartbeat

BLOCKS_AHEAD = 2
STEPS_AHEAD = 2  # one step of a large batch takes several blocks

Block = tuple[int, int]
"""A shard, and the number of a block in it."""


@dataclass(slots=True)
class _Place:
    """`cursor` is as of `cursor_step`, and None for a learner that brings its own data."""

    cursor: tuple[int, int, int] | None
    cursor_step: int
    step: int
    incarnation: int
    offset: int = 0  # of a slot's start, before the first cursor


class Needs:
    """Which block to store next. It is told of events, heartbeats and stored blocks."""

    def __init__(self, run: RunConfig, shards: int) -> None:
        self._run = run
        self._shards = shards
        self._windows: dict[Block, int | None] = {}  # None marks the end of a shard
        self.places: dict[str, _Place] = {}  # the one that was served last is last
        self.is_closed = False

    def apply(self, envelope: Envelope) -> None:
        """Any event of a learner that has a cursor moves its place."""
        event = envelope.event
        self.is_closed |= isinstance(event, RunClosed)
        if isinstance(event, LearnerJoined):
            step = event.learner_step
            place = _Place(_parse(event.cursor), step, step, envelope.position)
            if not event.cursor and not step:
                shard, place.offset = start_of(event.slot, self._run.first_learners, self._shards)
                place.cursor = shard, 0, 0
            self.places[event.learner] = place
        elif isinstance(event, DeltaOffered | LearnerLeft):
            place = self.places[event.learner]
            if event.learner_step > place.cursor_step:
                place.cursor, place.cursor_step = _parse(event.cursor), event.learner_step
                place.step, place.offset = max(place.step, event.learner_step), 0

    def hear(self, heartbeat: Heartbeat) -> None:
        """A learner's heartbeat has its step."""
        place = self.places.get(heartbeat.sender) if heartbeat.role == "learner" else None
        if place and heartbeat.count("incarnation") == place.incarnation:
            place.step = max(place.step, heartbeat.count("learner_step"))

    def add(self, block: Block, tokens: int | None) -> None:
        """A block is stored; without tokens if it marks the end of its shard."""
        self._windows[block] = tokens and tokens // (self._run.model.context + 1)

    def nearest(self) -> Block | None:
        """Learners that have run out take turns, so that none can starve the others."""
        needs = [(need, name) for name, each in self.places.items() if (need := self._need(each))]
        if not needs:
            return None
        (_, block), name = min(needs, key=lambda each: max(0, each[0][0]))
        self.places[name] = self.places.pop(name)
        return block

    def _need(self, place: _Place) -> tuple[int, Block] | None:
        """The first block that is missing within the read-ahead, and the windows before it."""
        if place.cursor is None:
            return None
        batch, offset = self._run.training.batch_sequences, place.offset
        first, number, window = place.cursor
        lead, blocks = -window - (place.step - place.cursor_step) * batch, 0
        for count in range(first, first + 2 * self._shards):  # includes one whole pass
            shard = shard_at(count, self._shards)
            while (windows := self._windows.get((shard, number), -1)) is not None:
                if windows < 0:
                    return lead, (shard, number)
                if windows:
                    lead, offset = lead + windows - first_in_block(offset, windows), 0
                    blocks += lead >= 0
                if blocks > BLOCKS_AHEAD and lead >= STEPS_AHEAD * batch:
                    return None
                number += 1
            number = 0
        return None


def _parse(cursor: bytes) -> tuple[int, int, int] | None:
    with suppress(Unreadable):
        return parse_cursor(unpack(cursor, CURSOR_BYTES_MAX))
    return None


async def follow_learners(config: Config) -> dict[str, int]:
    """Returns when the run is closed. Counts as `fill_cache` does."""
    async with role_backends(config, "tokenize") as backends:
        blocks = await asyncio.to_thread(TokenBlocks, config, backends.store, True)
        opening = await asyncio.to_thread(find_opening, backends.store, config.run.name)
        needs = Needs(config.run, blocks.shards)
        position = await backends.tape.last()
        async for envelope in read_events(backends.tape, position):
            needs.apply(envelope)
        async with asyncio.TaskGroup() as group:
            listeners = _follow_tape(backends, needs, position), _follow_heartbeats(backends, needs)
            tasks = [group.create_task(each) for each in listeners]
            counts = await _store_needed(blocks, needs, backends.store, reserve_bytes(opening))
            for task in tasks:
                task.cancel()
        return counts


async def _store_needed(
    blocks: TokenBlocks, needs: Needs, store: BlobStore, reserve: int
) -> dict[str, int]:
    executor, tokens, count = REAL_HOST.daemon_executor(1, "tokens"), 0, 0
    while (block := needs.nearest()) or not needs.is_closed:
        if block is None:
            await asyncio.sleep(TOKENS_POLL_SECONDS / 4)
            continue
        if not await await_room(store, reserve, needs):
            break
        blocks.readers_max = 2 * len(needs.places)
        stored = await asyncio.wrap_future(executor.submit(blocks.read, *block))
        needs.add(block, None if stored is None else len(stored))
        if stored is not None:
            tokens, count = tokens + len(stored), count + 1
    return {"tokens": tokens, "blocks": count, "new_blocks": blocks.tokenized}


async def await_room(store: BlobStore, reserve: int, needs: Needs) -> bool:
    """Tokens leave the reserve of a local store to merges. False if the run closes meanwhile."""
    if not isinstance(store, LocalStore) or free_bytes(store.folder) > reserve:
        return True
    log = get_logger("trainer")
    log.warning(
        "the training text cannot be stored for guests; free space on the disk of the store",
        reason=f"its last {format_size(reserve)} are kept for merges",
        about="text",
    )
    while free_bytes(store.folder) <= reserve:
        if needs.is_closed:
            return False
        await asyncio.sleep(TOKENS_POLL_SECONDS)
    log.info("the training text can be stored again", about="text")
    return True


async def _follow_tape(backends: Backends, needs: Needs, position: int) -> None:
    async with aclosing(backends.tape.follow(position)) as envelopes:
        async for envelope in envelopes:
            needs.apply(envelope)


async def _follow_heartbeats(backends: Backends, needs: Needs) -> None:
    async with aclosing(backends.heartbeats.listen()) as heartbeats:
        async for heartbeat in heartbeats:
            needs.hear(heartbeat)
