"""Disk use of the demo's config without an end, sampled over time and extrapolated to 24 hours.

    python -m tests.bench.disk_use --minutes 10 [--full-record] [CHECKOUT ...]

Each checkout (default: this one) runs `decodiloco up` with its own default retention.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from decodiloco.launch.config import to_toml
from decodiloco.launch.demo import LEARNERS, demo_tables
from decodiloco.store.keys import blobs_named_by
from replay.state.rebuild import opening_event, read_opening
from replay.tape.source import find_source

RUN = "day"
DAY_SECONDS = 86_400
SAMPLE_SECONDS = 2
START_SECONDS_MAX = 300
IN_FLIGHT_SECONDS = 10
PARTS = {
    "store: merges": [
        f"store/{RUN}/{kind}" for kind in ("delta", "global", "outer", "report", "snapshot")
    ],
    "store: checkpoints": [f"store/{RUN}/checkpoint"],
    "store: archive": [f"store/{RUN}/archive"],
    "log (run.tape)": ["run.tape"],
    "NATS folder": ["nats"],
    "process logs": ["logs"],
}


@dataclass(frozen=True)
class Sample:
    """`use` has the bytes and the number of files of each part."""

    seconds: float
    merges: int
    use: dict[str, np.ndarray]


def files_of(folder: Path, part: str) -> Iterator[tuple[Path, os.stat_result]]:
    for top in (folder / name for name in PARTS[part]):
        below = (Path(parent) / name for parent, _, names in os.walk(top) for name in names)
        for path in [top] if top.is_file() else below:
            with suppress(FileNotFoundError):
                yield path, path.stat()


def use_of(sizes: list[int]) -> np.ndarray:
    return np.array([sum(sizes), len(sizes)], dtype=float)


def take_sample(folder: Path) -> Sample:
    merges = sum(
        max((int(blob.name.partition("-")[0]) for blob in fragment.glob("[0-9]*-*")), default=0)
        for fragment in folder.glob(f"store/{RUN}/global/f*")
    )
    use = {part: use_of([stat.st_size for _, stat in files_of(folder, part)]) for part in PARTS}
    return Sample(time.time(), merges, use)


def sample_run(checkout: Path, folder: Path, seconds: float, full_record: bool) -> list[Sample]:
    """Runs a cluster for so many seconds after its first merge."""
    here = {"nats": "nats://127.0.0.1:0", "store": (folder / "store").as_uri()}
    tables = demo_tables(RUN, LEARNERS, 10**6, None, here)
    if not full_record:
        tables["run"].pop("retention", None)
    config, output = folder.with_name("config.toml"), folder.with_name("up.log")
    config.write_text(to_toml(tables))
    command = [sys.executable, "-m", "decodiloco.cli", "up", "--config", config, "--dir", folder]
    environment = {**os.environ, "PYTHONPATH": str(checkout)}
    with output.open("w") as log:
        process = subprocess.Popen(command, cwd=checkout, env=environment, stdout=log, stderr=log)
    samples: list[Sample] = []
    deadline = time.time() + START_SECONDS_MAX
    try:
        while time.time() < deadline and process.poll() is None:
            with suppress(subprocess.TimeoutExpired):
                process.wait(SAMPLE_SECONDS)
            if (sample := take_sample(folder)).merges:
                samples.append(sample)
                deadline = samples[0].seconds + seconds
        if process.poll() is not None or len({each.merges for each in samples}) < 2:
            raise SystemExit(f"the run did not train:\n{output.read_text()[-2000:]}")
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(START_SECONDS_MAX)
    return samples


def report(folder: Path, samples: list[Sample]) -> Iterator[str]:
    """A part that retention bounds counts with its peak, plus the growth of unrecorded blobs."""
    source = find_source(folder / "run.tape")
    records = list(source.envelopes())
    opened = opening_event(records[0], source)
    opening = read_opening(source.open_store(opened), opened)
    named = {
        folder / "store" / key
        for record in records
        for key, _ in blobs_named_by(RUN, record.event, opening)
    }
    retention, first, last = opening.run.retention, samples[0], samples[-1]
    seconds, merges = last.seconds - first.seconds, last.merges - first.merges
    merges_a_day = merges * DAY_SECONDS / seconds
    yield f"{merges} merges in {seconds:.0f} s, {merges_a_day:,.0f} a day; {retention}"
    yield f"{'now MB':>30}{'files':>8}{'kB/merge':>10}{'files':>7}{'24 h GB':>10}{'files':>11}"
    for part in PARTS:
        series = np.array([sample.use[part] for sample in samples])
        growth, level, note = (series[-1] - series[0]) / merges, series[0], "linear"
        is_swept = part == "store: merges" and retention.keep_merges
        if is_swept or (part == "store: checkpoints" and retention.checkpoints_kept):
            level, note = series.max(axis=0), "measured peak"
            if is_swept and retention.history_mb:
                merges_max = min(merges_a_day, retention.history_mb * 1e6 / max(1.0, growth[0]))
                level = np.maximum(level, growth * merges_max)
                note = "linear, up to the budget"
            elif is_swept and last.merges < 2 * retention.keep_merges:
                level = series[-1] / last.merges * 2 * retention.keep_merges
                note = f"PEAK NOT REACHED: computed for {2 * retention.keep_merges} merges"
            unnamed = [
                stat.st_size
                for path, stat in files_of(folder, part)
                if path not in named and stat.st_mtime < last.seconds - IN_FLIGHT_SECONDS
            ]
            growth, note = use_of(unnamed) / merges, f"{note}; {len(unnamed)} unrecorded blobs"
        day = level + growth * merges_a_day
        yield (
            f"{part:20}{series[-1][0] / 1e6:10,.1f}{series[-1][1]:8,.0f}{growth[0] / 1e3:10,.1f}"
            f"{growth[1]:7.2f}{day[0] / 1e9:10,.2f}{day[1]:11,.0f}  {note}"
        )
    yield "all parts, merges:MB  " + " ".join(
        f"{sample.merges}:{sum(use[0] for use in sample.use.values()) / 1e6:.0f}"
        for sample in samples[:: max(1, len(samples) // 15)]
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkouts", nargs="*", type=Path, default=[Path(__file__).parents[2]])
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--full-record", action="store_true", help="keep all, as the demo does")
    options = parser.parse_args()
    for checkout in options.checkouts:
        with tempfile.TemporaryDirectory() as scratch:
            folder, seconds = Path(scratch) / RUN, 60 * options.minutes
            samples = sample_run(checkout.resolve(), folder, seconds, options.full_record)
            print(checkout, *report(folder, samples), sep="\n", flush=True)


if __name__ == "__main__":
    main()
