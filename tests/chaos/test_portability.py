"""`replay` prints and writes the same bytes with any CPU features, hash seed and threads."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from decodiloco.store.backends.open_store import open_store
from tests.chaos.cluster import (
    run_python,
)
from tests.support.forked import json_output
from tests.support.sample_run import SampleRun
from tests.unit.merge.test_merge_is_portable import optional_cpu_features

AT_ONCE = 2

Platform = tuple[int, Mapping[str, str]]


def platforms() -> list[Platform]:
    """Every combination of thread count and CPU features of torch and numpy; hash seeds rotate."""
    seeds = itertools.cycle(("0", "1", "4242"))
    hidden: list[dict[str, str]] = [{}]
    if optional_cpu_features():
        hidden.append({"NPY_DISABLE_CPU_FEATURES": optional_cpu_features()})
    return [
        (threads, {"ATEN_CPU_CAPABILITY": torch, **numpy, "PYTHONHASHSEED": next(seeds)})
        for threads in (1, 2)
        for torch in ("default", "avx2")
        for numpy in hidden
    ]


def outputs_on(
    platform: Platform, folder: Path, steps: Iterable[int], scratch: Path
) -> tuple[object, ...]:
    """The output of `verify`, and for each step the output and model file of `state`."""
    threads, environment = platform
    replay = partial(run_python, "-m", "replay.cli", env={**os.environ, **environment})
    done = replay("verify", folder, "--threads", threads, "--fragments", "--json")
    outputs = [json_output(done), done.stdout]
    for step in steps:
        model = scratch / f"{id(platform)}-{step}.safetensors"
        done = replay("state", folder, "--step", step, "-o", model, "--json")
        outputs += [json_output(done), model.read_bytes()]
        model.unlink()
    return tuple(outputs)


def check_same(
    everywhere: list[Platform], folder: Path, steps: Iterable[int], scratch: Path
) -> None:
    with ThreadPoolExecutor(AT_ONCE) as pool:
        outputs = list(
            pool.map(lambda platform: outputs_on(platform, folder, steps, scratch), everywhere)
        )
    for platform, each in zip(everywhere, outputs, strict=True):
        assert each == outputs[0], (platform, everywhere[0])


@pytest.mark.exhaustive
@pytest.mark.long
def test_a_run_with_faults_gives_the_same_report_and_states_everywhere(tmp_path):
    run = SampleRun(open_store((tmp_path / "store").as_uri())).play()
    run.save_tape(tmp_path / "run.tape")

    check_same(platforms(), tmp_path, (0, 5, run.state.step), tmp_path)


@pytest.mark.long
def test_a_real_demo_gives_the_same_report_and_states_everywhere(finished_demo, tmp_path):
    first, *_, last = platforms()  # the two that have the least in common

    check_same([first, last], finished_demo, (7, 24), tmp_path)
