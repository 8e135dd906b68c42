"""What the terminal of a host and of a guest says of a script: its own steps, and what to do."""

import io

import pytest

from decodiloco.config.settings import EndConfig
from decodiloco.config.time_left import shown_progress
from decodiloco.launch.display import Display
from decodiloco.launch.learner_view import LearnerView
from decodiloco.launch.narration import event_text, lag_text, status_line, warning_text
from decodiloco.launch.summary import summarize
from decodiloco.launch.summary_text import summary_lines
from decodiloco.monitor.status.describe import describe, describe_for_script
from decodiloco.process.learner_report import LearnerReport
from streams.codec import encode_envelope, make_envelope
from streams.heartbeats import Heartbeat
from streams.value import replace
from tests.support.builders import closed, closing, evaluated, fault_injected, joined, left
from tests.unit.commands.test_run_progress import advance, run_of_two
from tests.unit.commands.test_script_summary import finished, text_of

REPORT = LearnerReport(
    run="train",
    expiry_seconds=float("inf"),
    merges=40,
    tokens=1000,
    unit="samples",
    end_merges=None,
    end_tokens=2000,
    progress=0.5,
    is_score=True,
    loss=-0.75,
    loss_place="at step 64",
    digest="",
    records=(),
    step=70,
    own_tokens=250,
    waiting="",
    is_evaluating=False,
    has_left=False,
    part="",
)


def records(*events):
    envelopes = (
        make_envelope(at, bytes(32), 1, "s", None, 0.0, x) for at, x in enumerate(events, 1)
    )
    return tuple(map(encode_envelope, envelopes))


def test_the_status_line_has_the_scripts_step_and_not_the_learners_count():
    _, progress = run_of_two()
    values = {"learner_step": 403, "global_step": 700}

    progress.apply_heartbeat(Heartbeat("learner", "b", values), 0.0)

    report = progress.report(0.0)
    assert status_line(report).endswith("| b: step 700")
    assert (report["global_step"], report["learners"][1]["step"]) == (700, 403)


def test_the_summary_counts_the_scripts_steps_once():
    progress = finished(global_step=384)

    assert text_of(progress).startswith("2 learners trained the script to step 384\n")
    assert summarize(progress, "runs/train")["steps"] == 8


@pytest.mark.parametrize(("global_step", "step"), [(701, 701), (0, 300)])
def test_a_departure_has_one_step_everywhere(global_step, step):
    departure = left("b", learner_step=308, idle_steps=8, global_step=global_step)

    assert f" {step}" in event_text(departure) and f"at step {step}" in describe(departure).text


def test_a_restart_names_no_count_of_the_learners_own():
    join = joined("b", learner_step=210)

    assert event_text(join, run_step=487).endswith("; the run is at step 487")
    assert "210" not in event_text(join) + describe_for_script(join).text


def test_a_kill_is_at_the_merge_at_which_the_tape_has_it():
    driver, progress = run_of_two()
    driver.merge(driver.collect("ab"))
    driver.write(fault_injected("kill", "b", seed=0))
    advance(progress, driver)

    summary = summarize(progress, "runs/train")

    assert summary["struck"] == [{"target": "b", "step": 0, "merge": 1}]
    assert "killed with kill -9: b at merge 1" in summary_lines(summary)


@pytest.mark.parametrize(
    ("end", "progress"),
    [(None, 0.98), (closed(reason="tokens"), 1), (closed(reason="asked"), 0.98)],
)
def test_a_run_that_has_reached_its_end_is_all_done(end, progress):
    assert shown_progress(EndConfig(tokens=100), 5, 98, end) == progress


@pytest.mark.parametrize(("tokens", "is_said"), [(2304, True), (3800, False)])
def test_a_validation_of_an_old_merge_is_explained(tokens, is_said):
    evaluation = evaluated(tokens=tokens, global_step=128)

    assert bool(lag_text(evaluation, run_step=256, run_tokens=8192)) == is_said


def test_a_warning_says_what_to_do():
    problem = {"text": "too little work is merged", "advice": "raise inner_steps"}

    assert warning_text(problem) == "WARNING: too little work is merged. To do: raise inner_steps"


def test_a_guest_sees_each_event_once_its_progress_and_a_summary(tmp_path):
    out, now, path = io.StringIO(), [0.0], tmp_path / "report"
    view = LearnerView("b", path, Display(out, lambda: now[0], is_for_script=True))
    events = joined("b"), closing(), left("b", reason="finished", global_step=128)

    replace(REPORT, records=records(*events[:1])).write(path)
    view.refresh()
    now[0] = 10.0
    view.refresh()
    replace(REPORT, records=records(*events), digest="ab" * 32, step=128).write(path)
    view.refresh()
    view.show_summary()

    assert out.getvalue().splitlines() == [
        "   0.0 s  learner b joined",
        "  10.0 s  50 % done | validation score 0.750 | b: step 70",
        "  10.0 s  the run is ending; merging the last updates",
        "  10.0 s  learner b finished at step 128",
        "",
        "run train has finished after 40 merges",
        "learner b trained the script to step 128, on 25 % of the run's samples",
        "validation score of the merged model: 0.750 at step 64",
        "the run's final model: abababababababab",
    ]


def test_a_guest_whose_learner_has_died_is_silent_and_a_damaged_report_is_none(tmp_path):
    out, now, path = io.StringIO(), [0.0], tmp_path / "report"
    view = LearnerView("b", path, Display(out, lambda: now[0], is_for_script=True))
    replace(REPORT, expiry_seconds=0.0).write(path)
    view.refresh()
    path.write_bytes(b"\xc1")

    now[0] = 10.0
    view.refresh()

    assert out.getvalue().endswith("b: step 70, silent\n")
