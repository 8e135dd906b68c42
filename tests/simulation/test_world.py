"""Whole runs of the shipped processes in virtual time."""

import json
import os
import signal
import subprocess
import sys
import threading
from dataclasses import replace
from functools import cache

import pytest
import torch
from typer.testing import CliRunner

from decodiloco.config.settings import EndConfig
from decodiloco.process.progress import ignore_progress
from decodiloco.store.formats.codecs import tensor_codec
from replay import cli
from replay.invariants.recorded_run import check_recorded_run
from replay.tape.source import find_source
from replay.verify.verification import verify_run
from replay.world import branches
from replay.world.campaign import run_campaign, save_record
from replay.world.case import draw_faults, draw_scenario
from replay.world.fault_plan import FAULT_KINDS, NEED_MERGERS, NEED_RULES_3, Fault
from replay.world.world import World
from tests.simulation.cases import CASES
from tests.simulation.stored import entries, stored
from tests.support.reference_fold import ReferenceFold

MERGES = 40
HARD = [name for name in entries() if name.startswith("world: many faults")]


@cache
def played(name):
    return World(stored(name), ReferenceFold).play()


def first_drawn(is_wanted, faults=None, merges=MERGES):
    return next(filter(is_wanted, (draw_scenario(seed, faults, merges) for seed in range(1000))))


def simulate(*arguments):
    return CliRunner().invoke(cli.app, ["simulate", "--merges", "5", *arguments])


@pytest.mark.long
@pytest.mark.parametrize("name", HARD)
def test_a_run_with_many_faults_keeps_every_invariant_and_ends(name):
    assert played(name).broken is None
    assert all(played(name).branches[f"hardship {each.kind}"] for each in stored(name).faults)


@pytest.mark.long
@pytest.mark.parametrize(
    "name", ["tiny deltas among idle ones", "a slowed transfer outlasts its faults"]
)
def test_a_run_goes_on_after_a_fault_with_lasting_effects(name):
    assert played(f"world: {name}").broken is None


@pytest.mark.long
def test_the_syncer_waits_for_a_learner_that_still_steps_towards_the_final_model():
    assert played("world: a slow learner still steps after the end").broken is None


def test_the_hard_runs_have_every_fault():
    scenarios = [stored(name) for name in HARD]
    assert {fault.kind for each in scenarios for fault in each.faults} == set(FAULT_KINDS)
    assert {len(each.mergers) for each in scenarios} == {0, 1, 2}
    assert {each.rules for each in scenarios} == {1, 2, 3, 6}


def test_each_logged_branch_has_a_case():
    of_mergers = {"a leader merges what a merger did not", "a merger is given up"}  # share one
    assert set(branches.LOGGED_BRANCHES.values()) - set(CASES) == of_mergers


def test_a_run_without_mergers_gets_no_merger_faults():
    assert first_drawn(lambda each: not each.mergers, NEED_MERGERS).faults == ()


def test_a_run_of_older_rules_gets_no_disk_faults():
    assert first_drawn(lambda each: each.rules == 2, NEED_RULES_3).faults == ()


def test_a_run_of_rules_3_splits_and_quantizes_its_large_tensors():
    layout = World(
        first_drawn(lambda each: each.rules == 3 and each.run.fragments > 2)
    ).opening.layout
    pieces = [*layout.pieces_of("table.weight"), *layout.pieces_of("wide")]
    assert len(pieces) > 2 and {piece.dtype for piece in pieces} == {"float32", "bfloat16"}
    assert "q4" in {tensor_codec("q4", piece.shape) for piece in layout.pieces_of("wide")}


def test_a_fault_is_the_same_whichever_others_are_left_out():
    scenario = first_drawn(lambda each: len(each.faults) > 5)
    last = scenario.faults[-1]
    assert draw_faults(scenario, [last.name]) == (last,)


@pytest.mark.long
def test_only_rules_2_keep_the_model_bounded_in_an_early_blow_up():
    def play(rules):
        world = World(replace(stored("world: early blow-up"), rules=rules))
        world.cluster.scenario = replace(world.scenario, rules=2)  # checked like one of rules 2
        return world.play().broken

    assert play(1).invariant == "model stays bounded"
    assert play(2) is None


def test_a_run_neither_depends_on_nor_changes_its_process():
    first = World(stored("world: small")).play()
    torch.rand(1)
    state, threads = torch.get_rng_state(), set(threading.enumerate())
    assert World(stored("world: small")).play() == first and first.broken is None
    assert torch.equal(torch.get_rng_state(), state) and set(threading.enumerate()) <= threads


@pytest.mark.long
def test_a_process_with_another_hash_seed_gives_the_same_tapes():
    code = (
        "from replay.world.world import World\n"
        "from tests.simulation.stored import stored\n"
        f"for name in {HARD}: print(World(stored(name)).play().tape_digest.hex())"
    )
    other = {"PYTHONHASHSEED": "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"}
    printed = subprocess.check_output([sys.executable, "-c", code], env=os.environ | other)
    assert printed.decode().split() == [played(name).tape_digest.hex() for name in HARD]


def test_a_fork_continues_under_faults_and_is_saved_beside_its_parent(tmp_path):
    world = World(stored("world: forked"), ReferenceFold)

    outcome = world.play()

    assert outcome.broken is None and world.fork.checks.had_fault
    assert {name for name in outcome.branches if "fork" in name} == {
        "a live run is forked",
        "a fork skips data",
        "a fork restores a checkpoint of its parent: disk",
        "a fork restores a checkpoint of its parent: store",
    }
    report = verify_run(find_source(save_record(world, tmp_path) / "fork"), 1, ignore_progress)
    merges = outcome.merges - world.checks.tape.state.step
    assert (report.first_difference, report.merges_checked) == (None, merges)


def test_a_short_run_of_rules_6_passes_each_of_its_kill_points(tmp_path):
    world = World(stored("world: rebuilt versions"), ReferenceFold)
    passed = set()
    world.cluster.traps.append(lambda process, point: passed.add((process.machine.role, point)))

    outcome = world.play()

    assert outcome.broken is None and outcome.checked["archived before deleted"]
    points = {(role, at) for role, each in branches.RULES_6_POINTS.items() for at in each}
    assert points - passed == set()
    assert check_recorded_run(find_source(save_record(world, tmp_path)), ignore_progress)[1] is None


@pytest.mark.long
@pytest.mark.parametrize(
    "role, point", [(role, at) for role, each in branches.RULES_6_POINTS.items() for at in each]
)
def test_a_run_survives_a_kill_at_each_point_of_rules_6(role, point):
    """Random seeds reach some of these only once in hundreds."""
    scenario = stored("world: rebuilt versions")
    kill = Fault(f"kill-{role}", 9, at_seconds=0.0, seconds=1.0, draw=0, choices=(point,))

    outcome = World(replace(scenario, faults=(*scenario.faults, kill))).play()

    assert outcome.broken is None
    assert outcome.branches[f"a {role} is killed: {point}"]


def spin():
    while True:
        pass


@pytest.mark.parametrize("hang", [spin, threading.Event().wait])
def test_a_process_that_hangs_is_interrupted(hang, monkeypatch):
    async def run_syncer(*_):
        left_seconds, repeat_seconds = signal.getitimer(signal.ITIMER_REAL)
        assert left_seconds and repeat_seconds
        signal.setitimer(signal.ITIMER_REAL, 0.01)
        hang()

    monkeypatch.setattr("replay.world.cluster.run_syncer", run_syncer)
    world = World(stored("world: small"))
    assert world.play().broken.invariant == "time limit"
    assert any("in run_syncer" in line for line in world.cluster.log)


def test_a_seed_fails_at_its_time_limit_and_is_not_played_again(tmp_path, monkeypatch):
    monkeypatch.setattr("replay.world.world.SEED_SECONDS_MAX", 0.0)
    result = simulate("--seed", "3", "--dir", str(tmp_path))
    assert result.exit_code == 1 and "seed 3 did not end within 0 s" in result.stdout
    assert "looking for" not in result.stderr and (tmp_path / "seed-3" / "world.log").exists()


@pytest.mark.long
def test_a_named_fault_that_the_seed_cannot_have_is_reported():
    seed = str(first_drawn(lambda each: not each.mergers and each.rules < 3).seed)
    assert "has no fault kill-merger" in simulate("--seed", seed, "--faults", "kill-merger").stderr


@pytest.mark.long
def test_a_saved_run_verifies(tmp_path):
    world = World(stored("world: two mergers, no retention"))
    merges = world.play().merges
    report = verify_run(find_source(save_record(world, tmp_path)), 1, ignore_progress)
    assert (report.first_difference, report.merges_checked) == (None, merges)


@pytest.mark.long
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


@pytest.mark.long
@pytest.mark.parametrize("option", ["--faults", "--hardships"])
def test_a_named_fault_is_injected_even_if_the_seed_does_not_draw_it(option):
    seed = first_drawn(
        lambda each: not (each.faults or each.fork) and each.run.end == EndConfig(), merges=5
    ).seed
    result = simulate("--seed", str(seed), option, "churn", "--json")
    report = json.loads(result.stdout.splitlines()[-1])
    assert (report["ok"], report["branches"]["hardship churn"]) == (True, 1)
    assert "no run reached" not in result.stderr


def test_a_named_fault_that_is_due_after_the_end_is_reported(monkeypatch):
    late = replace(stored("world: small"), faults=(Fault("churn", 0, 1e6, 1.0, 0, ()),))
    monkeypatch.setattr("replay.world.campaign.draw_scenario", lambda *_: late)
    assert "no run reached the fault churn" in simulate("--seed", "0", "--faults", "churn").stderr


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
    seeds = range(2000) if full_size else range(1, 5)
    campaign = run_campaign(seeds, None, tmp_path, 2, ignore_progress, MERGES)
    assert (campaign.seeds, campaign.failed, campaign.missed) == (len(seeds), [], ())


def test_an_acknowledged_record_that_is_gone_at_the_end_is_named():
    world = World(draw_scenario(0, (), 1))
    world.cluster.server.acknowledged[b"another record"] = 2

    assert "an acknowledged record is missing" in str(world.play().broken)
