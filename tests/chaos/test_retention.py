"""A real run that deletes old blobs as it trains, and the commands that read it afterwards."""

from __future__ import annotations

import asyncio
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from decodiloco.retention.states import KeptStates
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.named_blobs import blobs_named_by
from replay.state.rebuild import read_opening
from replay.tape.horizon import horizon_of
from replay.tape.source import find_source
from streams.envelope import Envelope
from streams.events import (
    CheckpointStored,
    EvaluationReported,
    FragmentMerged,
    HorizonRaised,
    LearnerJoined,
    RetentionAsked,
    RunOpened,
    StoreSwept,
    SyncerTookOver,
)
from tests.chaos.cluster import (
    ForkedCluster,
    watch,
)
from tests.support.forked import decodiloco, json_output, replay
from tests.support.inventories import inventory_of
from tests.support.process_cluster import tiny, until

pytestmark = pytest.mark.long

SETTINGS: dict[str, Any] = {
    "name": "swept",
    "snapshot_merges": 4,
    "store_every_versions": 2,
    "retention": {"keep_merges": 12, "states_mb": 0},
}


@pytest.fixture(scope="module")
def swept(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A closed run with several sweeps, a late join, a takeover and a change of retention."""
    folder = tmp_path_factory.mktemp("swept")
    with ForkedCluster(folder, **SETTINGS) as cluster:
        asyncio.run(run_to_the_end(cluster))
        yield folder


def first_deleted(tape):
    """The oldest merge that the newest horizon does not keep."""
    horizon = horizon_of(tape)
    merges = (each for each in tape if isinstance(each.event, FragmentMerged))
    return next(each for each in merges if not horizon.has_blobs_at(each.position))


async def run_to_the_end(cluster):
    async def wait_for(kind, count):
        await until(lambda: len(follower.events_of(kind)) >= count, f"{count} {kind.kind}", 150)

    async with watch(cluster.config) as follower:
        cluster.start_all(["one", "two"], learners="")  # nothing is merged before the pin
        await wait_for(SyncerTookOver, 1)
        pinned = json_output(decodiloco("retain", cluster.folder, "--pin", 5, "--json"))
        assert pinned["pins"] == [5]
        cluster.start_all(syncers=())
        await wait_for(StoreSwept, 2)
        cluster.start("learner", "c")
        cluster.start("evaluator", "evaluator")
        await wait_for(LearnerJoined, 3)
        leader = follower.state.leader
        cluster.kill(leader)
        await wait_for(SyncerTookOver, 2)
        cluster.start("syncer", "three")
        done = decodiloco("retain", cluster.folder, "--keep-merges", 6, "--apply", "--json")
        assert json_output(done)["keep_merges_before"] == 12
        await wait_for(RetentionAsked, 1)
        await wait_for(StoreSwept, len(follower.events_of(StoreSwept)) + 2)
        refused = decodiloco(
            "retain", cluster.folder, "--pin", first_deleted(follower.tape).event.step
        )
        assert refused.returncode == 2 and re.search("Kept states: (all from )?0", refused.stderr)
        await wait_for(EvaluationReported, 1)
        await wait_for(FragmentMerged, 48)
        status = cluster.status()
        assert status["keep_merges"] == 6 and status["horizon"] > 0
        await cluster.close_run(follower, *(cluster.processes.keys() - {leader}))
    recorded = replay("record", cluster.folder, "-o", cluster.folder / "run.tape")
    assert recorded.returncode == 0, recorded.stderr


@pytest.fixture(scope="module")
def tape(swept: Path) -> list[Envelope]:
    return list(find_source(swept / "run.tape").envelopes())


def test_only_blobs_below_the_horizon_and_old_checkpoints_are_deleted(swept, tape):
    store = open_store((swept / "store").as_uri())
    opened = tape[0].event
    assert isinstance(opened, RunOpened)
    opening = read_opening(store, opened)
    needed = inventory_of("swept", ((each.position, each.event) for each in tape), 2)
    gone = 0
    for each in tape:
        is_kept = each.position == 1 or needed.has_blobs_at(each.position)
        for key, manifest in blobs_named_by("swept", each.event, opening):
            there = store.size(key)
            assert there in (manifest.bytes, None)
            assert (there is None) <= (not is_kept and "/report/" not in key), (each.position, key)
            gone += there is None
    assert gone > 60


def test_the_store_holds_about_the_merges_that_are_kept(swept, tape):
    merges = [each.event for each in tape if isinstance(each.event, FragmentMerged)]
    there = open_store((swept / "store").as_uri()).keys("swept/outer/")
    assert len(merges) > 40
    assert 0 < sum("residual" in key for key in there) == len(there) / 2 < len(merges) / 2


def test_a_swept_run_is_verified_above_its_horizon_and_counted_below(swept, tape):
    proof = replay("verify", swept / "run.tape", "--invariants", "--json")

    found = json_output(proof)
    horizon = horizon_of(tape)
    above = [
        each
        for each in tape
        if isinstance(each.event, FragmentMerged) and each.position > horizon.position
    ]
    assert found["horizon"] == horizon.position > 0
    assert found["merges_checked"] == len(above) >= 6
    assert found["invariants"]["horizon keeps what is needed"] > 10
    assert "only the events are checked up to there" in proof.stdout


def test_states_are_available_everywhere_and_models_down_to_the_horizon(swept, tape, tmp_path):
    at, model = horizon_of(tape).position, tmp_path / "model.safetensors"
    assert replay("state", swept, "--at", at, "-o", model).returncode == 0
    assert replay("state", swept, "--at", at - 1).returncode == 0

    beyond = replay("state", swept, "--at", first_deleted(tape).position, "-o", model)

    assert beyond.returncode == 3
    assert f"no longer stored: blobs up to position {at} were deleted" in beyond.stderr
    assert f"Ask for position {at} or later" in beyond.stderr
    # The error is one line, after a note for each deleted snapshot that was tried.
    assert all("a snapshot cannot be used" in line for line in beyond.stderr.splitlines()[:-1])


def test_a_swept_tape_is_shown_and_compared_with_a_copy(swept, tmp_path):
    shown = replay("show", swept)
    assert shown.returncode == 0
    for text in ("horizon raised to position", "deleted below position", "keep at least 6"):
        assert text in shown.stdout
    copy = Path(shutil.copytree(swept / "store", tmp_path / "store")).as_uri()
    tape = swept / "run.tape"
    same = replay("diff", tape, tape, "--bytes", "--store-b", copy)
    assert same.returncode == 0, same.stdout
    assert "bytes beyond a horizon are not compared" in same.stderr


def test_a_single_learner_cannot_be_retrained_beyond_the_horizon(swept):
    done = replay("retrain", swept / "run.tape", "--learner", "a", "--until", 60)
    assert (done.returncode, "no longer stored" in done.stderr) == (3, True), done.stderr


def test_all_learners_can_still_be_retrained_from_the_opening(swept):
    done = replay("retrain", swept / "run.tape", "--until", 120)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "PROVED" in done.stdout


def test_a_default_run_keeps_two_checkpoints_and_is_verified_and_retrained(tmp_path):
    async def train(cluster):
        def stored():
            return len(list(tmp_path.glob("store/pruned/checkpoint/a/[0-9]*")))

        def recorded():
            return sum(each.learner == "a" for each in follower.events_of(CheckpointStored))

        async with watch(cluster.config) as follower:
            cluster.start_all(["one"])
            await until(lambda: recorded() >= 5 and stored() == 2, "two of five checkpoints", 90)
            await cluster.close_run(follower, *cluster.processes)

    training = {**tiny()["training"], "checkpoint_steps": 8}
    with ForkedCluster(tmp_path, name="pruned", training=training) as cluster:
        asyncio.run(train(cluster))
        found = json_output(replay("verify", tmp_path, "--invariants", "--json"))
        retrained = replay("retrain", tmp_path)

    assert found["ok"] and found["merges_checked"] == found["merges"]
    assert found["checkpoints_deleted"] >= 3
    assert retrained.returncode == 0 and "PROVED" in retrained.stdout, retrained.stderr


def test_the_retention_of_a_closed_run_cannot_be_changed(swept):
    dry = decodiloco("retain", swept, "--keep-merges", "2")
    assert dry.returncode == 0 and "dry run: add --apply" in dry.stdout
    assert "blobs would be deleted" in dry.stdout
    asked = decodiloco("retain", swept, "--keep-merges", "2", "--apply")
    assert (asked.returncode, "retention cannot change" in asked.stderr) == (2, True)


def test_horizons_rise_one_after_the_other(tape):
    records = [each for each in tape if isinstance(each.event, HorizonRaised | StoreSwept)]
    kinds = [each.event.kind for each in records]
    assert kinds[:4] == ["horizon_raised", "store_swept"] * 2
    raised = [each.event.position for each in records if isinstance(each.event, HorizonRaised)]
    assert raised == sorted(set(raised)) and len(raised) >= 4
    assert sum(isinstance(each.event, RetentionAsked) for each in tape) == 1


def test_a_step_is_exported_unless_its_blobs_were_deleted(swept, tape, tmp_path):
    at, folder = horizon_of(tape).position, tmp_path / "model"

    beyond = replay("export", swept, "--step", first_deleted(tape).event.step, "-o", folder)

    assert (beyond.returncode, folder.exists()) == (3, False)
    assert f"Ask for position {at} or later" in beyond.stderr
    assert (
        json_output(replay("export", swept, "--at", at, "-o", folder, "--json"))["position"] == at
    )


def test_the_pinned_state_is_exported(swept, tmp_path):
    pinned = replay("export", swept, "--merge", 5, "-o", tmp_path / "pinned", "--json")

    assert json_output(pinned)["step"] == 5
    assert "only --shrink deletes more" in decodiloco("retain", swept, "--pin", 5).stdout
    refused = decodiloco("retain", swept, "--unpin", 5)  # not a folder of `up`
    assert (refused.returncode, "is closed" in refused.stderr) == (2, True)


def test_the_best_state_is_exported_unless_it_was_deleted(swept, tape, tmp_path):
    kept = KeptStates()
    for each in tape:
        kept.add(each)
    evaluations = [each.event for each in tape if isinstance(each.event, EvaluationReported)]

    best = replay("export", swept, "--best", "-o", tmp_path / "best", "--json")

    lowest = min(evaluations, key=lambda each: each.loss)
    if kept.has(lowest.step):
        assert json_output(best)["loss"] == lowest.loss
    else:
        assert best.returncode == 3 and f"merge {lowest.step} has the lowest" in best.stderr
