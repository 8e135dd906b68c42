"""What a run says of the weights and files that its scripts end with."""

import os
import warnings
from collections import Counter
from copy import deepcopy
from functools import partial
from itertools import count

import pytest
import torch

from decodiloco.launch.final_weights import weights_lines, weights_values
from decodiloco.process.launch import Launch
from decodiloco.session.weights.overwrites import OverwriteWatch
from tests.parity.virtual import VirtualRun
from tests.scripts.test_evaluations import script

DIFFER = "so the scripts ended with different weights"


def ending(last_lines, process):
    model, evaluated = torch.nn.Linear(1, 1), []

    def evaluate(session):
        session.evaluate(float, 1)
        evaluated.append(deepcopy(model.state_dict()))

    def end(session):
        if last_lines == "best":  # another epoch's in each learner
            model.load_state_dict(evaluated[session.slot])
        elif last_lines == "own" or (last_lines == "first only" and not session.slot):
            model.weight.data += 1 + session.slot
        elif last_lines == "shared":
            model.weight.data += 1
        session._on_exit(None)

    script(evaluate, process, end, model)


@pytest.mark.parametrize(
    ("last_lines", "differ", "private"),
    [
        ("nothing", False, []),
        ("shared", False, []),
        ("best", True, []),
        ("first only", True, []),
        ("own", True, ["a", "b"]),
    ],
)
def test_only_different_weights_that_were_never_evaluated_get_a_warning(
    last_lines, differ, private, tmp_path
):
    run = VirtualRun(2)
    run.launches = {id_: {"stage_file": str(tmp_path / f"{id_}.stage")} for id_ in "ab"}

    run.play(partial(ending, last_lines))

    values = weights_values({id_: Launch(**each).stages() for id_, each in run.launches.items()})
    assert values == {"scripts_weights_differ": differ, "private_weights": private}
    text = "".join(weights_lines({"other_weights": ["a"], **values}))
    assert (DIFFER in text, "WARNING" in text) == (differ and not private, bool(private))


def test_a_script_that_has_marked_no_weights_is_not_compared():
    done = {"a": Counter({"replaced": 1, "weights:1": 1}), "b": Counter(stopped=1)}

    assert weights_values(done) == {"scripts_weights_differ": False, "private_weights": []}


def warnings_of_turns(folder, turns, guarded=""):
    """Each turn is a learner and the file that it writes."""
    (logs := folder / "runs/train/logs").mkdir(parents=True)
    (folder / "out").mkdir()
    (folder / "old.pt").write_text("of an earlier run")
    watches, times = {id_: OverwriteWatch(logs) for id_ in "ab"}, count(1)
    for id_ in guarded:
        watches[id_].stop()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for id_, name in turns:
            watches[id_].begin_saving()
            (folder / name).write_text(id_)
            os.utime(folder / name, (0, next(times)))
            watches[id_].end_saving()
    return [str(each.message) for each in caught]


def test_learners_that_write_one_model_file_get_one_warning(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    [said] = warnings_of_turns(tmp_path, [(id_, "out/best.pt") for id_ in "abab"])

    assert "several learners write out/best.pt" in said


@pytest.mark.parametrize(
    ("turns", "guarded"),
    [
        ([("a", "a.pt"), ("b", "b.pt")] * 2, ""),
        ([("a", "old.pt"), ("b", "b.pt"), ("a", "old.pt")], ""),
        ([("a", "log.txt"), ("b", "log.txt")], ""),
        ([("a", "runs/train/x.pt"), ("b", "runs/train/x.pt")], ""),
        ([("a", "best.pt"), ("b", "best.pt")], "a"),
    ],
)
def test_other_writes_get_none(turns, guarded, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    assert warnings_of_turns(tmp_path, turns, guarded) == []
