"""A short soak: nothing acknowledged is lost, and all learners end with the same model."""

from __future__ import annotations

import json

import pytest

from tests.support.forked import run_forked

SEED = 2440  # begins with five faults, among them 403s, a full NATS disk and a NaN loss


@pytest.mark.long
def test_a_cluster_loses_nothing_under_random_faults(tmp_path, full_size):
    folder = tmp_path / "soak"
    minutes = 2 if full_size else 0.9
    done = run_forked(
        "tests.chaos.soak", "--minutes", minutes, "--seed", SEED, "--dir", folder, timeout=590
    )

    output = done.stdout + done.stderr
    report = json.loads((folder / "soak.json").read_text(encoding="utf-8"))
    assert sum(report["faults"].values()) >= 5, output
    assert sum("validation loss" in each["name"] for each in report["figures"]) == 2, output
    # Timed figures depend on the machine; `make soak` reports them.
    missed = [each for each in report["figures"] if not each["met"] and not each["timed"]]
    assert missed == [], output
