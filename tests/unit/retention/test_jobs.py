"""The leader's retention jobs: raising the horizon and sweeping the store."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from decodiloco.connect.backends import Backends
from decodiloco.errors import BlobMissing, StoreDenied
from decodiloco.process.logs import configure_logging
from decodiloco.protocol.commands import RaiseHorizon
from decodiloco.protocol.draft_events import from_horizon
from decodiloco.protocol.snapshot import encode_state
from decodiloco.protocol.state import Horizon, RetentionState, RunState, SnapshotReference
from decodiloco.retention.jobs import RetentionJobs
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.blobs import put_small, read_small
from decodiloco.store.keys import global_key, key_of_offer, snapshot_key
from streams.chain import Chain
from streams.codec import make_envelope
from streams.events import HorizonRaised
from streams.memory import MemoryHeartbeats, MemoryTape
from tests.support.builders import manifest, offered, opened, refused
from tests.support.scripted_run import config_of, memory_backends, open_scripted_run
from tests.support.syncer_driver import SyncerDriver


class NoDeleteStore(MemoryStore):
    def delete(self, key: str) -> None:
        raise StoreDenied(f"blob {key}: access is denied")


async def run_with_snapshot(name: str) -> tuple[Backends, RunState]:
    """An opened run whose only state is stored as a snapshot, which is the next horizon."""
    backends = memory_backends(name)
    run = await open_scripted_run(config_of(name, retention={"keep_merges": 1}), backends)
    state = await run.state()
    at = state.position
    stored = put_small(
        backends.store, lambda m: snapshot_key(state.run, at, m), encode_state(state)
    )
    return backends, replace(state, retention=RetentionState(next=SnapshotReference(at, 0, stored)))


def raise_horizon(backends, state, command):
    return from_horizon(command, asyncio.run(RetentionJobs(backends).raise_horizon(state)))


async def sweep(store, state, below, above=(), meanwhile=(), sweeps=1):
    """On a tape with these events on either side of its horizon."""
    at = 1 + len(below)
    raised = HorizonRaised(position=at, snapshot=manifest("snapshot"), kept=())
    tape, chain = MemoryTape(state.run), Chain(state.run)
    for event in (opened(), *below, raised, *above, *meanwhile):
        record = make_envelope(chain.position + 1, chain.tip, 0, "s", None, 0.0, event)
        await tape.append([record])
        chain = chain.extend(record)
    retention = RetentionState(horizon=Horizon(at, at + 1, ()))
    jobs = RetentionJobs(Backends(tape, {}, MemoryHeartbeats(state.run), store))
    state = replace(state, position=chain.position - len(meanwhile), retention=retention)
    for _ in range(sweeps):
        counted = await jobs.sweep(state)
    return counted


def test_a_horizon_names_the_snapshot_that_was_read():
    backends, state = asyncio.run(run_with_snapshot("named"))
    assert state.retention.next is not None
    command = RaiseHorizon(state.position)

    draft = raise_horizon(backends, state, command)

    after_merge = replace(state, step=1)
    expected = HorizonRaised(
        position=state.position, snapshot=state.retention.next.manifest, kept=()
    )
    assert draft.decide(after_merge) == expected
    assert draft.decide(state) is None, "too few merges follow the snapshot"


def test_the_horizon_is_not_raised_if_an_initial_version_is_missing():
    backends, state = asyncio.run(run_with_snapshot("absent"))
    command = RaiseHorizon(state.position)
    key = global_key(state.run, 0, 0, state.parameters[0])
    backends.store.delete(key)
    with pytest.raises(BlobMissing, match=key):
        raise_horizon(backends, state, command)


def test_a_damaged_snapshot_is_stored_again_from_the_tape():
    backends, state = asyncio.run(run_with_snapshot("damaged"))
    snapshot = state.retention.next
    key = snapshot_key(state.run, snapshot.position, snapshot.manifest)
    backends.store.delete(key)
    backends.store.put(key, [bytes(snapshot.manifest.bytes)])

    raise_horizon(backends, state, RaiseHorizon(state.position))

    assert read_small(backends.store, key, snapshot.manifest)


def test_sweeps_that_fall_behind_are_reported_once(monkeypatch):
    """Each covers two events, while the run records five."""
    monkeypatch.setattr("decodiloco.retention.jobs.LAG_EVENTS_MIN", 6)
    state, events = SyncerDriver().state, [offered(learner_step=step) for step in range(1, 6)]

    def warnings(sweeps, meanwhile):
        with capture_logs() as logs:
            asyncio.run(sweep(MemoryStore("slow"), state, events[:1], (), meanwhile, sweeps))
        return [log["event"].partition(",")[0] for log in logs if log["log_level"] == "warning"]

    configure_logging()
    assert warnings(1, events) == warnings(9, events[:2]) == []
    assert warnings(9, events) == ["deleting old merges is slower than writing new ones"]


def test_a_sweep_deletes_blobs_below_the_horizon_and_counts_them():
    state, offer = SyncerDriver().state, offered("a", manifest=manifest("delta", 5))
    store, key = MemoryStore("swept"), key_of_offer(state.run, offer)
    store.put(key, [b"bytes"])

    counted = asyncio.run(sweep(store, state, [offer]))

    assert store.size(key) is None
    assert counted == (1, 5)
    with pytest.raises(StoreDenied):
        asyncio.run(sweep(NoDeleteStore("denied"), state, [offer]))


@pytest.mark.parametrize(
    ("below", "above", "learner", "is_deleted"),
    [
        ([refused()], [], {}, False),  # it may be offered again
        ([refused(), refused(learner_step=8)], [], {}, True),
        ([offered(learner_step=8)], [], {}, True),
        ([], [offered(learner_step=8)], {}, False),
        ([offered(fragment=1, learner_step=8), offered("b", learner_step=8)], [], {}, False),
        ([refused(learner_step=8, incarnation=2)], [], {}, False),
        ([refused(reason="counters: too many", learner_step=8)], [], {}, False),
        ([], [], {"status": "lost"}, False),
        ([], [], {"status": "left"}, True),
        ([], [], {"incarnation": 5}, True),
        ([], [], {"incarnation": 2, "status": "left"}, False),  # it has joined since this state
        ([refused()], [offered()], {"status": "left"}, False),
    ],
)
def test_a_sweep_deletes_a_delta_that_no_offer_can_name(below, above, learner, is_deleted):
    driver = SyncerDriver()
    driver.join("a")
    state = replace(
        driver.state,
        learners={"a": replace(driver.state.learners["a"], **{"incarnation": 3, **learner})},
    )
    store, key = MemoryStore("swept"), key_of_offer(state.run, offered())
    others = key_of_offer(f"{state.run}-fork", offered()), f"{state.run}/delta/a/3/notes"
    for each in (key, *others):
        store.put(each, [b"x"])

    asyncio.run(sweep(store, state, below, above))

    assert (store.size(key) is None) == is_deleted
    assert all(map(store.size, others))
