"""Spikes in a learner's training loss: the last clean merge, and who reports it."""

import math
import random

import pytest

from decodiloco.health.incidents import find_incidents
from decodiloco.health.learner_spikes import LearnerSpikeDetector
from decodiloco.health.loss_spikes import LossSpike
from decodiloco.launch.progress import RunProgress
from decodiloco.launch.summary import summarize
from decodiloco.launch.summary_text import summary_lines
from decodiloco.monitor.status.report import status_report
from decodiloco.monitor.status.view_codec import decode_view, encode_view
from decodiloco.store.backends.memory import MemoryStore
from replay.page.moments import plain_moment, recorded_status
from streams.value import replace
from tests.support.builders import joined, offered
from tests.support.steered_run import MislabelledRun, view_of

CALM = [0.4, 0.5] * 10
BAD = [9.0, 3.0, 2.0, 3.0]


@pytest.fixture(scope="module")
def run():
    return MislabelledRun(MemoryStore("mislabelled")).play()


def detector_of(left_out=(), device="cpu", **curves):
    """The n-th loss of each learner goes into merge n, unless n is `left_out`."""
    detector = LearnerSpikeDetector(related_merges=16)
    detector.add_join(joined("b", fingerprint=f"x86_64, device {device}, rules 1"))
    for step, losses in enumerate(zip(*curves.values(), strict=True), 1):
        for learner, loss in zip(curves, losses, strict=True):
            delta = offered(learner, learner_step=6 * step, loss=loss)
            detector.add_delta(delta, step - 1)
            detector.add_merge(step, [] if step in left_out else [delta])
    return detector


def found(detector, *spikes):
    incidents = find_incidents(detector, spikes)
    return [("".join(each.learners), each.clean_step, each.recovered_step) for each in incidents]


@pytest.mark.parametrize(
    ("losses", "incidents"),
    [
        pytest.param(BAD, [("b", 20, None)], id="lasting"),
        pytest.param([9.0, 0.4, *BAD], [("b", 20, None)], id="lucky batch"),
        pytest.param([0.6, 0.65, *BAD], [("b", 20, None)], id="gradual"),
        pytest.param([9.0, 2.0, 0.65, 0.6], [("b", 20, None)], id="the model adapts"),
        pytest.param(BAD + CALM, [("b", 20, 25)], id="recovered"),
        pytest.param(BAD + CALM[:10] + BAD, [("b", 20, None)], id="relapse"),
        pytest.param(BAD + CALM + BAD, [("b", 20, 25), ("b", 44, None)], id="twice"),
        pytest.param([9.0, 9.0, *CALM], [], id="two hard batches"),
    ],
)
def test_the_last_clean_merge_precedes_the_first_suspect_delta(losses, incidents):
    assert found(detector_of(b=CALM + losses)) == incidents


def test_only_a_merged_delta_spoils_the_model():
    assert found(detector_of(b=CALM + BAD, left_out=(21, 22))) == [("b", 22, None)]
    assert found(detector_of(b=CALM + BAD, left_out=range(21, 25))) == []


def test_the_late_loss_of_a_gpu_makes_one_more_delta_suspect():
    assert found(detector_of(b=CALM + BAD, device="cuda")) == [("b", 19, None)]


def test_fragments_of_one_step_count_once():
    detector = detector_of(b=CALM)
    for fragment in range(6):
        detector.add_delta(offered("b", fragment=fragment, learner_step=999, loss=9.0), 20)
    assert detector.groups == []


@pytest.mark.parametrize(
    "loss",
    [
        pytest.param(lambda draw: draw.expovariate(1), id="small batches"),
        pytest.param(lambda draw: draw.lognormvariate(-3, 2), id="near zero"),
        pytest.param(lambda draw: draw.gauss(0, 1), id="reward"),
        pytest.param(lambda draw: 0.0, id="placeholder"),
        pytest.param(lambda draw: math.nan, id="no loss"),
    ],
)
def test_noise_is_no_incident(loss):
    draw = random.Random(0)
    assert found(detector_of(b=[loss(draw) for _ in range(2000)])) == []


def test_three_unlucky_batches_of_a_low_loss_are_no_incident_but_five_bad_ones_are():
    # Measured on a healthy classifier with batches of 16, and 2 % of its labels wrong.
    early = [0.66, 0.63, 0.59, 0.5, 0.46, 0.55, 0.57, 0.33, 0.39, 0.22]
    low = [0.26, 0.13, 0.11, 0.13, 0.09, 0.03, 0.12, 0.04, 0.09, 0.07]

    assert found(detector_of(b=[*early, *low, 0.3, 0.53, 0.89, 0.07])) == []
    assert found(detector_of(b=[*early, *low, *[0.89] * 5])) == [("b", 20, None)]


def test_the_learner_whose_loss_rose_first_is_named_first():
    assert found(detector_of(a=[*CALM, 0.4, *BAD], b=[*CALM, *BAD, 3.0])) == [("ba", 20, None)]


@pytest.mark.parametrize(
    ("good", "risen", "incidents"),
    [
        (24, 30, [("b", 20, None)]),
        (5, 30, [("b", 20, None)]),
        (12, 18, [("b", 12, None)]),
        (60, 66, [("b", 20, 25), ("", 60, None)]),
    ],
)
def test_a_validation_spike_joins_the_incident_that_it_is_near(good, risen, incidents):
    spike = LossSpike(good, 0.5, risen, 2.0, risen_step=risen)
    assert found(detector_of(b=CALM + BAD + CALM), spike) == incidents


def test_data_is_skipped_until_the_validation_loss_has_turned_too():
    spike = LossSpike(24, 0.5, 30, 2.0, turned_step=38, risen_step=30)
    [incident] = find_incidents(detector_of(b=CALM + BAD + CALM), [spike])
    assert incident.data_step == 38


def test_a_spike_ends_when_the_run_goes_on_without_its_learner(run):
    detector = detector_of(b=CALM + BAD)
    learner = run.state.learners["b"]

    detector.end_absent(50, {"b": replace(learner, status="live")})
    assert found(detector) == [("b", 20, None)]
    detector.end_absent(51, {"b": replace(learner, status="lost")})
    assert found(detector) == [("b", 20, 24)]


def test_status_has_one_problem_whichever_losses_have_spiked(run):
    view = view_of(run, last_step=27)
    advice = (
        "roll back with `decodiloco fork RUN --name real-from-22 --at-merge 22 "
        "--skip-data-until end`"
    )

    before = recorded_status(view)
    view.loss_spikes.add(24, 2.0)
    view.loss_spikes.add(27, 4.0)
    after = recorded_status(view)

    for report, kind in ((before, "training_loss_spike"), (after, "loss_spike")):
        problems = [each for each in report["problems"] if "spike" in each["kind"]]
        assert [(each["kind"], each["advice"]) for each in problems] == [(kind, advice)]
    assert [(each["good_step"], each["fork_step"]) for each in after["spikes"]] == [(24, 22)]


def test_the_summary_and_a_keyframe_of_the_dashboard_say_the_same(run):
    progress = RunProgress(run.opening)
    for envelope in run.tape:
        progress.apply(envelope, 0.0)
    view = decode_view(run.opening, encode_view(view_of(run, last_step=26)))
    for envelope in run.tape[view.state.position :]:
        view.apply(envelope)

    lines = summary_lines(summarize(progress, "my run"))
    [shown] = plain_moment(view, status_report(view, {}, 0.0))["incidents"]

    assert shown["text"].startswith("learner b's training loss rose from 4 to 9 after its step ")
    assert shown["text"].endswith("the last clean merge is 22; recovered at merge 28")
    assert lines[lines.index(f"WARNING: {shown['text']}") + 1] == (
        "  to undo it: decodiloco fork 'my run' --name real-from-22 --at-merge 22 "
        "--skip-data-until 28"
    )
