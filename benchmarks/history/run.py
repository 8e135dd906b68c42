"""A script's run under `decodiloco up`, seen from outside: its processes, folder and tape."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import psutil

import decodiloco
from replay import open_tape
from replay.errors import PlaceUnknown
from streams.errors import Corrupt

TREE = Path(decodiloco.__file__).parents[1]
DECODILOCO = (sys.executable, "-m", "decodiloco")
POLL_SECONDS = 0.5
WAIT_SECONDS_MAX = 3600
FREE_DISK_BYTES_MIN = 2e9
FREE_MEMORY_BYTES_MIN = 3e8


class Run:
    """Notes peaks while it waits. On exit, it kills the processes that are left."""

    def __init__(self, name, script_arguments, settings, up_options=()):
        self.folder = Path(name).resolve()
        self.peak_disk_bytes = Counter()  # by the keys of `sizes`
        self.peak_memory_bytes = Counter()  # of the largest process of each role
        self._log = Path(f"{name}.log")
        self._command = [
            *(*DECODILOCO, "up", "--learners", "2", "--dir", name, "--page-port", "0", *up_options),
            *(f"--set={setting}" for setting in settings),
            *("--", sys.executable, "train.py", *map(str, script_arguments)),
        ]

    def __enter__(self):
        shutil.copy(Path(__file__).with_name("script.py"), "train.py")
        self.start()
        return self

    def __exit__(self, *_):
        self.kill_host()

    def start(self):
        with self._log.open("a") as log:
            self._up = psutil.Popen(self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def processes(self):
        """The launcher's running children by name, such as `learner-a` and `syncer-1`."""
        found = {}
        with suppress(FileNotFoundError):
            for name, pid, created in json.loads((self.folder / "processes.json").read_text()):
                with suppress(psutil.NoSuchProcess):
                    if (process := psutil.Process(pid)).create_time() == created:
                        found[name] = process
        return found

    def leader(self):
        return self.records("syncer_took_over")[-1].event.syncer

    def kill_host(self):
        processes = set(self.processes().values())
        if self._up.poll() is None:
            self._up.suspend()  # or it would start others
            processes.update(self._up.children(recursive=True))
            self._up.kill()
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs([self._up, *processes], timeout=10)

    def records(self, kind):
        """Those recorded so far: while the run lasts, its tape file is missing or incomplete."""
        found = []
        with suppress(PlaceUnknown, Corrupt):
            for record in open_tape(self.folder / "run.tape"):
                if record.event.kind == kind:
                    found.append(record)
        return found

    def merge_times(self, after=0.0):
        merges = self.records("fragment_merged")
        return [merge.time_seconds for merge in merges if merge.time_seconds > after]

    def wait_for_merges(self, count, after=0.0):
        self._wait(lambda: len(self.merge_times(after)) >= count)
        assert self._up.poll() is None, f"the run ended early:\n{self._log.read_text()[-3000:]}"

    def finish(self):
        """Waits for the end, and returns the script's final loss."""
        self._wait(lambda: False)
        output = self._log.read_text()
        assert self._up.returncode == 0, f"the run failed:\n{output[-3000:]}"
        assert set(re.findall(r"imported (.*\.py)", output)) == {decodiloco.__file__}
        return float(re.findall(r"final loss (\S+)", output)[-1])

    def sizes(self):
        """The bytes of the `folder`, of its subfolders and of the store's. Links count once."""
        sizes = Counter()
        inodes = set()
        for path in (*files_in(self.folder / "store"), *files_in(self.folder, skip="store")):
            with suppress(FileNotFoundError):
                if (stat := path.stat()).st_ino in inodes:
                    continue
                inodes.add(stat.st_ino)
                folders = path.relative_to(self.folder).parts[:-1]
                parts = ["folder", *folders[:1]]
                if len(folders) > 2 and folders[0] == "store":
                    parts.append(f"store/{folders[2]}")
                sizes.update(dict.fromkeys(parts, stat.st_size))
        return sizes

    def _wait(self, is_done):
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while self._up.poll() is None and not is_done():
            assert time.monotonic() < deadline, f"timed out:\n{self._log.read_text()[-3000:]}"
            assert shutil.disk_usage(".").free > FREE_DISK_BYTES_MIN, "the disk is nearly full"
            assert psutil.virtual_memory().available > FREE_MEMORY_BYTES_MIN, "memory is short"
            time.sleep(POLL_SECONDS)
            self.peak_disk_bytes |= self.sizes()
            for name, process in self.processes().items():
                with suppress(OSError, IndexError, psutil.Error):  # it has just exited
                    self._inspect(name.partition("-")[0], process)

    def _inspect(self, role, process):
        status = Path(f"/proc/{process.pid}/status").read_text()
        self.peak_memory_bytes |= {role: 1024 * int(status.split("VmHWM:")[1].split()[0])}
        if environment := process.environ():
            assert str(TREE) in environment["PYTHONPATH"].split(":"), f"{role} has another tree"


def files_in(top, skip=None):
    """Retention may delete folders meanwhile."""
    with suppress(FileNotFoundError):
        for path in top.iterdir():
            if path.name != skip:
                yield from files_in(path) if path.is_dir() else [path]


def call(*arguments):
    """Runs a command of decodiloco, and shows its output if it fails."""
    command = [*DECODILOCO, *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_SECONDS_MAX)
    if result.returncode:
        print(f"{arguments[0]} failed: {result.stdout[-500:]}{result.stderr[-1000:]}", flush=True)
    return result


def call_json(*arguments):
    lines = call(*arguments, "--json").stdout.splitlines()
    return json.loads(lines[-1]) if lines and lines[-1].startswith("{") else {}
