"""One fragment of a 7 B model, and processes that work on it with this or the last release."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np

from tests.bench.figures import seconds_of

ROOT = Path(__file__).parents[2]
OLD_RELEASE, LAST_RELEASE = "6a5e653", "a7ac471"

SHAPES = {
    **{f"attention.{index}": (4096, 4096) for index in range(4)},
    "down.0": (4096, 11008),
    **{f"norm.{index}": (4096,) for index in range(3)},
    **{f"up.{index}": (11008, 4096) for index in range(4)},
}
"""A 24th of a model of 7 B parameters, in the matrices of Llama 2."""

QUICK_SHAPES = {name: SHAPES[name] for name in ("attention.0", "down.0", "norm.0")}

Shapes = Mapping[str, tuple[int, ...]]


def old_release(folder: Path, commit: str = OLD_RELEASE) -> Path:
    folder.mkdir()
    _extract(folder, commit, "decodiloco", "streams", "replay", "tests")
    if commit == OLD_RELEASE:  # the next release has this program, with the imports of both
        _extract(folder, LAST_RELEASE, "tests/bench/large_learner.py")
    return folder


def _extract(folder: Path, commit: str, *paths: str) -> None:
    archive = subprocess.check_output(["git", "-C", ROOT, "archive", commit, *paths])
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)


@contextmanager
def started_release(release: Path, program: str, given: object) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-P", release / "tests/bench" / program]
    environment = os.environ | {"PYTHONPATH": str(release)}
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment, text=True) as process:
        ask(process, given)
        yield process


def ask(process: subprocess.Popen[str], request: object) -> dict[str, Any]:
    assert process.stdin and process.stdout
    print(json.dumps(request), file=process.stdin, flush=True)
    return dict(json.loads(process.stdout.readline()))


def copy_seconds(elements: int) -> float:
    """One copy of the fragment in float32, between arrays that are in memory already."""
    source, target = np.ones(elements, np.float32), np.ones(elements, np.float32)
    return min(seconds_of(lambda: np.copyto(target, source), time.process_time) for _ in range(5))
