"""How long the syncer of a closed run stays for learners that have not left, in virtual time."""

import asyncio
from dataclasses import replace
from itertools import count

import pytest

from decodiloco.health.relay import FINAL_EVALUATION
from decodiloco.syncer.service import run_syncer
from replay.world.draws import Draws
from replay.world.loop import WorldScheduler
from replay.world.process import Machine, Process
from streams.events import LearnerLeft
from streams.heartbeats import Heartbeat
from streams.memory import MemoryInbox
from tests.support.scripted_run import config_of, memory_backends, open_scripted_run

TIMES = {"heartbeat_seconds": 1, "takeover_seconds": 3, "lost_seconds": 8, "orphan_seconds_max": 20}


class InboxWithoutFarewells(MemoryInbox):
    async def send(self, message):
        return 0 if isinstance(message, LearnerLeft) else await super().send(message)


class SilentObserver:
    def on_log(self, *_, **__):
        pass


async def send_heartbeats(heartbeats, steps_per_beat, values):
    for step in count(0, steps_per_beat):
        for name in ("a", "b"):
            await heartbeats.send(Heartbeat("learner", name, {"learner_step": step, **values}))
        await asyncio.sleep(TIMES["heartbeat_seconds"])


def syncer_stays(name, steps_per_beat, values):
    """Whether it still runs three times `orphan_seconds_max` after the run has closed."""
    scheduler = WorldScheduler()
    process = Process(scheduler, Machine("s", "syncer"), Draws(name), SilentObserver())
    config = config_of(name, times=TIMES)
    inboxes = {"home": InboxWithoutFarewells(name)}
    backends = replace(memory_backends(name), inboxes=inboxes, host=process.host)

    async def play():
        run = await open_scripted_run(config, backends)
        process.loop.create_task(send_heartbeats(backends.heartbeats, steps_per_beat, values))
        syncer = process.loop.create_task(run_syncer(config, "s", backends))
        await run.send_messages()
        await asyncio.sleep(3 * TIMES["orphan_seconds_max"])
        assert len((await run.state()).live_learners) == 2
        if syncer.done():
            syncer.result()
        return not syncer.done()

    playing = process.loop.create_task(play())
    scheduler.run_for(5 * TIMES["orphan_seconds_max"])
    process.kill()
    scheduler.run_for(1)
    return playing.result()


@pytest.mark.parametrize(
    ("name", "steps_per_beat", "values", "stays"),
    [
        ("stepping", 1, {}, True),
        ("downloading", 0, {"slow": "store"}, True),
        ("evaluating", 0, {"waiting": FINAL_EVALUATION}, True),
        ("hanging", 0, {}, False),
        ("stepping-without-a-store", 1, {"waiting": "store"}, False),
    ],
)
def test_a_syncer_stays_only_for_learners_that_come_closer_to_their_end(
    name, steps_per_beat, values, stays
):
    assert syncer_stays(name, steps_per_beat, values) == stays
