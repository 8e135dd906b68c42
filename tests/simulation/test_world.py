"""Whole runs of the shipped processes in virtual time."""

import json
import os
import subprocess
import sys
import threading
from dataclasses import replace

import pytest
import torch
from typer.testing import CliRunner

from decodiloco.store.formats.codecs import tensor_codec
from replay import cli
from replay.progress import ignore_progress
from replay.tape.source import find_source
from replay.verify.verification import verify_run
from replay.world import branches
from replay.world.campaign import run_campaign, save_record
from replay.world.fault_plan import FAULT_KINDS, NEED_MERGERS, NEED_RULES_3
from replay.world.world import World
from tests.support.reference_fold import ReferenceFold

MERGES = 40
HARD = (21, 30, 39, 51)  # seeds that together draw every kind of fault


def simulate(*arguments):
    return CliRunner().invoke(cli.app, ["simulate", "--merges", "5", *arguments])


@pytest.mark.parametrize("seed", HARD)
def test_a_run_with_many_faults_keeps_every_invariant_and_ends(seed):
    assert World(seed, None, MERGES, ReferenceFold).play().broken is None


def test_the_hard_seeds_draw_every_fault():
    worlds = [World(seed, None, MERGES) for seed in HARD]
    drawn = {fault.kind for world in worlds for fault in world.faults}
    assert drawn == set(FAULT_KINDS)
    assert {len(world.config.mergers) for world in worlds} == {0, 1, 2}
    assert {world.config.rules for world in worlds} == {1, 2, 3}


@pytest.mark.long
def test_without_faults_most_trained_tokens_are_merged():
    world = World(9, (), MERGES, ReferenceFold)
    assert world.play().broken is None
    learners = world.checks.tape.state.learners.values()
    merged = sum(learner.token_fates(0)["merged"] for learner in learners)
    assert merged > sum(learner.tokens_trained for learner in learners) / 2


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(13, id="a fragment is skipped before the closing pass"),
        pytest.param(130, id="stale deltas outvote a fresh one"),
        pytest.param(14, id="the final model takes longer than orphan_seconds_max"),
        pytest.param(65, id="a learner loads the model for longer than lost_seconds"),
        pytest.param(331, id="retention deletes a patch while those before it are fetched"),
        pytest.param(344, id="most steps of a delta were trained before its base"),
    ],
)
def test_slow_lines_alone_raise_no_alarm(seed):
    assert World(seed, (), 24, ReferenceFold).play().broken is None


@pytest.mark.parametrize(
    ("seed", "faults"),
    [
        pytest.param(4000948, "store-slow.0", id="a download that was given up ends late"),
        pytest.param(
            4001891, "set-at-takeover.0,site-loss.0,old-log.0", id="an old tape names a pruned file"
        ),
        pytest.param(
            4000632,
            "early-blow-up.0,slow-learner.1,churn.1,say-unknown.1,slow-learner.2,poison-delta.3,"
            "slow-learner.0,pause-learner.0",
            id="a delta is too short to have a direction",
        ),
    ],
)
def test_a_harmless_rarity_breaks_no_invariant(seed, faults):
    assert World(seed, faults.split(","), 10).play().broken is None


def test_a_leaving_learner_may_offer_on_an_adoption_that_was_refused():
    world = World(3000167, ("lying-words.1", "nats-down.0", "churn.0"), 40)
    assert world.play().broken is None
    reasons = [getattr(each.event, "reason", "") for each in world.checks.records]
    assert any(reason.startswith("unknown base") for reason in reasons)


@pytest.mark.long
def test_a_leader_replaces_mergers_that_fail():
    outcome = World(118, NEED_MERGERS, MERGES, ReferenceFold).play()
    assert outcome.broken is None
    assert outcome.branches.keys() >= {
        "a leader merges what a merger did not",
        "a merger is given up",
        "a merger merges what is merged already",
        "two mergers store the same",
    }


def test_a_run_without_mergers_gets_no_merger_faults():
    world = World(4, NEED_MERGERS, MERGES)
    assert (world.config.mergers, world.faults) == ((), ())


def test_a_run_of_older_rules_gets_no_disk_faults():
    world = World(4, NEED_RULES_3, MERGES)
    assert (world.config.rules, world.faults) == (2, ())


def test_a_run_of_rules_3_splits_and_quantizes_its_large_tensors():
    layout = World(8, (), MERGES).config.opening.layout
    pieces = [*layout.pieces_of("table.weight"), *layout.pieces_of("wide")]
    assert len(pieces) > 2 and {piece.dtype for piece in pieces} == {"float32", "bfloat16"}
    assert "q4" in {tensor_codec("q4", piece.shape) for piece in layout.pieces_of("wide")}


def test_a_fault_is_the_same_whichever_others_are_left_out():
    chosen = World(5, ["cut-off"], MERGES).faults
    assert chosen and set(chosen) < set(World(5, None, MERGES).faults)


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "branch"),
    [
        ("old-log", "a process ends of TapeBehind"),
        ("empty-log", "a process ends of TapeLost"),
        ("late-open", "a process ends of AskedWrongly"),
        ("store-denied", "a learner's transfer is tried again"),
        ("nats-disk-full", "an append has no answer"),
        ("early-blow-up", "a learner refreshes all to heal"),
        ("nan-loss", "an offer has no loss"),
        ("quorum-poisoned", "the quorum changes: recovered"),
    ],
)
def test_a_run_withstands_a_fault_by_the_expected_branch(fault, branch):
    outcomes = (World(seed, [fault], 10).play() for seed in range(20, 40))
    assert next(each for each in outcomes if each.broken or each.branches[branch]).broken is None


@pytest.mark.long
def test_only_rules_2_keep_the_model_bounded_in_an_early_blow_up():
    def play(seed, rules):
        world = World(seed, ["early-blow-up"], 5)
        world.config = replace(world.config, rules=rules)  # the run is opened under these rules
        world.cluster.config = replace(world.config, rules=2)  # and checked like one of rules 2
        return world.play().broken

    older = (seed for seed in range(44, 150) if World(seed).config.rules < 3)
    seed = next(seed for seed in older if play(seed, 1))
    assert play(seed, 1).invariant == "model stays bounded"
    assert play(seed, 2) is None


def test_a_standby_that_has_read_less_than_an_old_log_does_not_lead_it():
    world = World(0, ["old-log"], 10)
    assert len(world.config.syncers) == 2
    cluster = world.cluster

    def pause_standby():
        for process in cluster.running("syncer"):
            if process.machine.name != world.checks.tape.state.leader:
                process.loop.pause()
                cluster.scheduler.call_later(world.faults[0].at_seconds - 1.9, process.loop.resume)

    cluster.scheduler.call_later(2.0, pause_standby)
    outcome = world.play()
    assert outcome.broken is None and outcome.branches["a process ends of TapeBehind"]


def test_a_run_neither_depends_on_nor_changes_its_process():
    first = World(5, None, 10).play()
    torch.rand(1)
    state, threads = torch.get_rng_state(), set(threading.enumerate())
    assert World(5, None, 10).play() == first
    assert torch.equal(torch.get_rng_state(), state) and set(threading.enumerate()) <= threads


@pytest.mark.long
def test_seeds_give_the_same_tapes_in_processes_with_different_hash_seeds():
    code = (
        "from replay.world.world import World\n"
        f"for seed in {HARD}: print(World(seed, None, {MERGES}).play().tape_digest.hex())"
    )
    first, second = (
        subprocess.check_output(
            [sys.executable, "-c", code], env=os.environ | {"PYTHONHASHSEED": seed}
        )
        for seed in "12"
    )
    assert first == second and len(set(first.split())) == len(HARD)


def test_a_named_fault_that_the_seed_cannot_have_is_reported():
    assert "has no fault kill-merger" in simulate("--seed", "4", "--faults", "kill-merger").stderr


def test_a_saved_run_verifies(tmp_path):
    faults = ["kill-all", "kill-merger", "poison-delta", "old-syncer"]
    world = World(35, faults, MERGES)  # two mergers, no retention
    merges = world.play().merges
    report = verify_run(find_source(save_record(world, tmp_path)), 1, ignore_progress)
    assert (report.first_difference, report.merges_checked) == (None, merges)


def test_a_campaign_fails_if_it_never_takes_a_rare_branch(monkeypatch):
    assert branches.missed_branches({}, branches.SEEDS_ENOUGH - 1) == ()
    assert "a learner is killed: joined" in branches.missed_branches({}, 2000)
    monkeypatch.setattr(branches, "SEEDS_ENOUGH", 1)
    result = simulate("--seed", "3", "--json")
    report = json.loads(result.stdout.splitlines()[-1])
    assert (result.exit_code, report["ok"], report["failed"]) == (1, False, [])
    missed = [name for name in branches.required_branches(1) if name not in report["branches"]]
    assert report["never_taken"] == missed and f"NEVER TAKEN: {missed[0]}" in result.stdout
    assert simulate("--seed", "3", "--faults", "none").exit_code == 0


@pytest.mark.parametrize("option", ["--faults", "--hardships"])
def test_a_named_fault_is_injected_even_if_the_seed_does_not_draw_it(option):
    report = json.loads(simulate("--seed", "0", option, "churn", "--json").stdout.splitlines()[-1])
    assert (report["ok"], report["branches"]["hardship churn"]) == (True, 1)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--seed 1 --seeds 1..2", "either --seed"),
        ("--seeds 0..2000000", "at most 1,000,000"),
        (f"--seed 1 --dir {sys.executable}/runs", "a file is in the way"),
        ("--seeds 5..5", "write it as A..B"),
        ("--seed 1 --faults cutoff", "did you mean cut-off?"),
        ("--seed 1 --faults churn.x", "unknown fault 'churn.x'"),
    ],
)
def test_invalid_options_are_refused(arguments, message):
    assert message in str(simulate(*arguments.split()).exception)


@pytest.mark.long
@pytest.mark.timeout(7200)
def test_a_campaign_in_two_processes_keeps_every_invariant(tmp_path, full_size):
    seeds = range(2000) if full_size else range(16)
    campaign = run_campaign(seeds, None, tmp_path, 2, ignore_progress, MERGES)
    assert (campaign.seeds, campaign.failed, campaign.missed) == (len(seeds), [], ())
    assert set(branches.LOGGED_BRANCHES.values()) - set(campaign.branches) == set()


def test_a_log_that_is_replaced_while_a_syncer_starts_is_not_written_to():
    """The old copy appears after the syncer's check, and before it has read a record."""
    faults = ["late-open.0", "store-unknown.0", "kill-all.0", "old-log.0"]

    assert World(900831, faults, 40).play().broken is None
