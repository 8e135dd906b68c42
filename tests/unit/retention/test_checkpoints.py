"""The leader deletes superseded checkpoints, and verification accepts only those as missing."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from decodiloco.errors import StoreDenied
from decodiloco.protocol.state import RetentionState
from decodiloco.retention.checkpoints import CheckpointPruner, checkpoint_keys, oldest_kept_step
from decodiloco.retention.deletion import Deleter
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.formats.tensors import encode_raw
from decodiloco.store.run.named_blobs import blobs_named_by
from replay.tape.source import find_source
from replay.verify.report import report_lines
from replay.verify.shadow_syncer import ShadowSyncer
from replay.verify.verification import verify_run
from streams.events import CheckpointStored
from tests.support.builders import checkpointed
from tests.support.inventories import inventory_of
from tests.support.sample_run import SampleRun
from tests.support.scripted_run import memory_backends
from tests.unit.retention.test_jobs import NoDeleteStore


class CheckpointedRun(SampleRun):
    """Learner a has two ranks, and stores a checkpoint at each merge."""

    keep_merges = 500

    def _faults(self):
        return iter(())

    def _execute_next(self, faults):
        step = self.state.step
        super()._execute_next(faults)
        if self.state.step == step:
            return
        learner = self.learners["a"]
        learner.message_number += 1
        blobs = [encode_raw({"moments": np.full(3, rank, np.float32)}) for rank in (0, 1)]
        event = CheckpointStored(
            learner="a",
            incarnation=learner.incarnation,
            said=learner.message_number,
            learner_step=learner.step,
            step=step,
            manifest=blobs[0].manifest,
            parts=(blobs[1].manifest,),
        )
        for (key, _), blob in zip(blobs_named_by(self.name, event), blobs, strict=True):
            self.store.put(key, blob.parts)
        self.send(event)


@pytest.fixture
def run(tmp_path):
    return CheckpointedRun(open_store((tmp_path / "store").as_uri()), steps=3).play()


def checkpoints_of(run):
    return [each for each in run.tape if isinstance(each.event, CheckpointStored)]


def keys_of(run, records):
    return sorted(checkpoint_keys(run.name, (each.event for each in records)))


def prune(run, store=None):
    """Prunes as a leader that has just taken over."""

    async def lead():
        backends = replace(memory_backends(run.name), store=store or run.store)
        for record in run.tape:
            await backends.tape.append([record])
        await CheckpointPruner(backends, lambda: run.state).prune(Deleter(backends))

    asyncio.run(lead())


def verified(run, folder):
    return verify_run(find_source(run.save_tape(folder / "run.tape"), None), 1, lambda *_: None)


def test_the_newest_two_checkpoints_stay_with_all_ranks_and_the_run_is_verified(run, tmp_path):
    records = checkpoints_of(run)
    deleted = len(records) - 2

    prune(run)

    assert run.store.keys("real/checkpoint/") == keys_of(run, records[-2:])
    result = verified(run, tmp_path)
    assert result.ok and result.checkpoints_deleted == deleted > 0
    assert f"{deleted} old checkpoints were deleted" in "".join(report_lines(result, False))
    shadow = ShadowSyncer(run.store, run.opening)
    for pending in shadow.fold(run.tape).pending:
        for check in pending.checks:
            check.run()
    assert shadow.deleted.count == deleted


def test_a_tape_that_ends_before_the_newer_checkpoints_is_verified(run, tmp_path):
    prune(run)
    del run.tape[checkpoints_of(run)[0].position :]
    result = verified(run, tmp_path)
    assert (result.ok, result.checkpoints_deleted) == (True, 1)


def test_a_lost_rank_of_a_kept_checkpoint_is_a_difference(run, tmp_path):
    key, _ = blobs_named_by(run.name, checkpoints_of(run)[-2].event)[1]
    run.store.delete(key)
    assert verified(run, tmp_path).first_difference.key == key


def test_nothing_is_deleted_after_the_operator_stops_retention(run):
    with pytest.raises(StoreDenied):
        prune(run, NoDeleteStore("denied"))
    run.state = replace(run.state, retention=RetentionState(asked=0))
    prune(run, NoDeleteStore("denied"))


@pytest.mark.parametrize(
    ("steps", "next_step_min", "deleted"),
    [((4, 8, 12, 16), 16, [4, 8]), ((4, 8, 12, 16), 8, [4]), ((4, 8, 12, 8, 12), 12, [4])],
)
def test_a_step_that_a_restarted_learner_may_repeat_is_kept(steps, next_step_min, deleted):
    step_min = oldest_kept_step([checkpointed("a", step) for step in steps], 2, next_step_min)
    assert [step for step in steps if step < step_min] == deleted


def test_a_new_leader_searches_only_as_far_back_as_it_must(run, monkeypatch):
    monkeypatch.setattr("decodiloco.retention.checkpoints.SEARCH_EVENTS", 12)
    records = checkpoints_of(run)

    prune(run)

    assert len(records) > 3
    assert run.store.keys("real/checkpoint/") == keys_of(run, [*records[:-3], *records[-2:]])


def test_checkpoints_are_counted_per_learner():
    events = list(enumerate(map(checkpointed, "abaab")))
    for keep, superseded in ((2, [0]), (0, [])):
        inventory = inventory_of("trial", events, keep)
        assert [at for at, _ in events if not inventory.has_blobs_at(at)] == superseded
