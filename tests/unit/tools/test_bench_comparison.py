"""Step traces and process handling of the benchmarks that compare with other libraries."""

import sys
import time
from pathlib import Path

import psutil
import pytest

from benchmarks.peers.compare_hivemind import OuterRound, rounds_of
from benchmarks.peers.kill_trial import KillPlan, StepTrace, measure_kill, process_groups

FORKS = """
import os, pathlib, signal, sys
fork = os.fork()
if fork:
    pathlib.Path(sys.argv[2]).write_text(str(fork))
    pathlib.Path(sys.argv[1]).write_text("1.0\\n")
signal.pause()
"""


def test_a_stall_is_bounded_by_the_start_and_end_of_the_measurement() -> None:
    trace = StepTrace(10.0, 20.0, 30.0, {"a": [(8.0,), (13.0,), (17.0,), (21.0,), (24.0,)]})

    assert (trace.before("a"), trace.after("a")) == ([(13.0,), (17.0,)], [(21.0,), (24.0,)])
    assert trace.longest_after_seconds("a") == 6.0


def test_only_whole_rounds_count_and_a_version_is_one_of_all_fragments() -> None:
    merges = [0, 1, 2, 2, 3, 4, 5, 6]
    steps = [(1.0 + at, float(merge), 0.25) for at, merge in enumerate(merges)]
    trace = StepTrace(0.0, 20.0, 20.0, {"a": steps, "b": steps[:4]})

    assert rounds_of(trace, fragments=2) == [OuterRound(3, 3.0, 0.75), OuterRound(2, 2.0, 0.5)]


def test_a_trace_without_a_whole_round_is_an_error() -> None:
    with pytest.raises(RuntimeError, match="no learner had a whole round"):
        rounds_of(StepTrace(0.0, 9.0, 9.0, {"a": [(1.0, 0.0, 0.1)], "b": []}), fragments=4)


def test_killing_a_learner_also_kills_its_children(tmp_path: Path) -> None:
    steps, fork = tmp_path / "a.steps", tmp_path / "fork"
    plan = KillPlan(("a",), "a", warm_steps=1, before_seconds=0.0, after_seconds=0.0)

    with process_groups(tmp_path) as spawn:
        trace = measure_kill(
            tmp_path,
            lambda name: spawn(name, sys.executable, "-c", FORKS, str(steps), str(fork)),
            plan,
        )

    assert trace.steps == {"a": [(1.0,)]}
    assert _has_ended(int(fork.read_text()))


def test_a_learner_that_exits_is_reported_with_its_log(tmp_path: Path) -> None:
    plan = KillPlan(("a",), "a", warm_steps=1, before_seconds=0.0, after_seconds=0.0)

    with process_groups(tmp_path) as spawn, pytest.raises(RuntimeError, match="a ended: no model"):
        measure_kill(
            tmp_path, lambda name: spawn(name, sys.executable, "-c", "exit('no model')"), plan
        )


def _has_ended(pid: int, seconds: float = 10.0) -> bool:
    """Whether a process exits or becomes a zombie within `seconds`."""
    for _ in range(round(seconds / 0.01)):
        try:
            if psutil.Process(pid).status() == psutil.STATUS_ZOMBIE:
                return True
        except psutil.NoSuchProcess:
            return True
        time.sleep(0.01)
    return False
