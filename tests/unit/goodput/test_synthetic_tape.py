"""`replay goodput --tape`, and how the other commands read its output."""

from __future__ import annotations

from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from decodiloco.config import load_config
from decodiloco.config.changes import with_chosen_limits
from decodiloco.errors import ConfigInvalid
from decodiloco.merge.model_digest import model_digest
from decodiloco.merge.outer_steps.registry import with_chosen_outer
from decodiloco.process.progress import ignore_progress
from decodiloco.protocol.bandwidth import network_load
from decodiloco.protocol.pace import pacing_step_seconds
from decodiloco.training.gpt import build_gpt
from replay.cli import app
from replay.errors import Unwritable
from replay.goodput.synthetic_cluster import HEADER_BYTES, SyntheticCluster
from replay.goodput.synthetic_tape import synthetic_records, write_synthetic
from replay.state.rebuild import opening_event, read_opening, state_at
from replay.tape.source import find_source
from replay.verify.verification import verify_run
from streams.errors import Failure
from streams.events import FragmentMerged
from tests.support.invoke import invoke, invoke_json
from tests.support.line_runs import final_state

RUN = """
[run]
name = "synth"
fragments = 3
inner_steps = 6
learners_min = 2
[run.window]
step_seconds = 5.0
[run.model]
layers = 1
width = 16
heads = 2
context = 16
seed = 7
[run.training]
batch_sequences = 4
[run.end]
tokens = 3840
[here]
store = "memory://nowhere"
"""
CLUSTER = SyntheticCluster((5.0, 5.0))
replay, replay_json = partial(invoke, app), partial(invoke_json, app)


@pytest.fixture
def config(tmp_path: Path) -> Path:
    path = tmp_path / "run.toml"
    path.write_text(RUN, encoding="utf-8")
    return path


@pytest.fixture
def folder(tmp_path: Path, config: Path) -> Path:
    write_synthetic(tmp_path / "run", load_config(config).run, CLUSTER, seed=3)
    return tmp_path / "run"


def test_the_folder_has_the_tape_and_the_real_initial_parameters(tmp_path, config):
    run = load_config(config).run
    written = write_synthetic(tmp_path / "run", run, CLUSTER, seed=3)

    source = find_source(tmp_path / "run")
    envelopes = list(source.envelopes())
    store = source.open_store(opening_event(envelopes[0], source))
    opening = read_opening(store, opening_event(envelopes[0], source))
    store.close()
    budgeted = opening.run.retention.model_dump(include={"budget_mb", "history_mb", "keep_merges"})
    retention = run.retention.model_copy(update=budgeted)
    expected = with_chosen_outer(with_chosen_limits(run))
    assert opening.run == expected.model_copy(update={"retention": retention})
    assert [e.digest for e in envelopes] == [
        e.digest for e in synthetic_records(opening, CLUSTER, seed=3)
    ]
    assert written.events == len(envelopes) and written.digest == envelopes[-1].digest.hex()
    assert written.lives == 2 and 0.9 < written.goodput <= 1.05
    first = state_at(tmp_path / "run", position=1)
    parameters = first.parameters()
    first.close()
    live = {
        name: tensor.detach().numpy() for name, tensor in build_gpt(run.model).named_parameters()
    }
    expected = [(name, live[name]) for name in sorted(parameters)]
    assert model_digest(opening.layout, parameters.items()) == model_digest(
        opening.layout, expected
    )


def test_a_merge_names_a_patch_of_the_size_of_a_delta_and_its_residual(folder):
    events = [envelope.event for envelope in find_source(folder).envelopes()]
    merge = next(each for each in events if isinstance(each, FragmentMerged))
    offer = events[merge.contributions[0] - 1]

    assert (merge.patch.codec, merge.patch.bytes) == ("q4", offer.manifest.bytes)
    assert (merge.parameters.codec, merge.residual.codec) == ("fp32", "bf16")
    assert merge.parameters.bytes - HEADER_BYTES == 2 * (merge.residual.bytes - HEADER_BYTES)


def test_the_commands_read_the_tape_and_report_it_as_synthetic(folder):
    assert "left (finished)" in replay("show", folder)
    assert replay_json("state", folder)["tokens"] >= 3840
    report = replay_json("verify", folder, "--invariants")
    assert report["ok"] and report["synthetic"] and report["merges_checked"] == 0
    assert report["merges"] > 0 and report["bytes_checked"] > 0
    assert "merged from these bytes" not in report["invariants"]
    assert report["invariants"]["fates add up"] > 0
    assert "SYNTHETIC" in replay("verify", folder)


def test_verify_detects_a_missing_initial_fragment(folder):
    fragment = next((folder / "store" / "synth" / "global" / "f1").iterdir())
    fragment.unlink()
    assert not verify_run(find_source(folder), 1, ignore_progress).ok


def test_a_tape_is_never_overwritten(folder, config):
    run = load_config(config).run
    with pytest.raises(ConfigInvalid, match="choose another folder"):
        write_synthetic(folder, run, CLUSTER, seed=3)
    with pytest.raises(Unwritable):
        write_synthetic(config / "run", run, CLUSTER, seed=3)


def test_the_tape_depends_on_the_seed_and_the_failure_count(tmp_path, config):
    config.write_text(RUN.partition("[here]")[0], encoding="utf-8")  # it needs no store
    options = ("--learners", "2", "--chips", "600000", "--run", config)
    plain = replay_json("goodput", *options, "--tape", tmp_path / "a")
    again = replay_json("goodput", *options, "--tape", tmp_path / "b")
    other = replay_json("goodput", *options, "--tape", tmp_path / "c", "--seed", "1")
    assert plain["digest"] == again["digest"] != other["digest"]
    assert plain["inner_steps"] == 30 and plain["big_steps"] == 1
    assert plain["tokens"] >= 3840 and 50 < plain["goodput"] < 101

    more = replay_json("goodput", *options, "--tape", tmp_path / "d", "--failures", "12")
    assert more["big_steps"] == pytest.approx(12 * 52.6 / (30 * 5.0), rel=0.01)


def test_the_scavenging_trace_is_scaled_to_the_length_of_the_run(tmp_path, config):
    options = ("--learners", "2", "--scavenge", "work", "--run", config)
    days = ("--set", "scavenging.budget_days=2", "--set", "scavenging.extra=2")
    summary = replay_json("goodput", *options, *days, "--tape", tmp_path / "a")
    assert summary["lives"] == 2 + 2 * 2
    assert summary["goodput"] > 110


def test_a_line_has_the_same_load_on_a_tape_whatever_the_size_of_its_model(tmp_path, config):
    config.write_text(RUN.replace("width = 16", "width = 128"), encoding="utf-8")
    line = ("parameters=1e9", "up_mbits=270", "down_mbits=540", "learners=1")
    settings = [word for each in line for word in ("--set", f"line.{each}")]
    folder = tmp_path / "run"

    replay("goodput", "--learners", "2", "--tape", str(folder), "--run", str(config), *settings)

    source = find_source(folder)
    records = list(source.envelopes())
    with closing(source.open_store(opened := opening_event(records[0], source))) as store:
        state = final_state(read_opening(store, opened), records)
    load = network_load(state, state.learners["l01"], pacing_step_seconds(state))
    assert (load.up, load.down) == pytest.approx((0.5, 0.25), rel=0.1)
    assert state.learners["l00"].line is None


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--failures", "3"), "require --tape"),
        (("--tape", "x", "--run", "RUN", "--table"), "cannot be combined with --table"),
        (("--tape", "x", "--run", "RUN", "--learners", "1"), "run.quorum and run.learners_min"),
        (("--tape", "x", "--run", "RUN", "--set", "sync.quorum=2"), "run synth has 1"),
        (("--tape", "x", "--run", "RUN", "--set", "sync.carry=false"), "run synth has True"),
        (("--set", "line.up_mbits=20"), "set line.parameters"),
        (("--tape", "x", "--run", "RUN", "--set", "costs.failing_step=lost"), "always kept"),
        (("--tape", "x", "--run", "RUN", "--scavenge", "work", "--failures", "3"), "no chips fail"),
        (("--tape", "x", "--run", "RUN", "--days", "3"), "cannot be combined with --days"),
        (("--tape", "x", "--run", "RUN", "--seeds", "2"), "cannot be combined with --days"),
        (("--tape", "x", "--run", "nothing.toml"), "nothing.toml"),
    ],
)
def test_invalid_options_exit_with_code_2_and_write_nothing(
    arguments, message, tmp_path, config, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(Failure, match=message) as caught:
        replay("goodput", *(str(config) if each == "RUN" else each for each in arguments))
    assert caught.value.exit_code == 2
    assert not (tmp_path / "x").exists()
