"""`doctor` sizes a run without a server, a store or weights."""

import json
from dataclasses import replace

import pytest

from decodiloco.cli.program import app
from decodiloco.config import RunConfig
from decodiloco.operate.bandwidth_probe import MeasuredBandwidth
from decodiloco.operate.fragment_costs import FragmentCosts, sample_tensors
from decodiloco.operate.outlook import outlook_of
from decodiloco.operate.run_outline import estimate_outline
from decodiloco.operate.sizing import Hosts, sizing_of
from streams.errors import UsageError
from tests.support.invoke import invoke, invoke_json

RUN = RunConfig(name="trial")
COSTS = FragmentCosts(1, up_ns=4.0, down_ns=6.0, merge_ns=40.0)
HOSTS = Hosts(learners=4, ranks=8, threads=1, cores=32, step_seconds=2.0)
# In a cycle, with 500 merges kept: checkpoints of a tenth of the deltas' bytes, and 0.77 sweeps.
DELETIONS = 4 * 0.0508 / 8.508 + 16 / (500 / 24)


def llama(folder, width, layers):
    shape = {"hidden_size": width, "intermediate_size": 3 * width, "num_hidden_layers": layers}
    (folder / "config.json").write_text(json.dumps({"model_type": "llama", **shape}))
    return str(folder)


@pytest.mark.parametrize("count", ["7e9", "7B", "7000 m", "7_000_000_000"])
def test_the_needs_follow_from_the_costs_of_one_fragment(count):
    found = sizing_of(estimate_outline(RUN, count, "bfloat16"), HOSTS, COSTS)

    expected = {
        "parameters": 7e9,
        "cycle_seconds": 48,
        "coding_seconds": 70 / 8,
        "merging_cores": 280 / 48,
        "shared_cycle_seconds": 48,
        "up_mbit": 7000 * 0.508 * 8 / 48,
        "store_write_mbit": 7000 * (0.508 + 10 / 8) * 8 / 48,
        "memory_bytes": 2.2 * 14e9,
        "further_learner_bytes": 7.5 * 0.508 * 7e9,
        "written_bytes_per_day": 1800 * 7e9 * (5.4 * 0.508 + 10 / 8),
        "downloaded_bytes_per_day": 1800 * 7e9 * 8 * 0.508,
        "read_requests_per_day": 1800 * 24 * 8 * 18 + 8640 + 4 * 1800 * DELETIONS,
        "list_requests_per_day": 2 * 8640 + 1800 * (6 * DELETIONS + 2 * 16 / (500 / 24)),
        "delete_requests_per_day": 1800 * DELETIONS,
        "mergers": 0,
    }
    assert {key: found[key] for key in expected} == pytest.approx(expected, rel=0.002)


@pytest.mark.parametrize(
    ("hosts", "write_rate", "bound", "seconds", "shared", "mergers"),
    [
        ({"ranks": 1}, 1e12, "coding", 70, 70, 0),
        ({"cores": 2}, 1e12, "merging", 140, 336, 3),
        ({}, 3.021e8, "storing", 87.8, 91.85, 0),
    ],
)
def test_the_slowest_part_sets_the_cycle(hosts, write_rate, bound, seconds, shared, mergers):
    found = sizing_of(estimate_outline(RUN, "7e9"), replace(HOSTS, **hosts), COSTS, write_rate)

    assert (found["cycle_bound"], found["mergers"]) == (bound, mergers)
    cycles = found["cycle_seconds"], found["shared_cycle_seconds"]
    assert cycles == pytest.approx((seconds, shared), rel=0.002)


def test_the_forecast_of_a_line_counts_coding_and_merging():
    outline, line = estimate_outline(RUN, "7e9"), MeasuredBandwidth(1e9, 1e9, 0.0, 0.0)

    outlook = outlook_of(outline, line, 0.0, 2.0, None, sizing_of(outline, HOSTS, COSTS))

    assert outlook.speeds.fixed_seconds == pytest.approx((70 / 8 + 280 / 32) / 24, rel=0.002)


def test_the_sample_of_a_large_model_is_bounded_and_has_its_columns(tmp_path):
    layout = estimate_outline(RUN, llama(tmp_path, 8192, 80)).layout

    sample = sample_tensors(layout)

    assert sum(each.elements for each in layout.tensors) > 70e9
    assert 2**27 < 4 * sum(each.elements for each in sample) < 160e6
    kinds = [{(each.shape[1:], each.is_hidden) for each in x} for x in (sample, layout.tensors)]
    assert kinds[0] == kinds[1]


@pytest.mark.parametrize("model", ["0", "12", "1e99", "1e999"])
def test_an_absurd_count_is_refused(model):
    with pytest.raises(UsageError, match="expected 1e3 to 1e13"):
        estimate_outline(RUN, model)


@pytest.mark.parametrize("codec", ["q4", "fp32"])
def test_a_count_needs_no_config(tmp_path, monkeypatch, codec):
    monkeypatch.chdir(tmp_path)
    options = ("--model", "1e5", "--learners", 3, "--set", f"codecs.delta={codec}")

    report = invoke_json(app, "doctor", *options)

    assert report["ok"] and report["sizing"]["learners"] == 3
    assert min(report["sizing"]["measured"].values()) > 0
    assert list(tmp_path.iterdir()) == []


def test_a_config_is_sized_offline_and_compared_with_this_machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run.toml").write_text('[run]\nname = "big"\nretention.budget_mb = 1000000000\n')

    text = invoke(app, "doctor", "--offline")

    assert "the built-in decoder" in text
    assert "too small: " in text and "store: the run needs" in text
    assert [each.name for each in tmp_path.iterdir()] == ["run.toml"]
