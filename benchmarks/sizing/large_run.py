"""A whole run of a large model with nothing set but its end, on real processes. Linux only.

python -m benchmarks.sizing.large_run [--parameters 1e9] [--cycles 10] [--step-seconds 2]

One NATS server, a syncer, a folder as store, and one learner whose steps sleep. In the first half
the steps set the pace: by default they take 1.25 times what `doctor` says that the host needs.
Then the learner gets a `kill -9`, and restarts with steps so short that coding, merging and storing
set the pace. `doctor` forecasts both cycles before the first step. All files are in one folder
below TMPDIR, which is deleted at the end; 1e9 parameters take up to 70 GB there.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, suppress
from itertools import takewhile
from pathlib import Path

import psutil

from benchmarks.figures import Figure
from decodiloco.gateway.quota import bytes_in
from decodiloco.launch.folder import write_config
from decodiloco.retention.store_size import MB
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.run.stored_opening import find_opening
from replay import open_tape
from streams.events import FragmentMerged, LearnerJoined, RunClosing
from streams.nats.server import NatsServer

RUN, LEARNER = "large", "benchmarks.traffic.learner"
FRAGMENTS = INNER_STEPS = 24  # the defaults
PACED_MARGIN = 1.25
SHORT_STEP_NS = 0.5  # per parameter: H such steps are shorter than a cycle's coding and merging
POLL_SECONDS, SILENT_SECONDS_MAX = 0.25, 600
FREE_BYTES_MIN = 2 * 10**9


class LargeRun:
    """Starts processes, and notes their peaks while it waits. The stack stops and deletes all."""

    def __init__(self, stack, settings):
        self._stack, self._running, self.peaks = stack, {}, {}
        self._cpu = []  # the time, and the CPU seconds of the running processes and of the machine
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="large-run-")))
        self.store, self.config = self.folder / "store", self.folder / "run.toml"
        self.store.mkdir()
        (self.folder / "tmp").mkdir()
        self.nats = NatsServer.start(self.folder / "nats")
        stack.callback(self.nats.stop)
        here = {"nats": self.nats.url, "store": self.store.as_uri()}
        write_config(self.folder, {"run": {"name": RUN, **settings}, "here": here})

    def start(self, name, module, *arguments):
        folders = {"XDG_CACHE_HOME": str(self.folder / "disk"), "TMPDIR": str(self.folder / "tmp")}
        command = [sys.executable, "-m", module, *map(str, arguments)]
        with self._file(name, "out").open("w") as out, self._file(name, "log").open("w") as log:
            process = subprocess.Popen(command, env=os.environ | folders, stdout=out, stderr=log)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        self._running[name] = process

    def kill(self, name):
        self._running[name].kill()
        self._running.pop(name).wait()

    def finish(self, name):
        """Returns the exit code and the last line of the output."""
        process = self._running[name]
        self._wait(lambda: process.poll() is not None, name)
        return self._running.pop(name).returncode, self._last_line(name)

    def call(self, name, module, *arguments):
        self.start(name, module, *arguments)
        code, line = self.finish(name)
        assert code == 0, self.failure(name, f"exited with {code}")
        return line

    def wait_for_merge(self, learner, step):
        self._wait(lambda: int([0, *self._last_line(learner).split()[1:2]][-1]) >= step, None)

    def _wait(self, is_done, may_exit):
        stored, since = None, time.monotonic()
        while not is_done():
            pids = {name: each.pid for name, each in self._running.items()}
            own = Counter()
            for name, pid in {**pids, "nats-server": self.nats.pid}.items():
                with suppress(OSError, IndexError):  # it has just exited
                    self._note(f"memory of {name}", peak_bytes(pid))
                    own[name] = cpu_seconds(pid)
            busy = psutil.cpu_times()
            self._cpu.append((time.time(), own, busy.user + busy.nice + busy.system))
            for name, process in self._running.items():
                code = process.poll()
                assert name == may_exit or not code, self.failure(name, f"exited with {code}")
            self._note("the learner's disk", bytes_in(self.folder / "disk"))
            self._note("store", now := bytes_in(self.store))
            if now != stored:
                stored, since = now, time.monotonic()
            assert time.monotonic() - since < SILENT_SECONDS_MAX, f"{list(pids)} make no progress"
            assert shutil.disk_usage(self.folder).free > FREE_BYTES_MIN, "the disk is nearly full"
            time.sleep(POLL_SECONDS)

    def cpu_between(self, began, ended):
        """The CPU seconds of the learner, of the syncer, and of everything else on the machine."""
        first, *_, last = (each for each in self._cpu if began <= each[0] <= ended)
        own = last[1] - first[1]
        learner = own["learner"] + own["restarted learner"]
        return learner, own["syncer"], last[2] - first[2] - own.total()

    def _note(self, name, size_bytes):
        self.peaks[name] = max(size_bytes, self.peaks.get(name, 0))

    def _file(self, name, suffix):
        return self.folder / f"{name}.{suffix}"

    def _last_line(self, name):
        return self._file(name, "out").read_text().rpartition("\n")[0].rpartition("\n")[2]

    def failure(self, name, what):
        tails = (self._file(name, each).read_text()[-3000:] for each in ("out", "log"))
        return "\n".join([f"{name} {what}", *tails])

    def warnings(self):
        for log in sorted(self.folder.glob("*.log")):
            lines = [
                each
                for each in log.read_text().splitlines()
                if re.search('"warning"|Warning:', each)
            ]
            yield from (f"{log.stem}: {each[:400]}" for each in lines[:3])


def whole_cycles(times):
    """Their number, beginning and end. Fragments differ, so a part of a cycle would mislead."""
    cycles = (len(times) - 1) // FRAGMENTS
    assert cycles, "no whole cycle was measured; give more --cycles"
    return cycles, times[-1 - cycles * FRAGMENTS], times[-1]


def cycles_of(tape, killed_at):
    """Before the kill and after it, without each incarnation's first cycle and the closing pass."""
    times, joined_at = [], 0
    for record in takewhile(lambda each: not isinstance(each.event, RunClosing), tape):
        if isinstance(record.event, LearnerJoined):
            joined_at = len(times)
        elif isinstance(record.event, FragmentMerged):
            times.append(record.time_seconds)
    return whole_cycles(times[FRAGMENTS:killed_at]), whole_cycles(times[joined_at + FRAGMENTS :])


def measure(options, stack):
    settings = {"end": {"merges": options.cycles * FRAGMENTS}}
    if options.budget_mb:
        settings["retention"] = {"budget_mb": options.budget_mb}
    run = LargeRun(stack, settings)
    model, short = int(options.parameters), max(0.01, SHORT_STEP_NS * options.parameters / 1e9)
    run.call("opener", LEARNER, run.config, model, "open")
    retention = find_opening(LocalStore(run.store), RUN).run.retention
    asked = ("doctor", run.config, "--json", "--step-seconds", short)
    sizing = json.loads(run.call("doctor", "decodiloco", *asked))["sizing"]
    bound = sizing["shared_cycle_seconds"]
    step = options.step_seconds or round(PACED_MARGIN * bound / INNER_STEPS, 3)
    asked = (*asked[:-1], step)
    paced = json.loads(run.call("doctor", "decodiloco", *asked))["sizing"]["shared_cycle_seconds"]
    print(f"{retention!r}\n{json.dumps(sizing)}", flush=True)

    killed_at = (options.cycles * FRAGMENTS) * 2 // 5 + FRAGMENTS // 3
    run.start("syncer", "decodiloco", "syncer", run.config, "--id", "s1")
    run.start("learner", LEARNER, run.config, model, "a", step)
    run.wait_for_merge("learner", killed_at)
    run.kill("learner")
    run.call("restarted learner", LEARNER, run.config, model, "a", short)
    run.finish("syncer")
    place = f"{run.nats.url}/{RUN}"
    run.start("verify", "decodiloco", "verify", place)
    code, _ = run.finish("verify")
    assert code == 0, run.failure("verify", f"exited with {code}")
    print("\n".join(run.warnings()))

    budget, store = MB * retention.budget_mb, run.peaks.pop("store")
    yield Figure("Peak of the store", store / 1e9, budget / 1e9, "GB", "its budget")
    model_gigabytes = 4 * sizing["parameters"] / 1e9
    for name, size_bytes in sorted(run.peaks.items()):
        yield Figure(f"Peak {name}", size_bytes / 1e9, model_gigabytes, "GB", "the model")
    measured = cycles_of(open_tape(place), killed_at)
    coding, merging = (
        sizing[f"{x}_cores"] * sizing["steps_seconds"] for x in ("coding", "merging")
    )
    for seconds, forecast, (cycles, began, ended) in zip(
        (step, short), (paced, bound), measured, strict=True
    ):
        found, (learner, syncer, others) = (ended - began) / cycles, run.cpu_between(began, ended)
        name = f"A cycle with steps of {seconds:.3g} s"
        yield Figure(name, found, forecast, "s", "the forecast")
        yield Figure("CPU time of the learner", learner / cycles, coding, "s", "the forecast")
        yield Figure("CPU time of the syncer", syncer / cycles, merging, "s", "the forecast")
        print(f"Other programs took {others / (ended - began):.1f} cores")


def cpu_seconds(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def peak_bytes(pid):
    return 1024 * int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0])


def main():
    parser = argparse.ArgumentParser(prog="python -m benchmarks.sizing.large_run")
    parser.add_argument("--parameters", type=float, default=1e9)
    parser.add_argument("--cycles", type=int, default=10, help="at least 8")
    parser.add_argument("--step-seconds", type=float, help="until the kill")
    parser.add_argument("--budget-mb", type=int, help="so that a small model's run deletes, too")
    options, began = parser.parse_args(), time.monotonic()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit("interrupted"))
    with ExitStack() as stack:
        for figure in measure(options, stack):
            print(figure, flush=True)
    print(f"took {time.monotonic() - began:.0f} s")


if __name__ == "__main__":
    main()
