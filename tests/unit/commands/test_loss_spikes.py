"""Spikes in the held-out loss: the rule, and what `status` says of them and of changes."""

import json
import random
from pathlib import Path

import pytest

from decodiloco.health.loss_spikes import LossSpike, SpikeDetector
from decodiloco.monitor.status.report import status_report
from decodiloco.monitor.status.rollback import ForkSource
from decodiloco.monitor.status.watch import format_report, problem_lines
from decodiloco.store.backends.memory import MemoryStore
from replay.page.finished_status import finished_status
from replay.tape.file import read_tape_file
from streams.events import EvaluationReported
from tests.support.forged_tapes import saved_run
from tests.support.steered_run import REASON, SpikedRun, view_of

ROOT = Path(__file__).parents[3]
FALLING = [5.4, 3.0, 2.5, 2.2, 2.1, 2.0]


def spikes_in(losses, every=6, detector=None, first=0):
    detector = detector or SpikeDetector(sudden_merges=24)
    for index, loss in enumerate(losses):
        detector.add(first + every * index, loss)
    return detector.spikes


@pytest.mark.parametrize(
    ("after", "spike"),
    [
        ([2.3], LossSpike(30, 2.0, 36, 2.3)),
        ([2.08, 2.16, 2.25, 2.24], LossSpike(30, 2.0, 48, 2.25)),
        ([3.0, 4.0, 2.9], LossSpike(30, 2.0, 42, 4.0, turned_step=48)),
        ([4.0, 2.9, 3.5], LossSpike(30, 2.0, 36, 4.0)),
        ([4.0, 2.9, 2.03, 1.9], LossSpike(30, 2.0, 36, 4.0, 42, recovered_step=48)),
    ],
)
def test_a_spike_begins_at_the_last_evaluation_before_the_rise(after, spike):
    assert spikes_in([*FALLING, *after]) == [spike]


def test_a_second_spike_is_found_after_the_first():
    assert [each.good_step for each in spikes_in([*FALLING, 4.0, 2.0, 1.9, 2.4])] == [30, 48]


@pytest.mark.parametrize(
    "losses",
    [
        pytest.param([2.0, 2.3, 1.9, 1.8], id="an early overshoot"),
        pytest.param([*FALLING, *(2.0 * 1.015**at for at in range(100))], id="overfitting"),
        pytest.param([0.5, 0.1, 0.03, 0.01, 0.03], id="near zero"),
        pytest.param([3.0, 3.4, 2.8, 2.7, 3.1, 2.6, 2.9], id="a noisy loss"),
    ],
)
def test_other_rises_are_no_spikes(losses):
    assert spikes_in(losses) == []


def test_noise_of_two_percent_is_no_spike():
    for seed in range(50):
        draw = random.Random(seed)
        assert not spikes_in([(2 + 3 / (1 + at)) * draw.gauss(1, 0.015) for at in range(200)])


@pytest.mark.parametrize(
    ("is_reward", "reward"),
    [
        pytest.param(False, lambda draw, at: draw.gauss(0.2 + at / 200, 0.04), id="positive"),
        pytest.param(False, lambda draw, at: (at > 1 and draw.random() < 0.5) / 8, id="often 0"),
        pytest.param(True, lambda draw, at: draw.gauss(at / 100 - 3, 0.3), id="negative"),
    ],
)
def test_the_noise_of_a_reward_is_no_spike_but_its_collapse_is(is_reward, reward):
    for draw in map(random.Random, range(20)):
        losses = [-reward(draw, at) for at in range(60)]

        found = spikes_in([*losses, losses[-1] + 8], 4, SpikeDetector(16, is_reward=is_reward))

        assert [each.peak_step for each in found] == [240]


def test_a_rate_that_is_warmed_up_again_may_raise_the_loss_more():
    detector = SpikeDetector(sudden_merges=24)
    spikes_in(FALLING, detector=detector)
    detector.expect_rise()
    assert not spikes_in([2.2, 2.35, 2.3], detector=detector, first=36)


def test_losses_that_are_late_or_of_another_text_are_not_compared():
    detector = SpikeDetector(sudden_merges=24)
    for step, loss in enumerate(FALLING):
        detector.add(step, loss, b"a")
    detector.add(1, 3.0, b"a")
    detector.add(9, 4.0, b"b")
    assert detector.spikes == []


def test_no_curve_of_the_study_or_of_a_golden_tape_has_a_spike():
    lines = (ROOT / "docs/explanation/study/results.jsonl").read_text().splitlines()
    curves = [[loss for _, loss in json.loads(line).get("losses", ())] for line in lines]
    for tape in (ROOT / "tests/golden/tapes").glob("*.tape"):
        events = (each.event for each in read_tape_file(tape))
        curves.append([each.loss for each in events if isinstance(each, EvaluationReported)])
    assert sum(len(curve) > 4 for curve in curves) > 90
    assert [curve for curve in curves if spikes_in(curve)] == []


def test_status_gives_the_command_that_rolls_back_to_a_kept_state():
    view = view_of(SpikedRun(MemoryStore("spiked")).play(), last_step=6)

    report = status_report(view, {}, 0.0, source=ForkSource("runs/real", [(0, 0), (2, 3), (5, 6)]))

    problems = [each for each in report["problems"] if each["kind"] == "loss_spike"]
    assert problem_lines(problems) == [
        "WARNING    the validation loss has spiked: 2 at merge 4, the last good one, to 4 at merge "
        "5; the nearest kept state is at merge 3",
        "  to do    roll back with `decodiloco fork runs/real --name real-from-3 --at-merge 3 "
        "--skip-data-until end`",
    ]


def test_a_finished_run_shows_its_recovered_spike_and_its_changes_as_notes(tmp_path):
    saved_run(tmp_path, SpikedRun)

    report = finished_status(str(tmp_path))

    lines = format_report(report)
    assert (report["phase"], report["problems"]) == ("closed", [])
    assert lines[4].endswith("to 4 at merge 5; recovered at merge 7")
    assert lines[5].endswith(f"fork {tmp_path} --name real-from-4 --at-merge 4 --skip-data-until 7")
    assert f"changed    from round 2 on, end.merges = 9, set by ada: {REASON}" in lines
    assert report["end_steps"] == 9
