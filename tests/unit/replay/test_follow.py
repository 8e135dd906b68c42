"""`replay follow --verify` accepts an intact growing run and names the first difference."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence

import pytest

from decodiloco.errors import RulesUnknown, StoreUnreachable
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import snapshot_key
from decodiloco.store.run.named_blobs import blobs_named_by
from decodiloco.syncer.stored_states import UNUSABLE
from replay.errors import BeyondHorizon, NotReached
from replay.verify.live_report import make_alarm
from replay.verify.live_verifier import FollowOutput, LiveVerifier, parse_first
from replay.verify.shadow_syncer import ShadowSyncer, start_shadow
from streams.codec import make_envelope
from streams.envelope import Envelope
from streams.errors import TransientError
from streams.events import FragmentMerged, HorizonRaised, SnapshotStored, SyncerTookOver
from streams.memory import MemoryTape
from tests.support import builders
from tests.support.forged_tapes import (
    blob_key,
    chained,
    flip_byte,
    records_of,
    store_path,
    with_event,
    with_fields,
)
from tests.support.process_cluster import until

LIMIT_SECONDS = 60.0


def follow(run, tape=None, store=None, start="1", threads=1, stop_at=None):
    """Verifies a tape while it grows, and stops at position `stop_at`. Returns result and notes."""
    tape, store, notes = tape or run.tape, store or run.store, []

    async def work():
        memory = MemoryTape(run.name)
        written = 1 if start == "1" else len(tape)
        await memory.append(tape[:written])
        first = await parse_first(memory, start)
        shadow = await start_shadow(memory, store, tape[0].event, first, notes.append)
        verifier = LiveVerifier(memory, shadow, threads, FollowOutput(notes.append))
        task = asyncio.create_task(verifier.run())
        for offset in range(written, len(tape), 7):
            await memory.append(tape[offset : offset + 7])
            await asyncio.sleep(0)
        if stop_at is not None:
            await until(lambda: verifier.result.position >= stop_at, "the events are checked")
            verifier.stop.set()
        return await task

    return asyncio.run(asyncio.wait_for(work(), LIMIT_SECONDS)), notes


def merges_of(tape: Sequence[Envelope], after: int = 0) -> int:
    return sum(isinstance(e.event, FragmentMerged) for e in tape if e.position > after)


@pytest.mark.parametrize("threads", [1, 3])
def test_an_intact_run_is_followed_until_it_closes(run, threads):
    result, notes = follow(run, threads=threads)

    assert (result.alarm, notes) == (None, [])
    assert (result.ended, result.position, result.events) == (
        "closed",
        len(run.tape),
        len(run.tape),
    )
    assert result.merges_checked == merges_of(run.tape)
    assert result.takeovers == sum(isinstance(e.event, SyncerTookOver) for e in run.tape) > 1
    assert result.unchecked_snapshots == 0
    assert result.bytes_checked > 0
    assert result.format().endswith(
        "verified: the run is closed, and every recomputed merge matches the tape"
    )


def test_a_shadow_may_begin_anywhere_and_folds_from_the_nearest_snapshot(run):
    snapshots = [e.event.position for e in run.tape if isinstance(e.event, SnapshotStored)]
    assert snapshots

    for first in sorted({*range(2, len(run.tape) + 1, 5), *snapshots}):
        result, _ = follow(run, start=str(first))
        assert result.alarm is None, (first, result)
        before = [position for position in snapshots if position < first]
        assert result.first == (before[-1] + 1 if before else 1)
        assert result.merges_checked == merges_of(run.tape, first - 1)
        assert result.ended == "closed"


def test_now_is_the_tapes_end(run):
    result, _ = follow(run, start="now")

    assert (result.ended, result.merges_checked) == ("closed", 0)


@pytest.mark.parametrize("start", ["0", "-3", "x", "100000", "1.5", ""])
def test_an_invalid_start_position_is_refused(run, start):
    with pytest.raises(NotReached, match="--from"):
        follow(run, start=start)


def test_a_missing_snapshot_is_skipped_for_an_older_one(own_run):
    stored = records_of(own_run, SnapshotStored)[-1]
    own_run.store.delete(blob_key(own_run, stored.position))

    result, notes = follow(own_run, start=str(stored.position + 1))

    assert result.ended == "closed"
    assert notes[0].startswith(UNUSABLE)
    assert result.first < stored.event.position


def test_a_snapshot_of_the_wrong_position_is_skipped(own_run):
    """Otherwise a forged snapshot of a later position would make the verifier skip events."""
    first, last = records_of(own_run, SnapshotStored)[:2]
    forged = last.event.model_copy(update={"manifest": first.event.manifest})
    payload = (store_path(own_run) / blob_key(own_run, first.position)).read_bytes()
    own_run.store.put(snapshot_key(own_run.name, forged.position, forged.manifest), [payload])
    tape = chained(own_run, with_event(last.position, forged))

    result, notes = follow(own_run, tape, start=str(last.position + 1))

    assert result.first == first.event.position + 1
    assert f"it is of position {first.event.position}" in notes[0]


def test_an_alarm_has_the_size_of_each_blob_that_its_event_names():
    patch = builders.manifest("patch", size_bytes=100, codec="q4")
    residual = builders.manifest("residual", size_bytes=200, codec="bf16")
    second_rank = builders.manifest("second rank", size_bytes=300, codec="raw")
    events = (
        builders.merged(patch=patch, residual=residual),
        builders.checkpointed(parts=(second_rank,)),
    )

    sizes = {
        manifest: make_alarm("trial", "it differs", builders.sealed(event), key, 0.0).bytes
        for event in events
        for key, manifest in blobs_named_by("trial", event)
    }

    assert {patch, residual, second_rank} < sizes.keys()
    assert sizes == {manifest: manifest.bytes for manifest in sizes}


def test_a_changed_fragment_is_named_with_its_blob(own_run):
    merged = records_of(own_run, FragmentMerged)[3]
    event, key = merged.event, blob_key(own_run, merged.position)
    flip_byte(store_path(own_run) / key)

    result, _ = follow(own_run)

    alarm = result.alarm
    assert (alarm.position, alarm.event) == (merged.position, "fragment_merged")
    assert (alarm.round, alarm.fragment) == (event.round, event.fragment)
    assert (alarm.key, alarm.bytes) == (key, event.parameters.bytes)
    assert alarm.what == f"the stored blob differs at byte {event.parameters.bytes - 1}"
    assert result.merges_checked == 3
    line = alarm.format()
    assert "\n" not in line
    assert f"position {merged.position} (fragment_merged), round {event.round}" in line
    assert json.loads(json.dumps(result.as_json()))["first_difference"]["key"] == key


def test_a_wrong_state_digest_is_named_before_anything_that_follows(run):
    forged = chained(run, with_fields(FragmentMerged, state_digest=bytes(32)))

    result, _ = follow(run, forged)

    assert "the state before this merge has digest" in result.alarm.what
    first = next(e for e in run.tape if isinstance(e.event, FragmentMerged))
    assert result.alarm.position == first.position == result.position + 1


def test_the_earlier_of_two_differences_is_reported_even_if_found_later(own_run):
    position = records_of(own_run, FragmentMerged)[0].position
    own_run.store.delete(blob_key(own_run, position))
    tape = own_run.tape[: position + 3]
    tape.append(tape[-1])  # a duplicate record breaks the chain

    folded = ShadowSyncer(own_run.store, own_run.opening).fold(tape)
    assert folded.error is not None and folded.failed_at is tape[-1]
    assert [each.envelope.position for each in folded.pending] == list(range(1, position + 4))

    result, _ = follow(own_run)
    assert result.alarm.position == position
    assert "is not in" in result.alarm.what


def test_events_of_unknown_rules_are_not_checked(run):
    with pytest.raises(RulesUnknown):
        follow(run, chained(run, with_fields(SyncerTookOver, rules=99)))


def test_a_blob_deleted_by_retention_is_no_difference(own_run):
    position = records_of(own_run, FragmentMerged)[0].position
    own_run.store.delete(blob_key(own_run, position))

    with pytest.raises(BeyondHorizon, match=f"position {position} is no longer stored"):
        follow(own_run, with_horizon(own_run.tape[: position + 4]))


def test_a_difference_in_readable_data_is_reported_even_below_the_horizon(own_run):
    position = records_of(own_run, FragmentMerged)[0].position
    forged = chained(own_run, with_fields(FragmentMerged, state_digest=bytes(32)))
    result, _ = follow(own_run, with_horizon(forged[: position + 4]))
    assert "the state before this merge has digest" in result.alarm.what

    flip_byte(store_path(own_run) / blob_key(own_run, position))
    result, _ = follow(own_run, with_horizon(own_run.tape[: position + 4]))
    assert result.alarm.what.startswith("the stored blob differs at byte")


def with_horizon(tape: Sequence[Envelope]) -> list[Envelope]:
    """The tape, followed by a horizon that covers nearly all of it."""
    last = tape[-1]
    merged = next(e.event for e in tape if isinstance(e.event, FragmentMerged))
    raised = HorizonRaised(position=last.position - 1, kept=(), snapshot=merged.report)
    position, previous = last.position + 1, last.digest
    return [*tape, make_envelope(position, previous, last.fence, last.writer, None, 1.0, raised)]


class FlakyStore:
    """A store that is unreachable for its first requests."""

    def __init__(self, store: BlobStore, times: int) -> None:
        self._store = store
        self.url = store.url
        self.left = times

    def size(self, key: str) -> int | None:
        if "/global/" in key and self.left > 0:
            self.left -= 1
            raise StoreUnreachable(f"store {self.url} does not answer")
        return self._store.size(key)

    def __getattr__(self, name: str) -> object:
        return getattr(self._store, name)


def test_an_unreachable_store_is_retried_and_reported_once(run, monkeypatch):
    monkeypatch.setattr("replay.verify.live_verifier.SHADOW_STORE_SECONDS", 0.01)

    result, notes = follow(run, store=FlakyStore(run.store, times=5))

    assert (result.ended, result.merges_checked) == ("closed", merges_of(run.tape))
    assert notes[0].startswith("waiting for the store: ")
    assert notes[1:] == ["the store answers again"]


def test_a_verifier_stops_while_the_store_is_unreachable(run):
    result, _ = follow(run, store=FlakyStore(run.store, times=10**9), stop_at=0)

    assert (result.ended, result.alarm) == ("stopped", None)


def test_an_open_run_is_followed_until_stopped(run):
    half = run.tape[: len(run.tape) // 2]

    result, _ = follow(run, half, stop_at=len(half))

    assert (result.ended, result.merges_checked) == ("stopped", merges_of(half))
    assert "stopped on request" in result.format()


def test_an_error_of_the_tape_subscription_is_raised(run):
    class FailingTape(MemoryTape):
        async def follow(self, after, learner=None):
            raise TransientError("the stream is gone")
            yield

    async def work() -> None:
        tape = FailingTape(run.name)
        await tape.append(run.tape[:3])
        shadow = ShadowSyncer(run.store, run.opening)
        await LiveVerifier(tape, shadow, 1, FollowOutput(lambda text: None)).run()

    with pytest.raises(TransientError, match="the stream is gone"):
        asyncio.run(work())
