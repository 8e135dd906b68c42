"""Every reader of an opening checks it against RunOpened."""

import asyncio

import pytest

from decodiloco.connect.backends import Backends
from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.learner import joining
from decodiloco.protocol.state import RULES_VERSION
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.keys import opening_key
from decodiloco.store.run.opening import Opening, encode_opening, opening_mismatch, run_opened_event
from decodiloco.store.run.stored_opening import read_opening
from decodiloco.syncer.follower import catch_up
from replay.errors import Differs
from replay.state.checked_fold import fold_checked
from replay.state.rebuild import read_opening as read_in_replay
from streams.events import RunOpened
from streams.memory import MemoryHeartbeats, MemoryTape
from tests.support.builders import digest, tape_of
from tests.support.syncer_driver import opening_of as some_opening

OPENING: Opening = some_opening()
OPENED: RunOpened = run_opened_event(OPENING, "memory://trial", RULES_VERSION)


def stored():
    store = MemoryStore("trial")
    payload, manifest = encode_opening(OPENING)
    store.put(opening_key("trial", manifest), [payload])
    return store


async def follow(store, opened):
    tape = MemoryTape(opened.run)
    await tape.append(tape_of([opened], opened.run))
    return await catch_up(Backends(tape, {}, MemoryHeartbeats(opened.run), store))


READERS = {
    "command": read_opening,
    "learner or evaluator": lambda store, opened: joining.read_opening(store, OPENING.run, opened),
    "syncer": lambda store, opened: asyncio.run(follow(store, opened)),
    "replay": read_in_replay,
    "refold": lambda store, opened: list(fold_checked(tape_of([opened], opened.run), OPENING)),
}


@pytest.mark.parametrize("field", ["config_digest", "layout_digest"])
@pytest.mark.parametrize("reader", READERS)
def test_every_reader_accepts_only_an_opening_that_matches(reader, field):
    READERS[reader](stored(), OPENED)
    other = OPENED.model_copy(update={field: digest("another")})
    message = f"the run's manifest holds {field.split('_')[0]} "
    with pytest.raises((BlobCorrupt, Differs), match=message):
        READERS[reader](stored(), other)


def test_the_opening_of_another_run_is_refused():
    other = OPENED.model_copy(update={"run": "other"})
    assert opening_mismatch(OPENED, OPENING) is None
    assert opening_mismatch(other, OPENING) == (
        "the run's manifest holds run trial, RunOpened says other"
    )
    with pytest.raises(BlobMissing):
        read_opening(stored(), other)
