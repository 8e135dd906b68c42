"""`decodiloco doctor --device`: each GPU alone, pinned memory, and runs through the launcher.

A GPU can hang or end its process, so only `device_script` uses one. The report is for pasting into
a bug report, and names no host, address, folder or key.
"""

from __future__ import annotations

import json
import os
import platform
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from textwrap import shorten

import psutil
import torch

from decodiloco.config import RunConfig
from decodiloco.config.times import DEVICE_CHECK_SECONDS_MAX, SUPERVISOR_POLL_SECONDS
from decodiloco.errors import DeviceFailed
from decodiloco.fragments.layout import Dtype, Layout
from decodiloco.launch.placement import stay_on_loopback
from decodiloco.launch.supervisor import how_it_ended
from decodiloco.learner.checkpoint.capture import FREE_MEMORY_FRACTION
from decodiloco.learner.device_link import is_gpu, reserved_sizes
from decodiloco.operate.checks import describe_installation
from decodiloco.operate.doctor import DoctorReport
from decodiloco.operate.run_outline import estimate_outline
from decodiloco.process.launch import PREFIX
from decodiloco.process.resources import free_memory_bytes
from decodiloco.process.signals import handled_signals
from streams.errors import UsageError
from streams.sanitize import sanitize

DEFAULT_MODEL = "135e6"
SCRIPT = "decodiloco.operate.device_script"
# Ranks meet in a file, since torchrun's own store would listen on every interface.
TORCHRUN = "torch.distributed.run", "--rdzv-backend=c10d", "--rdzv-conf=store_type=file"
# With an outer momentum, so short a run of so simple a task would end in the middle of a swing.
SETTINGS = "--set=name=doctor", "--set=outer.lr=1", "--set=outer.momentum=0"
PINNED_SHARE_MAX = 0.75  # of the free memory: learners need the rest for residuals and buffers
MESSAGE_LENGTH_MAX = 500
_PLACES = (  # URLs, paths, addresses of IPv4 and IPv6, and a host with its port as NCCL prints it
    r"\w+://\S+|(?<![\w.])/[\w.][^\s'\")]*|\b\d+(\.\d+){3}\b|\b([\da-f]{0,4}:){2,7}[\da-f]{1,4}\b"
    r"|[\w.-]+<\d+>"
)

Check = Callable[["DeviceTrial"], str]


def check_devices(
    model: str | None, dtype: Dtype, learners: int | None, ranks: int
) -> DoctorReport:
    """The arguments size the pinned memory. No GPU is a failure, and the CPU is then checked."""
    layout = estimate_outline(RunConfig(name="doctor"), model or DEFAULT_MODEL, dtype).layout
    report, kind, count = DoctorReport(), "cpu", 1
    *versions, _ = describe_installation()  # the last is a folder
    report.add_success("installation", "; ".join([*versions, platform.platform()]))
    if torch.accelerator.is_available() and (found := torch.accelerator.current_accelerator()):
        kind, count = found.type, torch.accelerator.device_count()
    else:
        remedy = "check the driver and CUDA_VISIBLE_DEVICES, and that torch is a build for your GPU"
        report.add_failure("GPU", UsageError(f"torch {torch.__version__} finds none; {remedy}"))
    stay_on_loopback()
    for number in handled_signals():  # each ends the processes and deletes their files
        signal.signal(number, signal.default_int_handler)
    for checks in _stages(kind, count, layout, learners or max(1, count // ranks)):
        print(f"checking {', '.join(checks)} ...", file=sys.stderr)
        _run_together(checks, report)
    if count == 1:
        report.add_success("DDP and FSDP2", "not checked, since they need several GPUs")
    return report


def _stages(kind: str, count: int, layout: Layout, learners: int) -> Iterator[dict[str, Check]]:
    names = [kind] if kind == "cpu" else [f"{kind}:{index}" for index in range(count)]
    yield {f"{each} copies": partial(DeviceTrial.copy, device=each) for each in names}
    if is_gpu(torch.device(kind)):
        yield {"pinned memory": lambda trial: trial.pin(kind, layout, learners)}
    yield {"a learner on each device": lambda trial: trial.launch(kind, "plain", count)}
    if count > 1:
        yield {"DDP": lambda trial: trial.launch(kind, "ddp", count)}
        yield {"FSDP2": lambda trial: trial.launch(kind, "fsdp", count)}


def _run_together(checks: dict[str, Check], report: DoctorReport) -> None:
    def run(check: Check) -> str:
        with tempfile.TemporaryDirectory(prefix="decodiloco-", ignore_cleanup_errors=True) as path:
            return check(DeviceTrial(Path(path), stop))

    stop = threading.Event()
    with ThreadPoolExecutor(len(checks)) as pool:
        try:
            for name, running in [(name, pool.submit(run, x)) for name, x in checks.items()]:
                try:
                    report.add_success(name, running.result())
                except (DeviceFailed, OSError) as error:
                    report.add_failure(name, DeviceFailed(anonymous(str(error))))
                    print(f"  failed: {report.checks[-1].message}", file=sys.stderr)
        finally:
            stop.set()  # as after Ctrl-C


def anonymous(message: str) -> str:
    """One short line without what tells whose machine this is, or lets anybody in."""
    secrets = (x for name, x in os.environ.items() if re.search("KEY|TOKEN|SECRET|PASS", name))
    for secret in (each for each in secrets if len(each) >= 8):  # shorter ones are switches
        message = message.replace(secret, "***")
    host = re.escape(platform.node().partition(".")[0] or "localhost")
    message = re.sub(rf"{_PLACES}|\b{host}\b[\w.-]*", "***", message)
    return sanitize(shorten(message, MESSAGE_LENGTH_MAX))


class DeviceTrial:
    """The processes of one check. Its methods return the finding, or raise DeviceFailed."""

    def __init__(self, folder: Path, stop: threading.Event) -> None:
        self._folder, self._stop = folder, stop

    def copy(self, device: str) -> str:
        self._run("its process", SCRIPT, self._folder, "copies", device)
        return self._finding()

    def pin(self, kind: str, layout: Layout, learners: int) -> str:
        """As much as so many learners would, since a limit may be that of the machine."""
        fragments = [
            {each.name: (each.shape, getattr(torch, each.dtype)) for each in layout.tensors_of(at)}
            for at in range(layout.fragments)
        ]
        purpose = f"{learners} learner(s) of {layout.total_elements:,} parameters (--model)"
        needs = {purpose: learners * reserved_sizes(fragments)}
        if (left := PINNED_SHARE_MAX * free_memory_bytes() - sum(needs[purpose])) < 0:
            raise DeviceFailed(
                f"{-left / 1000000000.0:,.1f} GB of host memory are missing for {purpose}; start "
                "fewer learners here, with more GPUs each, or use a larger machine"
            )
        moments = (
            2 * learners * [x.elements * getattr(torch, x.dtype).itemsize for x in layout.tensors]
        )
        if has_room := sum(moments) <= FREE_MEMORY_FRACTION * left:
            needs["checkpoints of AdamW"] = moments
        (self._folder / "needs.json").write_text(json.dumps(needs))
        self._run("its process", SCRIPT, self._folder, "pinning", kind)
        return self._finding() + ("" if has_room else "; checkpoints of AdamW will pause training")

    def launch(self, kind: str, parallel: str, count: int) -> str:
        """`count` learners, or one of so many ranks."""
        folder, run = self._folder, self._folder / "run"
        learners, script = count, [SCRIPT, folder, parallel, kind]
        if parallel != "plain":
            learners, script = 1, [*TORCHRUN, f"--nproc-per-node={count}", "-m", *script]
        options = f"--learners={learners}", f"--dir={run}", *SETTINGS
        output = self._run(
            "`up`", "decodiloco", "up", *options, "--", sys.executable, "-m", *script
        )
        if warning := re.search(r"WARNING: (learner \S+ (trains on|will not be).*)", output):
            raise DeviceFailed(warning[1])
        finding = self._finding()
        self._run("`verify`", "decodiloco", "verify", run)
        return f"{finding}; {len([*folder.glob('*.killed')])} of {count} restarted; `verify` agrees"

    def _finding(self) -> str:
        results = [json.loads(each.read_text()) for each in sorted(self._folder.glob("*.result"))]
        if len({each.get("weights") for each in results}) > 1:
            raise DeviceFailed("the GPUs end with different weights")
        return next(str(each["text"]) for each in results if "text" in each)

    def _run(self, what: str, *arguments: object) -> str:
        """The output of `python -m`. The first error ends it: the launcher would try again."""
        folder, log = self._folder, self._folder / "log"
        variables = {name: x for name, x in os.environ.items() if not name.startswith(PREFIX)}
        variables |= {"TMPDIR": str(folder), "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
        command = [sys.executable, "-m", *map(str, arguments)]
        with log.open("w") as file:
            process = psutil.Popen(
                command, env=variables, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )
        deadline_seconds = time.monotonic() + DEVICE_CHECK_SECONDS_MAX
        while (status := process.poll()) is None and not any(folder.glob("*.error")):
            if self._stop.wait(SUPERVISOR_POLL_SECONDS) or time.monotonic() > deadline_seconds:
                break
        errors = sorted(folder.glob("*.error"), key=os.path.getmtime)
        for each in [process, *process.children(recursive=True)] if status is None else ():
            with suppress(psutil.Error):
                each.kill()
        output = log.read_text(errors="replace")
        if errors:
            raise DeviceFailed(errors[0].read_text())
        if status is None:
            stack = "".join(each.read_text() for each in folder.glob("*.stack"))
            calls = re.findall(r" in (\w+)", stack.rpartition("Thread 0x")[2])  # of a main thread
            where = "".join(f", in {each}" for each in calls[:4])
            raise DeviceFailed(f"{what} hung for {DEVICE_CHECK_SECONDS_MAX:.0f} s{where}")
        if status:
            last_lines = " ".join(output.splitlines()[-2:]) or "no output"
            raise DeviceFailed(f"{what} {how_it_ended(status)}: {last_lines}")
        return output
