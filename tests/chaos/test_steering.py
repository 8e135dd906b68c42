"""`decodiloco set` and `fork` on real processes."""

from __future__ import annotations

import asyncio
import signal

import pytest

from decodiloco.config.changes import settings_at
from decodiloco.store.run.stored_opening import read_opening
from replay import open_tape
from replay.retrain.history_reader import read_history
from replay.tape.source import find_source
from streams import events
from tests.chaos.cluster import ForkedCluster
from tests.support import forked
from tests.support.forked import json_output, replay
from tests.support.process_cluster import TEXTS, until

pytestmark = pytest.mark.long

TRAINING = {"data": str(TEXTS), "batch_sequences": 2}


def decodiloco(*arguments):
    return forked.run_forked("decodiloco.cli", *arguments, timeout=200)


def events_of(place, kind):
    return [each.event for each in open_tape(place) if isinstance(each.event, kind)]


async def merged(cluster, count):
    def is_reached():
        return len(events_of(cluster.config_path, events.FragmentMerged)) >= count

    await asyncio.to_thread(asyncio.run, until(is_reached, f"{count} merges", 150))


@pytest.mark.advice("decodiloco set inner_steps=")
async def test_a_rate_that_changes_while_the_syncer_is_dead_applies_to_all_from_one_round(tmp_path):
    settings = {"inner_steps": 16, "learners_min": 3, "quorum": 3, "training": TRAINING}
    with ForkedCluster(tmp_path, **settings, end={"merges": 10_000}) as cluster:
        cluster.start("syncer", "s1")
        for name in "abc":
            cluster.start("learner", name)
        await merged(cluster, 8)
        change = ("set", tmp_path, "training.lr=0.0005", "outer.lr=0.4", "--reason", "too noisy")
        for name in "abc":  # their steps without a leader would only lengthen the retraining
            cluster.processes[name].send_signal(signal.SIGSTOP)
        cluster.processes.pop("s1").kill()
        asking = asyncio.create_task(asyncio.to_thread(decodiloco, *change, "--by", "x", "--json"))
        cluster.start("syncer", "s2")
        report = json_output(await asking)
        for name in "abc":
            cluster.processes[name].send_signal(signal.SIGCONT)
        cluster.processes.pop("c").kill()
        cluster.start("learner", "c")  # with the config that it had
        await merged(cluster, report["step"] + 10)
        step = len(events_of(tmp_path, events.FragmentMerged))
        change = (f"end.merges={step + 40}", "inner_steps=20")
        json_output(decodiloco("set", tmp_path, *change, "--json"))
        cluster.start("syncer", "s3")  # its config has the first end
        assert [await cluster.ended(name, 150) for name in "abc"] == [0, 0, 0]
        assert await cluster.ended("s3", 150) == 0
        refused = decodiloco("set", tmp_path, "outer.lr=0.1")

        assert report["values"] == {"outer.lr": [1.25, 0.4], "training.lr": [0.002, 0.0005]}
        assert (refused.returncode, "decodiloco fork" in refused.stderr) == (2, True)
        first, _ = (each for each in events_of(tmp_path, events.SettingsChanged) if each.said)
        assert (first.speaker, first.reason, first.round) == ("x", "too noisy", report["round"])
        assert peak_rates(tmp_path) == {name: {0.002, 0.0005} for name in "abc"}
        assert json_output(replay("verify", tmp_path, "--invariants", "--json"))["ok"]
        found = json_output(replay("retrain", tmp_path, "--json", timeout=280))
        assert found["ok"] and found["identical"] == found["deltas"] > 100


def peak_rates(folder):
    """The peak rates that retraining gives to the bases of each learner's deltas."""
    source = find_source(folder)
    records = list(source.envelopes())
    opening = read_opening(source.open_store(records[0].event), records[0].event)
    history, rates = read_history(records, opening), {}
    for offer in events_of(folder, events.DeltaOffered):
        clock = history.progress_at(offer.fragment, offer.base_version)
        rate = settings_at(opening.run, history.changes, clock.round).training.lr
        rates.setdefault(offer.learner, set()).add(rate)
    return rates


def test_a_finished_demo_goes_on_in_a_fork_that_needs_no_parent(finished_demo, tmp_path):
    made, fork, longer = tmp_path / "longer", tmp_path / "moved", ("--set", "end.merges=48")
    report = json_output(
        decodiloco("fork", finished_demo, "--name", "longer", "--dir", made, *longer, "--json")
    )
    made.rename(fork)
    assert "training.ramp.share" in decodiloco("config", fork).stdout
    done = decodiloco("up", fork, "--learners", 2, "--syncers", 1, "--no-page")

    assert done.returncode == 0, done.stderr
    left = {each.learner: each.cursor for each in events_of(finished_demo, events.LearnerLeft)}
    joins = events_of(fork, events.LearnerJoined)
    assert {each.learner: each.cursor for each in joins} == left
    assert [each.moments.source for each in joins] == ["own", "own"]
    steps = [each.step for each in events_of(fork, events.FragmentMerged)]
    assert steps[0] == report["step"] + 1 and steps[-1] >= 48
    losses = [events_of(each, events.EvaluationReported) for each in (finished_demo, fork)]
    assert losses[1][0].loss == losses[0][-1].loss > losses[1][-1].loss
    verified = json_output(replay("verify", fork, "--invariants", "--json"))
    assert (verified["ok"], verified["parent_agrees"]) == (True, True)
    assert json_output(replay("retrain", fork, "--json", timeout=280))["ok"]
