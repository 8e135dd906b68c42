"""Outdated drafts, events that change little or nothing, and unreadable snapshots."""

from __future__ import annotations

import pytest

from decodiloco.errors import BlobCorrupt
from decodiloco.merge.order import AbandonedMerge
from decodiloco.protocol.commands import MergeFragment
from decodiloco.protocol.draft_events import from_close, from_merge, from_snapshot
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.snapshot import decode_state, encode_state
from streams.codec import make_envelope, pack
from streams.envelope import genesis_digest
from streams.errors import ChainBroken
from streams.events import MergeAbandoned
from tests.support.builders import (
    closed,
    closing,
    digest,
    left_out,
    manifest,
    message_refused,
    opened,
)
from tests.support.syncer_driver import SyncerDriver, with_learners


@pytest.fixture
def driver() -> SyncerDriver:
    """A window of one offer is closed."""
    driver = with_learners("a")
    driver.collect("a")
    return driver


def test_a_merge_counts_only_for_the_window_that_it_was_made_for(driver):
    round_ = driver.state.rounds[1]
    command = MergeFragment(1, round_.closed_at)
    draft = from_merge(command, AbandonedMerge((left_out(round_.offers[0]),)), 0.1)
    event = draft.decide(driver.state)
    assert isinstance(event, MergeAbandoned)
    driver.put(draft)
    assert draft.decide(driver.state) is None, "the round is open again"
    driver.answer("a", 1)
    driver.close_window(1)
    assert draft.decide(driver.state) is None, "this is another window of the same round"
    driver.merge(1)
    assert draft.decide(driver.state) is None, "the round is merged"


def test_a_run_is_closed_only_at_the_versions_of_its_digest(driver):
    draft = from_close(driver.state.versions, digest("model"))
    assert draft.decide(driver.state) is None, "it is not closing"
    driver.send(closing())
    assert draft.decide(driver.state) is not None
    driver.merge(1)
    assert draft.decide(driver.state) is None, "there is a newer version"


def test_a_closed_run_takes_no_snapshot_and_no_merge(driver):
    merge = from_merge(MergeFragment(1, driver.state.rounds[1].closed_at), AbandonedMerge(()), 0.1)
    snapshot = from_snapshot(driver.state.position, manifest("snapshot", codec="msgpack"))
    assert merge.decide(driver.state) is not None and snapshot.decide(driver.state) is not None
    driver.write(closed(step=0, versions=(0, 0, 0, 0)))
    assert merge.decide(driver.state) is None and snapshot.decide(driver.state) is None


def test_a_refused_message_changes_no_learner_and_no_round(driver):
    before = driver.state
    driver.write(message_refused())
    assert encode_state(driver.state) != encode_state(before)
    assert (driver.state.learners, driver.state.rounds) == (before.learners, before.rounds)


def test_a_run_that_closes_keeps_its_first_reason_and_its_last_pass(driver):
    driver.write(closing("steps", said=0))
    first = driver.state
    driver.write(closing("asked", said=1))
    assert (driver.state.closing, driver.state.closing_rounds) == ("steps", (2, 3, 4, 5))
    assert driver.state.closing_at == first.closing_at


def test_a_run_must_be_opened_with_fence_zero(driver):
    first = make_envelope(1, genesis_digest("trial"), 1, "opener", None, 0.0, opened())
    with pytest.raises(ChainBroken, match="fence 0"):
        fold(initial_state(driver.opening), first)


@pytest.mark.parametrize(
    "payload",
    [b"", b"\xc1", pack([2, {}]), pack([1, {}]), pack([1, {"position": -1, "rounds": 3}]), pack(7)],
)
def test_a_malformed_snapshot_is_corrupt(driver, payload):
    with pytest.raises(BlobCorrupt):
        decode_state(driver.opening, payload)
