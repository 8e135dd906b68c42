"""The driver's table and versions, and the callbacks alone and under Lightning's other name."""

import json
import re
import sys
import warnings
from pathlib import Path

import pytest

from decodiloco.integrations import driver
from decodiloco.integrations.driver import TESTED_VERSIONS, TRANSITIONS, Phase, TrainerDriver
from streams.events import EvaluationReported, RunClosed
from tests.lowest.pins import lowest, requirements
from tests.scripts.ordinary import EXAMPLES, ordinary_script
from tests.tidy.programs import output_of
from tests.tidy.repository import ROOT, text_of
from tests.trainers.observed import Example

FOOTPRINT, USES = (str(Path(__file__).with_name(name)) for name in ("footprint.py", "uses.py"))
IMAGES = ("--images", "192", "--epochs", "2")


def test_each_transition_is_a_method_and_each_phase_of_a_run_is_reached():
    reached = {phase for moves in TRANSITIONS.values() for phase in moves.values()}

    assert all(callable(getattr(TrainerDriver, call)) for call in TRANSITIONS)
    assert reached == {*Phase} - {Phase.ALONE, Phase.IDLE}


@pytest.mark.parametrize(("config", "phase"), [("run.toml", "IDLE"), (None, "ALONE")])
def test_a_call_out_of_order_is_a_bug(config, phase):
    with pytest.raises(AssertionError, match=f"`before_batch` came in phase {phase}"):
        TrainerDriver(config, "a").before_batch()


def test_the_tested_versions_reach_from_the_lower_bound_to_the_pinned_one():
    def minor(name, pins):
        return tuple(map(int, re.search(rf"(?m)^{name}==(\d+)\.(\d+)", pins).groups()))

    bounds = "\n".join(filter(None, map(lowest, requirements("hf", "dev"))))
    pinned = text_of("constraints.txt")

    assert {
        name: (minor(name.removeprefix("pytorch_"), bounds), minor(name.replace("_", "-"), pinned))
        for name in ("lightning", "pytorch_lightning", "transformers", "trl")
    } == TESTED_VERSIONS


def test_only_a_version_outside_them_is_warned_of_and_only_once():
    (_, first), (major, last) = TESTED_VERSIONS["lightning"]
    inside = [f"{major}.{first}.0", f"{major}.{last}.99.post0", f"{major}.{last}.0rc1"]
    outside = [f"{major}.{first - 1}.9", f"{major}.{last + 1}.0.dev0", f"{major}.{last}0.0"]

    with warnings.catch_warnings(record=True, action="always") as caught:
        for version in 2 * (inside + outside):
            driver._warn_if_untested("lightning", version)

    assert [str(each.message).split()[2] for each in caught] == outside


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "arguments", "saved"),
    [
        ("train.py", IMAGES, "model.safetensors"),
        ("train_lightning.py", IMAGES, "model.safetensors"),
        ("train_transformers.py", ("--rows", "30"), "llama/model.safetensors"),
    ],
)
def test_a_script_alone_gives_the_same_bits_and_starts_nothing(
    tmp_path, pipe, name, arguments, saved
):
    (tmp_path / name).write_text(ordinary_script(name))
    plain, converted = tmp_path / "plain", tmp_path / "converted"

    for folder, script in ((plain, tmp_path / name), (converted, EXAMPLES / name)):
        Example(pipe, folder, 1, FOOTPRINT, str(script), *arguments).wait()

    steps = [
        [*map(json.loads, (x / "records").read_text().splitlines())] for x in (plain, converted)
    ]
    assert len(steps[0]) == 6 and steps[0] == steps[1]
    assert (plain / saved).read_bytes() == (converted / saved).read_bytes()
    assert (converted / "output").read_text().count("decodiloco: ") == 1


@pytest.mark.long
def test_data_that_is_given_to_a_callback_is_trained_alone_too(tmp_path, pipe):
    Example(pipe, tmp_path / "alone", 1, USES, "own_data").wait()


@pytest.mark.long
def test_a_trainer_reports_its_first_evaluation_and_its_bar_keeps_its_total(run, pipe):
    run.configure(fragments=2, inner_steps=2)
    run.start_syncer()

    Example(pipe, run.folder / "a", 1, USES, "evaluated_at_start", run.path).wait()

    steps = [each.step for each in run.events_of(EvaluationReported)]
    assert (steps[0], steps[-1]) == (0, run.events_of(RunClosed)[0].step)


@pytest.mark.long
def test_pytorch_lightning_trains_without_its_twin(run, monkeypatch):
    run.configure(fragments=2, inner_steps=2)
    run.start_syncer()
    monkeypatch.setenv("PYTHONPATH", str(ROOT))

    output_of(sys.executable, USES, "other_package", run.path, cwd=run.folder)

    assert run.events_of(EvaluationReported)[-1].step == run.events_of(RunClosed)[0].step
    assert (run.folder / "by-keyword.ckpt").exists()
