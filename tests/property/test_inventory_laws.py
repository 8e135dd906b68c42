"""Laws of the inventory, on random histories of merges, stored versions, horizons and sweeps."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from decodiloco.protocol import horizon, stored_versions
from decodiloco.protocol.horizon import FILE_BYTES, HistoryEvent
from decodiloco.protocol.machine import TRANSITIONS, initial_state
from decodiloco.protocol.rounds import version_made_by
from decodiloco.retention.inventory import Inventory
from decodiloco.store.run.named_blobs import blobs_named_by
from replay.invariants.versions import PromisedStatesCanBeRebuilt
from streams.events import DeltaOffered, FragmentMerged, StoreSwept
from tests.support import builders
from tests.support.builders import RUN, manifest
from tests.support.syncer_driver import opening_of

FRAGMENTS = 2
ACTIONS = 300
(FIRST_RECORD,) = builders.tape_of([builders.opened()])


class History:
    """The fold without learners and rounds, and a store that changes as a leader changes it."""

    def __init__(self, seed):
        self.random = Random(seed)
        retention = {"keep_merges": self.random.choice((1, 20)), "history_mb": seed % 2}
        opening = opening_of(FRAGMENTS, retention=retention, store_every_versions=1 + seed % 3)
        self.state = replace(initial_state(opening), rules=6, position=1)
        self.has_patches = seed % 5 > 0
        self.inventory = Inventory(RUN)
        self.promises = PromisedStatesCanBeRebuilt(RUN)
        self.store = {}  # the bytes of each key
        self.merges = {}  # by position, those that no horizon has dropped

    def play(self):
        """Yields after each action."""
        actions = self.merge, self.store_version, self.snapshot, self.raise_or_sweep
        for action in self.random.choices(actions, (5, 4, 1, 2), k=ACTIONS):
            action()
            yield

    def merge(self):
        fragment = self.random.randrange(FRAGMENTS)
        if stored_versions.holds_up_next_round(self.state, fragment):
            return
        step = self.state.step + 1
        offers = [builders.offered(name, fragment=fragment, learner_step=step) for name in "ab"]
        deltas = [self.record(offer) for offer in offers][: self.random.randint(1, 2)]
        blobs = ("patch", "residual") if self.has_patches else ()
        made = {name: manifest(name, self.random.randint(1, 9000)) for name in blobs}
        version = self.state.versions[fragment] + 1
        self.record(builders.merged(step, fragment, version, deltas, stored="patch", **made))

    def store_version(self):
        """The one that is due, or now and then the newest, as if a learner had asked for it."""
        fragment = self.random.randrange(FRAGMENTS)
        stored = stored_versions.stored_of(self.state, fragment)
        is_unstored = not stored_versions.is_newest_stored(self.state, fragment)
        is_asked = is_unstored and self.random.random() < 0.1
        if not (stored.due or is_asked):
            return
        if stored.replaced:
            self.delete(key for key, _ in blobs_named_by(RUN, stored.replaced))
        version = stored.due or self.state.fragments[fragment]
        self.record(stored_versions.version_stored(self.state, fragment, version))

    def snapshot(self):
        self.record(builders.snapshot_stored(self.state.position))

    def raise_or_sweep(self):
        retention = self.state.retention
        if retention.horizon and not retention.horizon.swept:
            self.delete(self.inventory.released().keys)
            blobs, size = self.inventory.released_size()
            self.record(StoreSwept(position=retention.horizon.position, blobs=blobs, bytes=size))
        elif horizon.can_raise_horizon(self.state):
            self.raise_horizon(retention.next.position)

    def raise_horizon(self, position):
        below = [at for at in self.merges if at <= position]
        newest = {self.merges[at].fragment: at for at in below}.values()
        for at in below:
            if at not in newest and self.random.random() < 0.8:
                del self.merges[at]
        self.record(builders.horizon_raised(position, *(at for at in below if at in self.merges)))

    def delete(self, keys):
        for key in keys:
            self.store.pop(key, None)

    def record(self, event):
        state = replace(self.state, position=self.state.position + 1)
        if isinstance(event, HistoryEvent):
            state = horizon.count_blobs(state, event)
        if isinstance(event, FragmentMerged):
            self.merges[state.position] = event
            fragments = list(state.fragments)
            fragments[event.fragment] = version_made_by(event)
            state = replace(state, step=state.step + 1, fragments=tuple(fragments))
            state = stored_versions.on_fragment_merged(state, event)
        elif not isinstance(event, DeltaOffered):
            state = TRANSITIONS[type(event)](state, event)
        self.state = state
        envelope = replace(FIRST_RECORD, position=state.position, event=event)
        self.inventory.add(envelope)
        self.promises.add(envelope)
        self.store |= {key: each.bytes for key, each in blobs_named_by(RUN, event)}
        return state.position

    def deletable_blobs(self):
        """With the replaced versions, which count until their fragment's next one is stored."""
        blobs = {key: size for key, size in self.store.items() if "/report/" not in key}
        for stored in self.state.stored_versions:
            blobs |= {key: each.bytes for key, each in blobs_named_by(RUN, stored.replaced)}
        return blobs


@pytest.fixture(params=range(6))
def history(request):
    return History(request.param)


def test_the_state_counts_the_bytes_that_are_stored(history):
    for _ in history.play():
        stored_bytes = sum(FILE_BYTES + size for size in history.deletable_blobs().values())
        assert history.state.retention.history_bytes == stored_bytes
    assert history.state.retention.horizon


def test_every_promised_version_keeps_what_rebuilds_it(history):
    for _ in history.play():
        if history.random.random() < 0.03:
            history.promises.check_store(history.store.get, lambda _: False)
    assert history.promises.promised() == list(history.merges.values())


def test_each_stored_blob_is_either_named_or_released(history):
    list(history.play())
    released = history.inventory.released().keys
    for key in history.store:
        assert "/report/" in key or history.inventory.names(key) != (key in released)
