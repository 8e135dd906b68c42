"""The overlap, H and lost work that `doctor` derives from transfer times."""

import pytest

from decodiloco.config import RunConfig
from decodiloco.operate.doctor import network_needs


def run_of(**settings: object) -> RunConfig:
    return RunConfig.model_validate({"name": "trial", "window": {"step_seconds": 1.0}, **settings})


@pytest.mark.parametrize(
    ("upload_seconds", "download_seconds", "overlap"), [(0.0, 0.0, 2), (1.0, 1.0, 4), (3, 3, 8)]
)
def test_the_overlap_leaves_one_step_of_slack(upload_seconds, download_seconds, overlap):
    needs = network_needs(run_of(fragments=24, inner_steps=24), upload_seconds, download_seconds)
    assert needs.overlap_needed == overlap


@pytest.mark.parametrize(
    ("upload_seconds", "steps"),
    [(0.0, 3), (1.0, 24), (4.0, 96)],  # bound by slack in the first case, else by transfer time
)
def test_the_smallest_h_leaves_time_to_transfer_each_fragment(upload_seconds, steps):
    run = run_of(fragments=24, inner_steps=24)
    needs = network_needs(run, upload_seconds, 0.0)
    assert needs.inner_steps_needed == needs.as_json()["inner_steps_needed"]
    assert (needs.inner_steps_needed, f"needed: {steps}" in needs.lines()[0]) == (steps, True)
    fits = network_needs(run_of(fragments=24, inner_steps=max(24, steps)), upload_seconds, 0.0)
    assert fits.overlap_needed <= fits.overlap_max


def test_overwriting_loses_the_time_from_copy_to_adoption():
    needs = network_needs(run_of(fragments=24, inner_steps=24), 1.0, 1.0)
    assert needs.lost_share == pytest.approx(3 / 24)


def test_carry_is_suggested_when_much_work_is_lost():
    lossy = network_needs(run_of(fragments=24, inner_steps=24), 1.0, 1.0)
    assert any("adoption.carry = true keeps it" in line for line in lossy.lines())
    fine = network_needs(run_of(fragments=24, inner_steps=240), 1.0, 1.0)
    assert not any("carry" in line for line in fine.lines())
    carrying = network_needs(
        run_of(fragments=24, inner_steps=24, adoption={"carry": True}), 1.0, 1.0
    )
    assert carrying.as_json()["lost_share"] == 0
    assert any("none, as adoption.carry is set" in line for line in carrying.lines())


def test_too_small_an_overlap_is_reported():
    needs = network_needs(run_of(fragments=24, inner_steps=24, window={"overlap": 1}), 1.0, 1.0)
    assert any("window.overlap is 1" in line for line in needs.lines())


def test_too_slow_a_network_is_reported():
    needs = network_needs(run_of(fragments=2, inner_steps=2), 5.0, 5.0)
    assert any("raise inner_steps" in line for line in needs.lines())
