"""When further learners start, which one is the main learner, and whose stop ends the run.

The scripts are shell commands that only mark their stages.
"""

import asyncio
import io
import re
import time
from pathlib import Path

import pytest

from decodiloco.launch.display import Display
from decodiloco.launch.own_lines import own_lines_notes
from decodiloco.launch.scripts import ScriptLearners, script_process
from decodiloco.launch.supervisor import ProcessFailed, Supervisor
from decodiloco.process.launch import Launch
from decodiloco.process.signals import first_error

PREAMBLE = """
mark() { echo "$@" >> "$DECODILOCO_STAGE_FILE"; }
await() { until grep -q "$1" starts; do sleep 0.01; done; }
echo "$DECODILOCO_LEARNER ${DECODILOCO_ROLE:-main}" >> starts
"""
TRAINS = "mark joined stepped steady"
FINISHES = f"{TRAINS} finished"


@pytest.fixture(autouse=True)
def _quickly_in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("decodiloco.launch.supervisor.RESTART_PAUSE_SECONDS", 0.001)


def learners(output=None, **lines):
    specs = []
    for id_, line in lines.items():
        launch = Launch("run.toml", id_, role="sibling" if specs else "")
        specs.append(script_process(("sh", "-c", PREAMBLE + line), launch, Path(), {}))
    display = Display(output or io.StringIO(), time.monotonic, is_for_script=True)
    return ScriptLearners(specs, Supervisor(Path(), display.note), display)


def run(scripts):
    """Returns the id and the role of each start."""

    async def to_the_end():
        try:
            await asyncio.wait_for(scripts.run(), 30)
        except ExceptionGroup as group:
            raise first_error(group) from None
        finally:
            await scripts.stop()

    asyncio.run(to_the_end())
    return Path("starts").read_text().splitlines()


def test_further_learners_start_before_the_first_step():
    scripts = learners(a=f"mark joined; await sibling; {FINISHES}", b=FINISHES)

    assert run(scripts) == ["a main", "b sibling"]


def test_the_others_go_on_when_the_first_learner_has_loaded_and_is_killed_before_its_join():
    dies_once = "[ -e died ] || { touch died; mark joining; kill -9 $$; }"
    first = f"{dies_once}; await sibling; {FINISHES}"
    scripts = learners(output := io.StringIO(), a=first, b=FINISHES)

    assert sorted(run(scripts)) == ["a main", "a main", "b sibling"]
    assert "its files may miss the best model" in output.getvalue()


def test_a_main_learner_that_joins_after_the_end_is_told_that_its_files_are_untrained():
    dies_once = "[ -e died ] || { touch died; mark joining; kill -9 $$; }"
    first = f"{dies_once}; await trained; mark joined finished"

    with Path("starts").open("a", buffering=1) as output:  # so a waits until b's end is shown
        run(scripts := learners(output, a=first, b=f"{FINISHES}; echo trained"))

    [warning] = own_lines_notes({"joined_after_end": scripts.joined_after_end})
    assert warning.startswith("WARNING: the main learner, a, joined after the run's end")
    assert "decodiloco export" in warning
    assert warning in Path("starts").read_text()


@pytest.mark.parametrize(
    ("main", "named"),
    [
        (FINISHES, {"b": "learner b joined after the run's end, so its loop made no step"}),
        ("mark joined finished", {}),
    ],
    ids=["it is late", "the run had ended before this start"],
)
def test_a_sibling_with_an_empty_loop_is_named_if_the_others_have_trained(main, named):
    scripts = learners(a=main, b="mark joined finished")

    run(scripts)

    assert scripts.joined_after_end == named


def test_they_wait_for_the_data_that_a_killed_first_learner_had_yet_to_prepare():
    dies_once = "[ -e died ] || { touch died; kill -9 $$; }"
    scripts = learners(a=f"{dies_once}; touch data; {FINISHES}", b=f"test -e data && {FINISHES}")

    assert run(scripts) == ["a main", "a main", "b sibling"]


def test_a_mistake_in_the_first_step_does_not_wait_for_the_others():
    scripts = learners(a="mark joined; await sibling; exit 1", b="await nothing")

    with pytest.raises(ProcessFailed, match="learner a: "):
        run(scripts)


@pytest.mark.parametrize("sibling", [FINISHES, f"{TRAINS} stopped"])
def test_one_sibling_runs_again_in_place_of_a_main_learner_that_was_given_up(sibling):
    scripts = learners(a=f"{TRAINS} refused; exit 1", b=sibling, c=sibling)

    starts = run(scripts)

    assert [*scripts.given_up] == ["a"]
    assert starts[3:] == ["b main"]


def test_it_is_an_error_if_the_replacement_fails_too():
    only_as_sibling = f'[ -n "$DECODILOCO_ROLE" ] && {FINISHES}'

    with pytest.raises(ProcessFailed, match="learner b: "):
        run(learners(a=f"{TRAINS} refused; exit 1", b=only_as_sibling))


@pytest.mark.parametrize(("folder", "remedy"), [("x", "is_main"), ("y", "main_folder")])
def test_a_sibling_that_fails_after_the_training_gets_a_remedy_and_is_no_error(folder, remedy):
    scripts = learners(a=f"{FINISHES} folder:x", b=f"{FINISHES} folder:{folder}; exit 1")

    run(scripts)

    assert re.findall(r"decodiloco\.(\w+)", scripts.failed_after_training["b"])[0] == remedy


def test_a_main_learner_that_fails_after_the_training_is_an_error():
    with pytest.raises(ProcessFailed, match="start again to get the final model"):
        run(learners(a=f"{FINISHES}; exit 1", b=FINISHES))


@pytest.mark.parametrize(("sibling", "named"), [("exit 1", {"b"}), ("mark joining; exit 1", set())])
def test_a_sibling_that_fails_before_its_join_is_named(sibling, named):
    scripts = learners(a=FINISHES, b=sibling)

    run(scripts)

    assert scripts.failed_before_join == named


def test_with_only_the_main_output_a_sibling_shows_its_error_and_its_log_has_all():
    fails = "echo 'Traceback (most recent call last):'; echo OSError; exit 1"
    output = io.StringIO()
    scripts = learners(output, a=f"{FINISHES}; echo loss", b=f"{FINISHES}; echo loss; {fails}")
    scripts.shows_only_main = True

    run(scripts)

    shown = ["[a] loss", "[b] OSError", "[b] Traceback (most recent call last):"]
    assert sorted(output.getvalue().splitlines()) == shown
    assert "loss" in Path("logs/learner-b.log").read_text()


@pytest.mark.parametrize(
    ("main", "sibling", "closings"),
    [
        (f"{TRAINS} stopped", FINISHES, 1),
        (f"{TRAINS} stopped; exit 1", FINISHES, 0),
        (f"{TRAINS} stopped preempted", FINISHES, 0),
        (f"{TRAINS} left", FINISHES, 0),
        (FINISHES, f"{TRAINS} stopped", 0),
    ],
)
def test_only_a_main_learner_that_stops_with_exit_code_0_closes_the_run(main, sibling, closings):
    scripts = learners(a=main, b=sibling)
    sent = asyncio.Queue()
    scripts.on_stop = lambda: sent.put("closing")

    run(scripts)

    assert sent.qsize() == closings


@pytest.mark.parametrize(("options", "has_port"), [("", True), ("--nnodes 2", False)])
def test_a_torchrun_on_one_node_gets_its_own_port(monkeypatch, options, has_port):
    monkeypatch.delenv("MASTER_ADDR", raising=False)
    monkeypatch.delenv("MASTER_PORT", raising=False)

    run(learners(a=f": torchrun {options}; echo $PET_MASTER_PORT > port; {FINISHES}"))

    assert Path("port").read_text().strip().isdigit() == has_port
