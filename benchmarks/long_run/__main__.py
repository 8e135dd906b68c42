"""Trains one run to several lengths, keeps each in FOLDER, and measures on copies of them.

python -m benchmarks.long_run costs FOLDER [--s3]    status, a continuing up, and an idle minute
python -m benchmarks.long_run restore FOLDER         2,000 segments, with 50 ms to the store
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
import sys
import tempfile
import time
from contextlib import nullcontext
from itertools import pairwise
from pathlib import Path
from statistics import median
from urllib.request import ProxyHandler, build_opener

from benchmarks.long_run.run import LongRun, cpu_seconds, wait_until
from decodiloco.connect.archive import encode_archive_segment, list_segments, read_segment
from replay import open_tape
from streams.chain import Chain

SEGMENTS = 2000
DELAY_SECONDS = 0.05
SETTLE_SECONDS = 15
IDLE_SECONDS = 60
STATUS_TURNS = 5


def grow(kept, merges):
    """The folder of the run after about so many merges."""
    copy = kept / str(merges)
    if not copy.exists():
        run = LongRun(kept, sys.executable)
        with run.up() as up:
            wait_until(lambda: run.merges() >= merges, up)
        shutil.copytree(run.folder, copy)
    return copy


def archive_figures(run):
    segments = [read_segment(run.store, "long", x) for x in list_segments(run.store, "long")]
    events = max(each.last for each in segments)
    times = round(sum(len(each.records) for each in segments) / events, 3)
    return {"merges": run.merges(), "events": events, "segments": len(segments), "archived": times}


def status_seconds(run):
    return round(median(run.call("status", "long") for _ in range(STATUS_TURNS)), 2)


def costs(run, on_s3):
    found, hold = archive_figures(run), run.place / "hold"
    hold.touch()
    with run.on_s3() if on_s3 else nullcontext(), run.up() as up:
        try:
            wait_until(lambda: len([*run.place.glob("held-*")]) == 2, up)
            processes = {"launcher": up, **run.processes()}
            found["up, CPU s"] = {name: cpu_seconds(each) for name, each in processes.items()}
            found["up, S3"] = dict(run.requests)
            found["status, CPU s"] = status_seconds(run)
            found["idle minute, S3"] = idle_minute(run, up)
        finally:
            hold.unlink()
        run.call("close", "long")
        assert up.wait() == 0
        found["status when finished, CPU s"] = status_seconds(run)
    return found


def idle_minute(run, up):
    """Of `up`, its dashboard and `status --watch` together."""
    page = re.findall(r"watch the run at (\S+)", (run.place / "up.log").read_text())[-1]
    with (
        run.started("status", "long", "--watch"),
        build_opener(ProxyHandler({})).open(f"{page}updates") as updates,
    ):
        wait_until(lambda: any(b'"live"' in line for line in updates), up)
        time.sleep(SETTLE_SECONDS)
        run.requests.clear()
        time.sleep(IDLE_SECONDS)
        return dict(run.requests)


def restore(run):
    records = list(open_tape(run.folder / "run.tape"))
    for name in list_segments(run.store, "long"):
        run.store.delete(name.key)
    before = Chain("long")
    for start, stop in pairwise(len(records) * x // SEGMENTS for x in range(SEGMENTS + 1)):
        key, payload = encode_archive_segment(before, records[start:stop])
        run.store.put(key, [payload])
        before = Chain("long", stop, records[stop - 1].digest)
    shutil.rmtree(run.folder / "nats/store")
    with run.on_s3(DELAY_SECONDS):
        began_seconds = time.monotonic()
        run.call("restore", "long/run.toml", "--local")
        seconds = round(time.monotonic() - began_seconds, 1)
    return {"events": len(records), "seconds": seconds, **run.requests}


def main():
    parser = argparse.ArgumentParser(prog="python -m benchmarks.long_run")
    parser.add_argument("what", choices=["grow", "costs", "restore"])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--merges", type=int, nargs="+", default=[2000, 20_000])
    parser.add_argument("--s3", action="store_true", help="count the requests to an S3 server")
    parser.add_argument("--python", default=sys.executable, help="that of another checkout")
    options = parser.parse_args()
    kept = options.folder.resolve()
    kept.mkdir(parents=True, exist_ok=True)
    for merges in options.merges[: 1 if options.what == "restore" else None]:
        grown = grow(kept, merges)
        with tempfile.TemporaryDirectory(dir=kept) as place:
            run = LongRun(Path(place), options.python)
            shutil.copytree(grown, run.folder)
            (run.folder / "nats/port").unlink()
            if options.what == "costs":
                print(json.dumps(costs(run, options.s3)), flush=True)
            else:
                print(
                    json.dumps(restore(run) if options.what == "restore" else archive_figures(run))
                )


if __name__ == "__main__":
    main()
