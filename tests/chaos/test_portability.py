"""The same proof, states and model files on any CPU: whole commands where abilities are hidden.

Each place is a process that is told to use fewer instructions, another hash seed, or another
number of threads. What it prints and writes must be the same to the byte.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from decodiloco.store.open_store import open_store
from tests.chaos.cluster import (
    run_python,
)
from tests.support.forked import json_output
from tests.support.sample_run import SampleRun
from tests.unit.merge.test_merge_is_portable import hideable

AT_ONCE = 2

Place = tuple[int, Mapping[str, str]]


def places() -> list[Place]:
    """Every pairing of threads, torch's abilities and numpy's; hash seeds taken in turn."""
    seeds = itertools.cycle(("0", "1", "4242"))
    hidden: list[dict[str, str]] = [{}]
    if hideable():
        hidden.append({"NPY_DISABLE_CPU_FEATURES": hideable()})
    return [
        (threads, {"ATEN_CPU_CAPABILITY": torch, **numpy, "PYTHONHASHSEED": next(seeds)})
        for threads in (1, 2)
        for torch in ("default", "avx2")
        for numpy in hidden
    ]


def told_at(place: Place, folder: Path, steps: Iterable[int], aside: Path) -> tuple[object, ...]:
    """The proof, the table of tokens, and for each step the state told and its model file."""
    threads, environment = place
    replay = partial(run_python, "-m", "replay.cli", env={**os.environ, **environment})
    done = replay("verify", folder, "--threads", threads, "--fragments", "--json")
    told = [json_output(done), done.stdout]
    for step in steps:
        model = aside / f"{id(place)}-{step}.safetensors"
        done = replay("state", folder, "--step", step, "-o", model, "--json")
        told += [json_output(done), model.read_bytes()]
        model.unlink()
    return tuple(told)


def check_same(everywhere: list[Place], folder: Path, steps: Iterable[int], aside: Path) -> None:
    with ThreadPoolExecutor(AT_ONCE) as pool:
        told = list(pool.map(lambda place: told_at(place, folder, steps, aside), everywhere))
    for place, one in zip(everywhere, told, strict=True):
        assert one == told[0], (place, everywhere[0])


@pytest.mark.long
def test_a_run_with_hardships_gives_the_same_proof_and_states_everywhere(tmp_path, full_size):
    run = SampleRun(open_store((tmp_path / "store").as_uri())).play()
    run.save_tape(tmp_path / "run.tape")

    check_same(places(), tmp_path, (0, 5, run.state.step) if full_size else (5,), tmp_path)


@pytest.mark.long
def test_a_real_demo_gives_the_same_proof_and_states_everywhere(finished_demo, tmp_path):
    first, *_, last = places()  # the two that have the least in common

    check_same([first, last], finished_demo, (7, 24), tmp_path)
