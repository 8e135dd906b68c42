"""What the summary of a script's run claims, and what it leaves out."""

import pytest

from decodiloco.launch.narration import STAND_IN
from decodiloco.launch.placement import VISIBLE_GPUS, shares_device
from decodiloco.launch.progress import RunProgress
from decodiloco.launch.summary import summarize
from decodiloco.launch.summary_text import summary_lines
from streams.event_parts import ScriptWork
from tests.support.builders import closed, closing, digest, evaluated
from tests.support.syncer_driver import SyncerDriver
from tests.unit.commands.test_run_progress import advance, leave


def finished(end_tokens=800, reason="tokens", idle_steps=0, **work):
    """A run of two scripts that have trained 800 tokens."""
    driver = SyncerDriver(
        fragments=2, inner_steps=4, end={"tokens": end_tokens}, training={"script_lr": 0.1}
    )
    for learner in "ab":
        driver.join(learner)
    number = driver.open_round()
    for learner in "ab":
        driver.answer(learner, number, work=ScriptWork(**{"speed": 1, "alone_seconds": 0} | work))
    driver.close_window(number)
    driver.merge(number)
    driver.write(closing(reason=reason))
    driver.write(closed(step=1, versions=driver.state.versions, digest=digest("model")))
    steps = {"learner_step": 4 + idle_steps, "idle_steps": idle_steps}
    for learner in "ab":
        leave(driver, learner, digest=digest("model"), tokens_trained=400, **steps)
    progress = RunProgress(driver.opening)
    advance(progress, driver)
    return progress


def text_of(progress):
    return "\n".join(summary_lines(summarize(progress, "runs/train")))


@pytest.mark.parametrize(
    ("all_kept", "replaced", "is_said"),
    [(True, [], True), (False, [], False), (True, ["a"], False)],
)
def test_scripts_have_the_same_model_only_if_all_have_kept_it(all_kept, replaced, is_said):
    progress = finished()
    progress.all_kept = all_kept
    progress.other_weights = replaced

    assert ("the same model" in text_of(progress)) == is_said
    assert "all learners" not in text_of(progress)


def test_a_learner_that_failed_before_its_join_is_not_counted_as_trained():
    driver = SyncerDriver(fragments=2, inner_steps=4, learners_min=3)
    for learner in "ab":
        driver.join(learner)
    driver.join("c", fingerprint=STAND_IN)
    leave(driver, "c", reason="failed", learner_step=0, tokens_trained=0)
    leave(driver, "b", reason="failed", learner_step=4, tokens_trained=400)
    progress = RunProgress(driver.opening)
    advance(progress, driver)

    assert summarize(progress, "runs/train")["learners"] == 2
    assert text_of(progress).startswith("2 learners trained")


def test_an_early_stop_is_named_with_its_place():
    assert "stopped early, after 25 %" in text_of(finished(3200, "asked"))
    assert "stopped early" not in text_of(finished())


def test_idle_steps_do_not_count_as_trained():
    assert "2 learners trained 8 steps between them (a 4, b 4)" in text_of(finished(idle_steps=5))


@pytest.mark.parametrize("seconds", [0, 340])
def test_the_time_alone_is_shown_only_if_a_learner_has_estimated_it(seconds):
    progress = finished(alone_seconds=seconds)

    assert summarize(progress, "runs/train")["alone_seconds_estimate"] == seconds
    assert "training took" in text_of(progress)
    assert ("alone would take" in text_of(progress)) == bool(seconds)


@pytest.mark.parametrize(("speedup", "is_said"), [(0, False), (1.1, True), (1.33, False)])
def test_dividing_steps_is_named_if_splitting_saved_little(speedup, is_said):
    assert ("--set divide=steps" in text_of(finished(split_speedup=speedup))) == is_said


@pytest.mark.parametrize(
    ("end_tokens", "reason", "is_said"),
    [(1000, "tokens", True), (840, "tokens", False), (1000, "asked", False)],
)
def test_a_run_that_reached_its_end_with_too_little_data_says_so(end_tokens, reason, is_said):
    assert ("of its planned data" in text_of(finished(end_tokens, reason))) == is_said


def test_learners_share_a_device_on_the_cpu_and_with_too_few_gpus():
    placed = [{VISIBLE_GPUS: gpu} for gpu in "010"]

    assert [shares_device(own, placed) for own in placed] == [True, False, True]
    assert shares_device({}, [{}, {}])
    assert not shares_device({}, [{}])


@pytest.mark.parametrize(("of_main", "is_said"), [(0.9, True), (0.505, False)])
def test_a_best_model_that_the_main_learner_has_missed_is_named(of_main, is_said):
    progress = finished()
    progress.own = "a", "b"
    results = ("a", of_main), ("a", 1.0), ("b", 0.5)
    progress.view.evaluations = [evaluated(loss, learner, step=1) for learner, loss in results]
    progress.view.compact()

    said = "could save is 0.900; another learner measured 0.500\n  the best model: "
    assert (said in text_of(progress)) == is_said
    assert ("main_best" in summarize(progress, "runs/train")) == is_said
