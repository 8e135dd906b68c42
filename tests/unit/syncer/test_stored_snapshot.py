"""The search for stored snapshots returns the newest valid one and rejects all others."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import reduce
from pathlib import Path

import pytest

from decodiloco.connect.backends import Backends
from decodiloco.errors import RulesUnknown
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.snapshot import encode_state
from decodiloco.protocol.state import RunState
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore, put_small
from decodiloco.store.keys import snapshot_key
from decodiloco.syncer.follower import catch_up, fold_checked
from decodiloco.syncer.stored_states import SNAPSHOTS_TRIED_MAX, newest_stored_state
from streams.envelope import Envelope
from streams.events import Event, RunOpened, SnapshotStored, SyncerTookOver
from streams.memory import MemoryHeartbeats, MemoryTape
from streams.tape import BATCH_MAX
from tests.support.forged_tapes import chained
from tests.support.sample_run import SampleRun


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> SampleRun:
    """A run that stored several snapshots."""
    folder = tmp_path_factory.mktemp("snapshots")
    return SampleRun(open_store((folder / "store").as_uri()), steps=16).play()


@pytest.fixture
def store(run: SampleRun, tmp_path: Path) -> BlobStore:
    """A copy of the run's store that a test may damage."""
    shutil.copytree(run.store.url.removeprefix("file://"), tmp_path / "store")
    return open_store((tmp_path / "store").as_uri())


def snapshots(run: SampleRun) -> list[Envelope]:
    return [each for each in run.tape if isinstance(each.event, SnapshotStored)]


async def _in_memory(run: SampleRun, tape: Sequence[Envelope]) -> MemoryTape:
    memory = MemoryTape(run.name)
    for start in range(0, len(tape), BATCH_MAX):
        await memory.append(tape[start : start + BATCH_MAX])
    return memory


def search_from_end(run: SampleRun, store: BlobStore, tape: Sequence[Envelope]):
    """The result of a search from the tape's end, and its warnings."""
    warnings: list[str] = []

    async def search() -> RunState | None:
        memory, end = await _in_memory(run, tape), len(tape)
        return await newest_stored_state(memory, store, run.opening, end, end + 1, warnings.append)

    return asyncio.run(search()), warnings


def key_of(run: SampleRun, envelope: Envelope) -> str:
    return snapshot_key(run.name, envelope.event.position, envelope.event.manifest)


def folded(run: SampleRun, position: int) -> RunState:
    return reduce(fold, run.tape[:position], initial_state(run.opening))


def with_changed_snapshot(run: SampleRun, store: BlobStore, /, **changes) -> list[Envelope]:
    """The tape with a modified newest snapshot, stored under its new digest."""
    newest = snapshots(run)[-1]
    position = newest.event.position
    at = changes.pop("recorded_as", position)
    payload = encode_state(replace(folded(run, position), **changes))
    manifest = put_small(store, lambda stored: snapshot_key(run.name, at, stored), payload)
    changed = SnapshotStored(position=at, manifest=manifest)
    return chained(run, lambda each: changed if each == newest else each.event)


async def _catch_up(run: SampleRun, store: BlobStore, tape: Sequence[Envelope]) -> RunState:
    memory = await _in_memory(run, tape)
    return await catch_up(Backends(memory, {}, MemoryHeartbeats(run.name), store))


def test_a_syncer_comes_to_the_same_state_whatever_snapshots_are_left(run, store):
    whole = folded(run, len(run.tape))
    for each in reversed(snapshots(run)):
        assert asyncio.run(_catch_up(run, store, run.tape)) == whole
        store.delete(key_of(run, each))
    assert asyncio.run(_catch_up(run, store, run.tape)) == whole


def test_a_missing_snapshot_is_skipped_with_a_warning(run, store):
    *_, older, newest = snapshots(run)
    state, warnings = search_from_end(run, store, run.tape)
    assert warnings == [] and state == folded(run, newest.event.position)

    store.delete(key_of(run, newest))

    state, warnings = search_from_end(run, store, run.tape)
    assert state == folded(run, older.event.position)
    (warning,) = warnings
    assert "a snapshot cannot be used" in warning and key_of(run, newest) in warning


def test_the_search_gives_up_after_a_few_missing_snapshots(run, store):
    assert len(snapshots(run)) > SNAPSHOTS_TRIED_MAX
    for each in snapshots(run)[-SNAPSHOTS_TRIED_MAX:]:
        store.delete(key_of(run, each))

    state, warnings = search_from_end(run, store, run.tape)

    assert state is None and len(warnings) == SNAPSHOTS_TRIED_MAX


def test_a_snapshot_of_another_run_or_position_is_skipped(run, store):
    *_, older, newest = snapshots(run)
    cases = {
        "it is of run other": {"run": "other"},
        "it is of position 7, expected": {"position": 7},
        "which does not precede it": {"position": newest.position, "recorded_as": newest.position},
    }
    for expected, changes in cases.items():
        tape = with_changed_snapshot(run, store, **changes)
        state, (warning,) = search_from_end(run, store, tape)
        assert expected in warning
        assert state == folded(run, older.event.position)


def test_a_snapshot_of_other_rules_is_refused(run, store):
    tape = with_changed_snapshot(run, store, rules=9)

    with pytest.raises(RulesUnknown, match=r"written by rules 9.*install"):
        search_from_end(run, store, tape)


def with_rules(kind: type[Event], rules: int) -> Callable[[Envelope], Event]:
    def change(envelope: Envelope) -> Event:
        event = envelope.event
        return event.model_copy(update={"rules": rules}) if isinstance(event, kind) else event

    return change


def test_a_syncer_refuses_a_run_of_other_rules_at_once(run, store):
    tape = chained(run, with_rules(RunOpened, 9))

    with pytest.raises(RulesUnknown, match=rf"run {run.name}: written by rules 9.*install"):
        asyncio.run(_catch_up(run, store, tape))


def test_a_standby_refuses_a_takeover_by_other_rules(run):
    tape = chained(run, with_rules(SyncerTookOver, 9))
    state = fold(initial_state(run.opening), tape[0])

    with pytest.raises(RulesUnknown, match="position 2: written by rules 9"):
        fold_checked(state, tape[1])
