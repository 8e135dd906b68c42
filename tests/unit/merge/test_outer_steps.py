"""The interface of outer steps, tried with the example of docs/how-to/outer-step.md."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from typer.testing import CliRunner

import replay
from decodiloco.config import OuterConfig
from decodiloco.errors import Disagreement
from decodiloco.merge.outer_steps import registry
from decodiloco.merge.self_test import check_outer_step
from decodiloco.process.progress import ignore_progress
from replay.cli import app
from replay.retrain.merged_model import tensors_of
from replay.tape.source import find_source
from replay.verify.verification import verify_run
from replay.world.campaign import save_record
from replay.world.case import draw_scenario
from replay.world.world import World
from tests.support.merge_orders import FragmentBench, tensor
from tests.support.outer_adam import ADAM
from tests.tidy.repository import ROOT


@pytest.fixture
def adam(monkeypatch):
    monkeypatch.setattr(registry, "OUTER_STEPS", [*registry.OUTER_STEPS, ADAM])


def test_the_page_shows_the_step_that_is_tested():
    _, code = (ROOT / "tests/support/outer_adam.py").read_text().split("\n\n", 1)

    assert code in (ROOT / "docs/how-to/outer-step.md").read_text()


@pytest.mark.parametrize("has_kernels", [False, True])
@pytest.mark.parametrize("step", registry.OUTER_STEPS, ids=lambda step: step.name)
def test_each_step_gives_its_known_answer(step, has_kernels):
    check_outer_step(step, has_kernels)
    with pytest.raises(Disagreement, match=f"{step.name} gave {step.known_answer}"):
        check_outer_step(replace(step, known_answer=""), has_kernels)


def test_a_state_that_is_assigned_is_stored_like_one_changed_in_place():
    def apply(update):
        for parameter, gradient, state in update.tiles():
            copies = {name: each.copy() for name, each in state.items()}
            tiles = [(parameter, gradient, copies)]
            ADAM.apply(SimpleNamespace(settings=update.settings, tiles=tiles.copy))
            state.update(copies)

    check_outer_step(replace(ADAM, apply=apply), has_kernels=False)  # raises for other bits


def test_a_step_gets_back_its_state_by_name(adam):
    bench = FragmentBench("adam", (tensor("w", (300_000,)),))
    deltas = {"a": {"w": np.full(300_000, 0.25, np.float32)}}
    first = bench.order(deltas, step="adam", mu=0.5, options=(("beta2", 0.75),), norm_clip=None)

    second = bench.merge(bench.following(first, bench.merge(first), deltas))

    state = {name: set(each) for name, each in tensors_of(second.momentum).items()}
    assert state == {"w": {0.25 * (1 - 0.5**2)}, "~square/w": {0.25**2 * (1 - 0.75**2)}}


def test_a_run_with_an_added_step_verifies_and_names_what_is_unchecked(adam, tmp_path):
    scenario = draw_scenario(95, merges=8, faults=())
    run = scenario.run.model_copy(update={"outer": OuterConfig(method="adam")})
    world = World(replace(scenario, run=run, rules=4, mergers=("merger-1",)))

    assert world.play().broken is None

    save_record(world, tmp_path)
    assert verify_run(find_source(tmp_path / "run.tape"), 1, ignore_progress).ok
    printed = CliRunner().invoke(app, ["verify", str(tmp_path / "run.tape"), "--invariants"])
    assert printed.exit_code == 0
    assert "UNCHECKED: merged from these bytes: the outer step adam" in printed.stdout
    state = replay.state_at(str(tmp_path / "run.tape"))
    assert state.momentum().keys() == state.parameters().keys()
