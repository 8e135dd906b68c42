"""`replay state` rebuilds exactly what the live processes held and measured."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

from decodiloco.config import load_config
from decodiloco.merge.model_digest import model_digest
from decodiloco.store.formats.tensors import encode_tensors
from decodiloco.training import gpt
from decodiloco.training.evaluation import held_out_loss, load_parameters
from decodiloco.training.text.corpus import read_corpus
from replay.state.rebuild import read_opening
from replay.tape.source import find_source
from streams.envelope import Envelope
from streams.events import EvaluationReported, FragmentMerged, LearnerLeft, RunClosed, RunOpened
from streams.manifest import Manifest
from tests.support.forked import json_output, replay

LOSS_TOLERANCE = 1e-5  # relative

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def tape(finished_demo: Path) -> list[Envelope]:
    return list(find_source(finished_demo / "run.tape").envelopes())


def merges(tape: list[Envelope]) -> list[tuple[int, FragmentMerged]]:
    return [(each.position, each.event) for each in tape if isinstance(each.event, FragmentMerged)]


def rebuilt(folder: Path, step: int, path: Path) -> dict[str, object]:
    """Writes the model at a step to `path` and returns the JSON output."""
    done = replay("state", folder / "run.tape", "--step", step, "-o", path, "--json")
    return json_output(done)


def recorded(tape: list[Envelope], opening: tuple[Manifest, ...], step: int) -> list[Manifest]:
    """The manifest of each fragment's parameters as the tape has them after a step."""
    newest = list(opening)
    for _, merge in merges(tape)[:step]:
        newest[merge.fragment] = merge.parameters
    return newest


def test_the_state_before_a_merge_has_the_digest_that_the_live_syncer_recorded(finished_demo, tape):
    made = merges(tape)
    for position, merge in (made[0], made[1], made[len(made) // 2], made[-1]):
        done = replay("state", finished_demo, "--at", position - 1, "--json")

        report = json_output(done)
        assert (done.returncode, report["digest"]) == (0, merge.state_digest.hex())
        assert (report["position"], report["step"]) == (position - 1, merge.step - 1)


def test_the_model_at_a_step_has_the_digests_of_the_blobs_that_the_live_syncer_stored(
    finished_demo, tape, tmp_path
):
    source = find_source(finished_demo / "run.tape")
    opened = tape[0].event
    assert isinstance(opened, RunOpened)
    opening = read_opening(source.open_store(opened), opened)
    last = len(merges(tape))

    for step in (0, 1, 5, last // 2, last):
        path = tmp_path / f"{step}.safetensors"
        report = rebuilt(finished_demo, step, path)
        arrays = load_file(path)

        assert report["step"] == sum(report["versions"]) == step
        found = [
            encode_tensors(
                {
                    tensor.name: arrays.pop(tensor.name)
                    for tensor in opening.layout.tensors_of(fragment)
                },
                "fp32",
            ).manifest
            for fragment in range(opening.layout.fragments)
        ]
        assert found == recorded(tape, opening.fragments, step)
        assert not arrays, "the file holds the run's tensors and no others"


def test_the_model_at_a_step_has_the_loss_that_the_evaluator_recorded_for_it(
    finished_demo, tape, tmp_path
):
    run = load_config(finished_demo / "run.toml").run
    model = gpt.build_gpt(run.model)
    corpus = read_corpus(run.training, run.model.context)
    reports = [each.event for each in tape if isinstance(each.event, EvaluationReported)]
    threads = torch.get_num_threads()
    torch.set_num_threads(1)

    for report in reports:
        state = rebuilt(finished_demo, report.step, tmp_path / "model.safetensors")
        load_parameters(model, load_file(tmp_path / "model.safetensors"))
        loss = held_out_loss(model, corpus, run.training.evaluate_tokens)

        assert (corpus.digest, state["versions"]) == (report.dataset_digest, list(report.versions))
        assert loss == pytest.approx(report.loss, rel=LOSS_TOLERANCE)

    torch.set_num_threads(threads)
    assert len(reports) >= 3
    assert (reports[0].step, reports[-1].step) == (0, len(merges(tape)))
    assert reports[-1].loss < reports[0].loss


def test_the_last_model_is_the_one_that_every_learner_left_with(finished_demo, tape, tmp_path):
    (closed,) = [each.event for each in tape if isinstance(each.event, RunClosed)]
    leaves = [each.event for each in tape if isinstance(each.event, LearnerLeft)]
    opened = tape[0].event
    assert isinstance(opened, RunOpened)
    opening = read_opening(find_source(finished_demo).open_store(opened), opened)

    rebuilt(finished_demo, closed.step, tmp_path / "model.safetensors")
    arrays = load_file(tmp_path / "model.safetensors")

    digest = model_digest(opening.layout, arrays.items())
    assert all(np.isfinite(array).all() for array in arrays.values())
    assert [closed.digest, *(each.digest for each in leaves)] == [digest] * 3
