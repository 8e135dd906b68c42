"""Whichever blob is damaged, deleting loses no state that could be rebuilt before."""

from __future__ import annotations

import asyncio
from contextlib import closing
from dataclasses import replace
from functools import cache
from itertools import count, product

import pytest

from decodiloco.config.resolving import with_values
from decodiloco.connect.backends import Backends
from decodiloco.errors import VersionLost
from decodiloco.merge.versions import VersionReader, read_through
from decodiloco.operate.last_writer import LastWriter
from decodiloco.operate.retain import StoredRun, pin_finished
from decodiloco.operate.shrink import Shrinking
from decodiloco.protocol.inputs_from_tape import InputsFromTape
from decodiloco.retention.jobs import RetentionJobs
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.backends.open_store import open_store
from replay import state_at
from replay.invariants.recorded_run import check_recorded_run
from replay.tape.source import find_source
from replay.verify.verification import verify_run
from streams.errors import Failure, UsageError
from streams.events import StoreSwept, VersionStored
from streams.memory import MemoryHeartbeats, MemoryTape
from tests.simulation.planted_bugs import BUGS, planted
from tests.support.builders import digest, evaluated
from tests.support.cases import sampled
from tests.support.kept_run import KeptRun
from tests.support.sample_run import SampleRun

BEST, PINNED = 5, 11
KINDS = {
    "patches": (6, {"codecs.fragment": "q4"}),
    "no patches": (6, {"codecs.fragment": "fp32"}),
    "rules 5": (5, {"codecs.fragment": "q4"}),
}


class FinishedRun(SampleRun):
    """It has deleted nothing yet. On the last validation data, its best loss is at BEST."""

    keep_merges = 500

    def __init__(self, store, kind):
        self.rules, self.values = KINDS[kind]
        self.states = {}  # after each merge
        self._said = count(1)
        super().__init__(store, steps=14, fragments=2)

    def _opening(self, steps, fragments):
        opening = super()._opening(steps, fragments)
        values = self.values | {"retention.pins": [PINNED], "snapshot_merges": 6}
        return replace(opening, run=with_values(opening.run, values))

    def _faults(self):
        return iter(())

    def _merge(self, command):
        super()._merge(command)
        state = self.states[self.state.step] = self.state
        losses = {2: (0.1, "easy"), BEST: (1.0, "hard"), 9: (2.0, "hard")}
        if state.step in losses:
            loss, data = losses[state.step]
            at = {"step": state.step, "versions": state.versions, "tokens": state.tokens}
            self.send(evaluated(loss, said=next(self._said), dataset_digest=digest(data), **at))


@cache
def finished(kind):
    return FinishedRun(MemoryStore("finished"), kind).play()


def damaged_copy(run, key, damage):
    store = MemoryStore("damaged")
    for other in run.store.keys("real/"):
        blob = bytes(run.store.read(other, 0, run.store.size(other)))
        if other != key:
            store.put(other, [blob])
        elif damage == "flipped":
            store.put(other, [blob[:-2], bytes([blob[-2] ^ 1]), blob[-1:]])
    return store


def usable(run, store, steps):
    """What can be done with these merges. Each read is checked against the tape's digests."""
    find_inputs = InputsFromTape(run.opening, lambda: run.tape)
    uses = set()
    for step in steps:
        for use in ("export", "fork"):
            reader = VersionReader(store, find_inputs=find_inputs)
            try:
                for version in map(run.states[step].version_name, range(2)):
                    if use == "export":
                        read_through(reader.weights(version), [version.weights_blob])
                    else:
                        read_through(reader.whole(version), version.state_blobs)
            except Failure:
                continue
            uses.add((use, step))
    return uses


async def shrink(writer):
    await Shrinking(writer, lambda _: asyncio.sleep(0)).run()


async def lead(writer):
    """As a leader does it once its budget is lowered: one horizon at a time, with older states."""
    jobs = RetentionJobs(writer.backends)
    while writer.state.retention.next is not None:
        event = await jobs.raise_horizon(writer.state)
        await writer.append(event)
        blobs, size_bytes = await jobs.sweep(writer.state)
        await writer.append(StoreSwept(position=event.position, blobs=blobs, bytes=size_bytes))


def execute(run, store, *commands):
    """The tape afterwards, and whether a command has refused."""

    async def main():
        tape = MemoryTape(run.name)
        for record in run.tape:
            await tape.append([record])
        writer = LastWriter(Backends(tape, {}, MemoryHeartbeats(run.name), store), run.state)
        refusal = None
        try:
            for command in commands:
                await command(writer)
        except Failure as error:
            refusal = error
        return [*run.tape, *await tape.read(len(run.tape), 100)], refusal

    return asyncio.run(main())


def losses(kind, command, damage, deltas_apart=1):
    """Damages each blob in turn. Yields its key and what the command has cost, if anything."""
    run = finished(kind)
    promised = BEST, PINNED, run.state.step
    deltas = run.store.keys("real/delta/")
    others = [key for key in run.store.keys("real/") if key not in deltas]
    for key in (*reversed(others), *deltas[::deltas_apart]):
        store = damaged_copy(run, key, damage)
        before = usable(run, store, promised)
        tape, refusal = execute(run, store, command)
        kept = StoredRun.of(run.opening, tape).inventory.states
        after = usable(run, store, filter(kept.has, promised))
        is_intact = len(before) == 2 * len(promised)
        if not before <= after or (refusal and is_intact and command is shrink):
            yield key, before - after, refusal


CASES = product(KINDS, (shrink, lead), ("flipped", "removed"))


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "command", "damage"), sampled(CASES, ("patches", shrink, "flipped"))
)
def test_no_damaged_blob_makes_a_deletion_cost_a_promised_state(kind, command, damage, full_size):
    assert list(losses(kind, command, damage, 1 if full_size else 7)) == []


@pytest.mark.long
def test_a_deletion_without_the_read_back_is_noticed():
    with planted(BUGS["no read back"]):
        _, lost, _ = next(losses("patches", shrink, "flipped"))
    assert lost


def test_a_shrink_that_cannot_keep_the_final_state_changes_nothing():
    run = finished("patches")
    merge = next(x.event for x in reversed(run.tape) if x.event.kind == "fragment_merged")
    offer = run.tape[merge.contributions[0] - 1].event
    [key] = [
        key for key in run.store.keys("real/delta/") if offer.manifest.digest.hex()[:16] in key
    ]
    store = damaged_copy(run, key, "flipped")

    tape, refusal = execute(run, store, shrink)

    assert f"nothing was deleted, since the state at merge {merge.step} is damaged" in str(refusal)
    assert tape == run.tape and set(store.keys("real/")) >= set(run.store.keys("real/"))


def test_a_finished_run_is_pinned_shrunk_and_still_verified(tmp_path):
    run = FinishedRun(open_store((tmp_path / "store").as_uri()), "patches").play()
    path = run.save_tape(tmp_path / "before.tape")
    with closing(state_at(path, step=8)) as state:
        model = state.model_digest()

    run.tape, refusal = execute(run, run.store, lambda x: pin_finished(x, [8], [PINNED]), shrink)

    path = run.save_tape(tmp_path / "run.tape")
    kept = StoredRun.of(run.opening, run.tape).inventory.states
    assert refusal is None
    assert [step for step in range(15) if kept.has(step)] == [0, BEST, 8, 14]
    with closing(state_at(path, step=8)) as state:
        assert state.model_digest() == model and state.momentum()
    assert verify_run(find_source(path), 1, lambda *_: None).ok
    assert check_recorded_run(find_source(path), lambda *_: None)[1] is None


def test_a_state_that_a_shrink_has_deleted_cannot_be_pinned():
    run = finished("patches")
    store = damaged_copy(run, "", "")

    _, refusal = execute(run, store, shrink, lambda writer: pin_finished(writer, [8], []))

    assert isinstance(refusal, UsageError) and "cannot be pinned" in str(refusal)


def test_a_replaced_version_stays_if_a_pinned_state_has_nothing_else(tmp_path):
    run = KeptRun(tmp_path, fragments=1, store_every_versions=2, retention={"pins": [3]})
    [delta] = run.advance(3).files("delta/a/*/f0-*")[:1]
    delta.unlink()

    run.advance(9).save()

    assert not run.files("outer/f0/6-*"), "it was replaced like version 2"
    with closing(state_at(tmp_path, step=3)) as state:
        assert state.momentum()


def test_a_shrink_announces_the_states_that_stay_before_it_deletes_another():
    run = finished("patches")
    store = damaged_copy(run, None, None)
    offered = [*range(1, run.state.step + 1)]

    async def announce(states):
        assert len(usable(run, store, offered)) == 2 * len(offered)
        offered[:] = [step for step in offered if any(a <= step <= b for a, b in states)]

    _, refusal = execute(run, store, lambda writer: Shrinking(writer, announce).run())

    assert refusal is None and {BEST, PINNED} < {*offered} and len(offered) < run.state.step
    assert len(usable(run, store, offered)) == 2 * len(offered)


@pytest.mark.parametrize("kind", ["outer", "global"])
def test_a_lost_stored_version_is_named_and_not_a_deleted_delta(kind):
    run = finished("patches")
    store = damaged_copy(run, None, None)
    tape, _ = execute(run, store, shrink)
    stored = [x.event for x in tape if isinstance(x.event, VersionStored) and not x.event.fragment]
    version = VersionReader(store).ancestor(run.state.version_name(0), stored[-1].version)
    key = next(key for key, _ in version.state_blobs if f"/{kind}/" in key)
    store.delete(key)

    with pytest.raises(VersionLost, match=f"blob {key} is not in"):
        VersionReader(store).whole(version)
