"""Comparing runs: the factor, and every case in which it would mislead."""

import math
from dataclasses import replace

import pytest

from decodiloco.monitor.status.run_totals import TrainingClock
from decodiloco.store.run.opening import Parent, ParentFragment, run_opened_event
from replay.page.comparison import compare_runs
from replay.page.history import RunHistory
from streams.events import FragmentMerged
from tests.support.builders import evaluated, left, took_over
from tests.support.forged_tapes import chained, with_event
from tests.support.syncer_driver import with_learners


def trained(losses, seconds=10.0, every=1, dataset=b"d", fragments=1):
    """A merge takes `seconds` and 400 tokens. All evaluations come at the end, each twice."""
    driver = with_learners("a", fragments=fragments, inner_steps=4)
    for loss in losses:
        number = driver.open_round()
        driver.send(driver.adopt_and_offer("a", number).model_copy(update={"loss": loss + 1.0}))
        driver.close_and_merge(number)
    for step in range(every, len(losses) + 1, every) if every else ():
        for speaker in "ab":
            fields = {"step": step, "said": step, "dataset_digest": 32 * dataset}
            driver.write(evaluated(float(losses[step - 1]), speaker, **fields))
    opened = run_opened_event(driver.opening, "memory://test", driver.state.rules)
    history, now = RunHistory(driver.opening), 1000.0
    for envelope in chained(driver, with_event(1, opened)):
        now += seconds * isinstance(envelope.event, FragmentMerged)
        history.apply(replace(envelope, time_seconds=now))
    return history


def forked(parent, step, losses, seconds):
    """The driver cannot fork, so this renumbers the merges of a new run."""
    history = trained(losses, seconds)
    origin = Parent.model_construct(
        opened_digest=parent.index.opened_digest,
        tokens=400 * step,
        fragments=(ParentFragment(version=step),),
    )
    view, index = history.view, history.index
    view.state = replace(view.state, opening=replace(view.state.opening, parent=origin))
    index.opened_digest = b"fork"
    for column in index.columns.complete:
        column.step += step
        column.trained = column.trained[0], 400 * column.step
    points = index.evaluations.points
    index.evaluations.points = [point._replace(step=point.step + step) for point in points]
    return history


def result_of(run, other):
    (result,) = compare_runs([("runs/x", run), ("runs/y/", other)])["results"]
    return result


def test_runs_are_timed_at_the_merges_that_were_evaluated():
    result = result_of(trained([9, 8, 7, 6, 5, 4, 3], 4.0), trained([9, 7, 6, 5, 4], 12.0))

    assert result == {
        "other": "y",
        "loss": "held-out",
        "target": 4,
        "reached": True,
        "times_sooner": 2.5,
        "seconds": 24,
        "other_seconds": 60,
        "tokens": 2400,
        "other_tokens": 2000,
        "notes": [],
        "text": "Run x reached the latest validation loss of run y 2.5 times sooner: 4 in 24.0 s "
        "against 60.0 s, with 2,400 tokens against 2,000.",
    }


@pytest.mark.parametrize(
    ("ours", "theirs", "factor", "words"),
    [
        ({"seconds": 50.0}, {}, 0.2, "5.0 times later: 1 in 3.3 min against 40.0 s"),
        ({}, {"losses": [4, 3, 2, 1, 1, 1]}, 1, "about as soon"),
        ({"losses": [2, -1]}, {"losses": [2, 1, 0, -1]}, 2, "2.0 times sooner: -1"),
        ({"losses": [4, 3]}, {}, None, "has not yet reached the latest validation loss of run y"),
        ({"losses": [4, 3]}, {}, None, "Run y reached the latest validation loss of run x"),
        ({"losses": [4, 1, 7]}, {}, 2, "has since risen to 7"),
        ({}, {"losses": [4, 9]}, None, "did not improve"),
        ({"seconds": 0.0}, {}, None, "before it had trained"),
        ({"every": 2}, {}, 1, "it may have reached that loss at any time after 20.0 s"),
        ({}, {"every": 0}, 1, "training loss, because no merge of y is evaluated"),
        ({}, {"dataset": b"e"}, 1, "training loss, because the validation data differs"),
        ({}, {"losses": [4, 3, math.nan, math.inf], "every": 0}, 1, "about as soon: 4"),
        ({}, {"losses": [math.nan], "every": 0}, None, "Run y has no loss"),
        ({"losses": []}, {}, None, "Run x has no loss"),
        ({}, {"fragments": 2}, 1, "The models differ"),
    ],
)
def test_a_comparison_says_what_limits_it(ours, theirs, factor, words):
    result = result_of(*(trained(**{"losses": [4, 3, 2, 1], **each}) for each in (ours, theirs)))

    assert result["times_sooner"] == factor
    assert words in " ".join([result["text"], *result["notes"]])


def test_combined_columns_give_the_same_times(monkeypatch):
    exact = trained(range(11, 0, -1))
    monkeypatch.setattr("replay.page.columns.COLUMNS_MAX", 4)

    ours, theirs = compare_runs([("x", trained(range(11, 0, -1))), ("x", exact)])["curves"]

    assert (ours["run"], theirs["run"]) == ("trial #1", "trial #2")
    assert ours["points"] == [theirs["points"][at] for at in (0, 4, 8, 10)]


def test_a_fork_is_timed_from_its_merge_and_not_against_an_unrelated_run():
    parent = trained([4, 3, 2, 1])
    fork, sibling = forked(parent, 2, [2, 1], 5.0), forked(parent, 2, [2, 1], 20.0)
    unrelated = trained([4, 1], fragments=2)

    pairs = (fork, parent), (parent, fork), (fork, sibling), (fork, unrelated)

    assert [result_of(*each)["times_sooner"] for each in pairs] == [2, 0.5, 4, None]
    assert "800 tokens against 800, since the fork at merge 2" in result_of(fork, parent)["text"]


def test_the_time_in_which_a_run_was_stopped_is_left_out_and_named():
    driver, run = with_learners("a"), trained([2, 1])
    clock = run.index.clock = TrainingClock()
    clock.add(evaluated(), driver.state, 30.0, 1.0)  # before the first round
    driver.open_round()

    clock.add(evaluated(), driver.state, 100.0, 1.0)
    clock.add(took_over(), driver.state, 5.0, 1.0)  # a standby
    clock.add(took_over(), driver.state, 7200.0, 1.0)  # a reboot
    driver.write(left("a", said=1))
    clock.add(evaluated(), driver.state, 3600.0, 1.0)

    assert clock == TrainingClock(105.0, 10800.0)
    assert "Run x was stopped for 3.0 h, which is not counted." in result_of(run, run)["notes"]


def test_report_prints_the_comparison_and_limits_the_runs(replay, tape, tmp_path):
    output = "-o", tmp_path / "run.html"

    (result,) = replay("report", tape, tape, *output, "--json").json()["comparisons"]
    refused = replay("report", *[tape] * 7, *output)

    assert result["text"] in replay("watch", tape, tape, *output).stdout
    assert refused.returncode == 2 and "at most 5 others, got 6" in refused.stderr
