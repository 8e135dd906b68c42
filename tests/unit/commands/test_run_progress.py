"""The progress of a local run: kills and outages, the display, and the summary."""

import io
import os
from contextlib import suppress
from types import SimpleNamespace

import pytest
from rich.console import Console

from decodiloco.config.settings import EndConfig
from decodiloco.launch.display import Display
from decodiloco.launch.progress import RunProgress
from decodiloco.launch.status_screen import progress_line, render_screen
from decodiloco.launch.summary import _later_end, summarize
from decodiloco.launch.summary_text import next_commands, summary_lines
from decodiloco.monitor.status.describe import describe
from decodiloco.process.logs import diverted_logging
from streams.codec import make_envelope
from streams.heartbeats import Heartbeat
from tests.support.builders import (
    closed,
    closing,
    digest,
    evaluated,
    fault_injected,
    joined,
    left,
    lost,
    took_over,
)
from tests.support.syncer_driver import SyncerDriver


def advance(progress: RunProgress, driver: SyncerDriver, now_seconds: float = 0.0) -> str | None:
    """Apply the new events; returns the text of the last one."""
    text = None
    for envelope in driver.tape[progress.state.position :]:
        text = progress.apply(envelope, now_seconds)
    return text


def run_of_two() -> tuple[SyncerDriver, RunProgress]:
    driver = SyncerDriver(fragments=2, inner_steps=4, end={"steps": 90})
    driver.join("a")
    driver.join("b")
    progress = RunProgress(driver.opening)
    advance(progress, driver)
    return driver, progress


def heartbeat(progress: RunProgress, learner: str, step: int, now_seconds: float) -> None:
    values = {"learner_step": step, "tokens_trained": 100 * step, "step_seconds": 0.5}
    progress.apply_heartbeat(Heartbeat("learner", learner, values), now_seconds)


def leave(driver: SyncerDriver, learner: str, **fields: object) -> None:
    driver.write(left(learner, incarnation=driver.state.learners[learner].incarnation, **fields))


def finish(driver: SyncerDriver, *digests: bytes) -> RunProgress:
    """Close the run; learners a, b ... finish with these models, and the last one is evaluated."""
    versions = driver.state.versions
    driver.write(evaluated(loss=5.0, step=0, versions=(9, 9), said=1))
    driver.write(fault_injected("kill", "b", seed=22))
    driver.write(closing())
    driver.write(closed(step=0, versions=versions, digest=digest("model")))
    for learner, model in zip("ab", digests, strict=False):
        leave(driver, learner, digest=model, learner_step=180, tokens_trained=18_000)
    driver.write(evaluated(loss=3.0, step=4, versions=versions, said=2))
    progress = RunProgress(driver.opening)
    advance(progress, driver)
    return progress


def test_a_learner_whose_last_leave_is_recorded_in_the_next_start_has_not_left_early():
    driver, _ = run_of_two()
    progress = finish(driver, digest("model"))
    progress.restart(["a", "b"])
    leave(driver, "b", digest=digest("model"))
    advance(progress, driver)

    assert summarize(progress, "runs/demo")["left_early"] == []


def test_an_outage_counts_the_steps_between_its_first_and_last_heartbeat():
    driver, progress = run_of_two()
    heartbeat(progress, "a", 10, 4.0)
    progress.record_kill("syncer-1", 5.0)
    for learner, step, now_seconds in (("a", 12, 5.5), ("b", 11, 5.5), ("a", 15, 7), ("b", 11, 7)):
        heartbeat(progress, learner, step, now_seconds)
    assert "no leader; learners keep training" in progress_line(progress.report(7.0))
    driver.write(fault_injected("kill", "syncer-1", seed=45))
    driver.write(took_over("syncer-2", 2), fence=2)
    text = advance(progress, driver, 7.5)
    heartbeat(progress, "a", 99, 8.0)
    assert text == "syncer-2 leads (fencing token 2), 2.5 s after syncer-1 was killed"
    (outage,) = progress.outages
    assert (outage.seconds, outage.steps_made()) == (2.5, {"a": 3, "b": 0})
    assert "STALLED: b" in "\n".join(summary_lines(summarize(progress, "runs/demo")))


def test_a_restart_raises_no_alarm_until_its_processes_have_started():
    driver, progress = run_of_two()
    for learner in "ab":
        leave(driver, learner, reason="asked")
    advance(progress, driver)

    progress.restart(["a"])

    assert progress_line(progress.report(60.0)).endswith(
        "a 8 (starting), b 8 (stopped) | no leader yet"
    )
    driver.write(took_over("syncer-2", 2), fence=2)
    driver.join("a")
    advance(progress, driver)
    progress.record_kill("syncer-2", 61.0)
    assert "no leader; learners keep training" in progress_line(progress.report(61.0))
    assert not progress.starting


def test_a_round_from_the_last_start_is_not_stalled_while_learners_start():
    driver, progress = run_of_two()
    driver.open_round()
    driver.write(took_over("syncer-2", 2), fence=2)
    advance(progress, driver)
    progress.apply_heartbeat(Heartbeat("syncer", "syncer-2", {"leading": 1, "fence": 2}), 600.0)
    for learner in "ab":
        progress.apply_heartbeat(Heartbeat("learner", learner, {}), 600.0)
    assert "round_stalled" in str(progress.report(600.0)["problems"])

    progress.restart(["a"])

    assert "round_stalled" not in str(progress.report(600.0)["problems"])


def test_a_killed_learner_is_live_again_once_it_has_rejoined():
    driver, progress = run_of_two()
    heartbeat(progress, "b", 9, 4.0)
    progress.record_kill("b", 5.0)
    assert progress.live_learners == ("a",)
    assert [each["state"] for each in progress.report(5.0)["learners"]] == ["starting", "killed"]
    driver.join("b", learner_step=7, tokens_trained=700)
    assert advance(progress, driver) == "learner b: joined at step 0, fresh optimizer state"
    assert progress.live_learners == ("a", "b")
    assert summarize(progress, "runs/demo")["lives"] == {"a": 1, "b": 2}


@pytest.mark.parametrize("leaves", [False, True])
def test_the_time_in_which_no_learner_runs_is_no_gap_between_merges(leaves):
    driver = SyncerDriver(fragments=2, inner_steps=4)
    for _ in range(2):
        driver.join("a")
        number = driver.open_round()
        driver.answer("a", number)
        driver.close_window(number)
        driver.merge(number)
        if leaves:
            leave(driver, "a", reason="preempted", learner_step=4, tokens_trained=400)
    progress = RunProgress(driver.opening)
    advance(progress, driver)
    assert (progress.merge_gap_seconds == 0) is leaves


def test_a_run_is_finished_once_it_is_closed_left_and_evaluated():
    driver, _ = run_of_two()
    progress = finish(driver, digest("model"))
    assert not progress.is_finished()  # b is still there
    driver.write(lost("b", incarnation=driver.state.learners["b"].incarnation))
    advance(progress, driver)
    assert progress.is_finished() and progress.has_finished("a") and not progress.has_finished("b")
    assert "left before the end: b" in summary_lines(summarize(progress, "runs/demo"))


def test_the_summary_has_the_fields_that_programs_read():
    progress = finish(run_of_two()[0], digest("model"), digest("model"))
    summary = summarize(progress, "runs/demo")
    expected = {
        "dir": "runs/demo",
        "tape": "runs/demo/run.tape",
        "run": "trial",
        "learners": 2,
        "tokens": 36_000,
        "steps": 360,
        "refused": 0,
        "kills": 1,
        "loss_first": 5.0,
        "loss_last": 3.0,
        "digests_equal": True,
    }
    assert {name: summary[name] for name in expected} == expected
    assert {"merges", "longest_merge_gap_seconds"} <= summary.keys()
    assert "validation loss of the merged model: first 5.000, last 3.000" in summary_lines(summary)
    assert [line.split()[1] for line in next_commands(summary)] == [
        "watch",
        "verify",
        "show",
        "state",
        "retain",
    ]


def test_different_final_models_are_an_alarm():
    progress = finish(run_of_two()[0], digest("model"), digest("other"))
    summary = summarize(progress, "runs/demo")
    assert summary["digests_equal"] is False
    assert "ALARM" in "\n".join(summary_lines(summary))


def test_without_a_terminal_the_display_prints_plain_lines():
    out, now = io.StringIO(), [0.0]
    display = Display(out, lambda: now[0])
    _, progress = run_of_two()
    with display.showing():
        display.note("learner a joins [sic]")
        display.tick(progress)
        now[0] = 4.5
        display.tick(progress)
    lines = out.getvalue().splitlines()
    assert lines[0] == "   0.0 s  learner a joins [sic]"
    assert lines[1].startswith("   4.5 s  merge 0 of 90") and "quorum" not in lines[1]
    assert lines[2].startswith("   4.5 s  WARNING: the quorum cannot be met") and len(lines) == 3


def test_a_warning_that_lasts_is_repeated_once_a_minute():
    out, now = io.StringIO(), [0.0]
    display = Display(out, lambda: now[0])
    _, progress = run_of_two()

    for now[0] in range(5, 130, 5):
        display.tick(progress)

    warned = [line.split()[0] for line in out.getvalue().splitlines() if "WARNING" in line]
    assert warned == ["5.0", "65.0", "125.0"]


def test_only_validations_whose_script_prints_elsewhere_get_a_line():
    out = io.StringIO()
    display = Display(out, lambda: 0.0, is_for_script=True)
    _, progress = run_of_two()
    progress.restart(["a"])

    for learner in "ab":
        display.event(evaluated(loss=0.5, speaker=learner, step=3), "", progress)

    assert out.getvalue() == "   0.0 s  validation loss 0.5000 at merge 3, from learner b\n"


def test_a_closed_pipe_does_not_stop_the_display():
    reading, writing = os.pipe()
    out = os.fdopen(writing, "w")
    display = Display(out, lambda: 0.0)
    os.close(reading)
    display.note("one")
    display.note("two")
    with suppress(BrokenPipeError):  # closing writes what is left
        out.close()


def test_the_screen_fits_a_small_terminal_and_names_every_state():
    driver, progress = run_of_two()
    driver.open_round()
    advance(progress, driver)
    heartbeat(progress, "a", 123_456, 100.0)
    progress.record_kill("b", 100.0)
    console = Console(file=io.StringIO(), width=80, record=True)
    console.print(render_screen(progress.report(100.5), ["an event " * 20]))
    text = console.export_text()
    lines = [line.rstrip() for line in text.splitlines()]
    first_words = [line.split()[0] for line in lines if line]
    assert first_words == [
        *("merge", "loss", "syncer"),
        *("learner", "a", "b"),
        *("versions", "submitted", "an"),
    ]  # nothing is wrapped, and the long event is cut
    assert max(map(len, lines)) <= 80
    for part in ("training", "killed", "syncer-1 leads", "versions  0+ 0", "(fragment 0): none"):
        assert part in text


def test_a_loss_that_rose_again_is_not_called_lower():
    _, progress = run_of_two()
    for step, loss in enumerate((5.5, 2.5, 3.8)):
        progress.view.evaluations.append(evaluated(step=step, loss=loss))
    text = "\n".join(summary_lines(summarize(progress, "runs/demo") | {"states": [(0, 2)]}))
    assert "ROSE: first 5.500, best 2.500 at merge 1, last 3.800" in text
    assert "decodiloco export runs/demo --best" in text


def test_the_summary_offers_no_state_that_is_gone():
    _, progress = run_of_two()
    for step, loss in enumerate((5.5, 2.5, 3.8)):  # the tape has no merge yet
        progress.view.evaluations.append(evaluated(step=step, loss=loss))
    incident = {"learners": ["a"], "text": "a spike", "fork_step": 1, "command": "fork"}
    summary = summarize(progress, "runs/demo") | {"merges": 2, "incidents": [incident]}

    text = "\n".join([*summary_lines(summary), *next_commands(summary)])

    assert "--best" not in text and "--merge 1" not in text and "to undo it" not in text
    assert "a kept one is 5.500: decodiloco export runs/demo --merge 0 -o best" in text


@pytest.mark.parametrize(
    ("best", "last", "is_rise"),
    [(0.103, 0.106, False), (0.103, 0.14, True), (0.001, 0.002, True), (2.5, 2.6, True)],
)
def test_a_rise_near_zero_must_be_large_for_a_warning(best, last, is_rise):
    _, progress = run_of_two()
    for step, loss in enumerate((5.5, best, last)):
        progress.view.evaluations.append(evaluated(step=step, loss=loss))

    assert ("ROSE" in "".join(summary_lines(summarize(progress, "runs/demo")))) == is_rise


def test_a_negative_loss_that_fell_and_a_noisy_reward_are_not_said_to_diverge():
    _, progress = run_of_two()
    for step, loss in enumerate((-0.2, -0.4)):
        progress.view.evaluations.append(evaluated(step=step, loss=loss))
    summary = summarize(progress, "runs/demo")
    noisy = summary | {"evaluates_reward": True, "loss_best": -0.45}

    assert "ROSE" not in "".join(summary_lines(summary) + summary_lines(noisy))
    assert "validation score of the merged model: first 0.200, last 0.400" in summary_lines(noisy)


def test_the_summary_names_who_rejoined_and_does_not_deny_a_kill():
    driver, progress = run_of_two()
    driver.join("b")
    advance(progress, driver)
    lines = summary_lines(summarize(progress, "runs/demo"))
    assert "learners that rejoined: b (1 time)" in lines and "killed" not in "".join(lines)


def test_the_next_commands_can_include_the_export():
    summary = summarize(run_of_two()[1], "runs/demo")
    assert "decodiloco export runs/demo -o model" in next_commands(summary, with_export=True)[-2]


def test_one_evaluation_is_shown_as_one_number():
    _, progress = run_of_two()
    progress.view.evaluations.append(evaluated(step=0, loss=5.0))
    assert "| loss 5.000 |" in progress_line(progress.report(0.0))


@pytest.mark.parametrize(("trained", "expected"), [(1100, 2000), (1977, 3954)])
def test_the_advised_end_leaves_something_to_train(trained, expected):
    state = SimpleNamespace(
        config=SimpleNamespace(end=EndConfig(tokens=1000)), step=7, tokens=trained
    )

    assert _later_end(state) == {"tokens": expected}


def test_evaluations_that_arrive_in_reverse_are_ordered_by_their_merges():
    _, progress = run_of_two()
    for number, step in enumerate((30, 20, 10), 1):
        record = make_envelope(
            number, digest("any"), 1, "s", None, 0.0, evaluated(step=step, loss=9 / step)
        )
        progress.view.apply(record, next_state=lambda state, _: state)

    assert [each.step for each in progress.view.evaluations] == [10, 20, 30]
    assert progress.report(0.0)["loss_first"] == 0.9


def test_a_scripts_author_reads_of_learners_and_losses_and_the_log_has_the_protocol():
    out, logged, now = io.StringIO(), [], [0.0]
    display, (_, progress) = Display(out, lambda: now[0], is_for_script=True), run_of_two()
    heartbeat(progress, "a", 24, 0.0)
    events = took_over("syncer-1", 1), joined("b"), evaluated(step=8, loss=2.5)

    with diverted_logging(logged.append):
        for event in events:
            display.event(event, str(describe(event)), progress)
    now[0] = 10.0
    display.tick(progress)

    assert [line[10:] for line in out.getvalue().splitlines()] == [
        "learner b joined",
        f"validation loss 2.5000 at merge 8, from learner {events[2].speaker}",
        "0 % done | a: step 24, silent | b: step 0, starting",
    ]
    assert logged[0]["event"] == "syncer-1 leads (fencing token 1)"


def test_no_progress_line_interrupts_a_prompt():
    out, now = io.StringIO(), [0.0]
    display, (_, progress) = Display(out, lambda: now[0], is_for_script=True), run_of_two()

    display.print("[a] (Pdb) ", is_prompt=True)
    now[0] = 60.0
    display.tick(progress)

    assert out.getvalue() == "[a] (Pdb) \n"


def test_the_steps_that_a_kill_takes_count_as_lost_work():
    driver, progress = run_of_two()
    driver.write(fault_injected("kill", "b"))
    advance(progress, driver)
    heartbeat(progress, "b", 7, 1.0)

    progress.record_kill("b", 1.0)

    lines = summary_lines(summarize(progress, "runs/x"))
    assert "lost work: about 7 steps were trained but not merged" in lines
