"""A short soak of real processes: nothing acknowledged is lost, and everybody ends alike."""

from __future__ import annotations

import json

import pytest

from tests.chaos.cluster import (
    run_python,
)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_cluster_that_was_hurt_and_healed_has_lost_nothing(tmp_path, full_size):
    folder = tmp_path / "soak"
    minutes = 2 if full_size else 0.9
    done = run_python("-m", "tests.chaos.soak", "--minutes", minutes, "--seed", 3, "--dir", folder)

    told = done.stdout + done.stderr
    report = json.loads((folder / "soak.json").read_text(encoding="utf-8"))
    assert sum(report["faults"].values()) >= 5, told
    # What depends on the machine, too, is measured by `make soak`, and is no test.
    missed = [each for each in report["figures"] if not each["met"] and not each["timed"]]
    assert missed == [], told
