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
    """Runs all checks of this machine's GPUs. Without any, that fails, and the CPU is checked.

    `model`, `dtype` and `learners` decide how much pinned memory is tried. Without `learners`,
    there is one for every `ranks` GPUs.
    """
    layout = estimate_outline(RunConfig(name="doctor"), model or DEFAULT_MODEL, dtype).layout
    report = DoctorReport()
    kind = "cpu"
    count = 1
    *versions, _ = describe_installation()  # the last is a folder
    report.add_success("installation", "; ".join([*versions, platform.platform()]))
    has_accelerator = torch.accelerator.is_available()
    accelerator = torch.accelerator.current_accelerator() if has_accelerator else None
    if accelerator:
        kind = accelerator.type
        count = torch.accelerator.device_count()
    else:
        remedy = "check the driver and CUDA_VISIBLE_DEVICES, and that torch is a build for your GPU"
        report.add_failure("GPU", UsageError(f"torch {torch.__version__} finds none; {remedy}"))
    stay_on_loopback()
    for number in handled_signals():  # each ends the processes and deletes their files
        signal.signal(number, signal.default_int_handler)
    for checks in _check_groups(kind, count, layout, learners or max(1, count // ranks)):
        print(f"checking {', '.join(checks)} ...", file=sys.stderr)
        _run_together(checks, report)
    if count == 1:
        report.add_success("DDP and FSDP2", "not checked, since they need several GPUs")
    return report


def _check_groups(
    kind: str, count: int, layout: Layout, learners: int
) -> Iterator[dict[str, Check]]:
    """The checks by name, in groups that run at the same time, for `count` devices of a `kind`."""
    names = [kind] if kind == "cpu" else [f"{kind}:{index}" for index in range(count)]
    yield {f"{name} copies": partial(DeviceTrial.copy, device=name) for name in names}
    if is_gpu(torch.device(kind)):
        yield {"pinned memory": lambda trial: trial.pin(kind, layout, learners)}
    yield {"a learner on each device": lambda trial: trial.launch(kind, "plain", count)}
    if count > 1:
        yield {"DDP": lambda trial: trial.launch(kind, "ddp", count)}
        yield {"FSDP2": lambda trial: trial.launch(kind, "fsdp", count)}


def _run_together(checks: dict[str, Check], report: DoctorReport) -> None:
    """Runs the checks in threads, each in a temporary folder, and adds their results."""

    def run(check: Check) -> str:
        with tempfile.TemporaryDirectory(prefix="decodiloco-", ignore_cleanup_errors=True) as path:
            return check(DeviceTrial(Path(path), stop))

    stop = threading.Event()
    with ThreadPoolExecutor(len(checks)) as pool:
        try:
            started = {name: pool.submit(run, check) for name, check in checks.items()}
            for name, running in started.items():
                try:
                    report.add_success(name, running.result())
                except (DeviceFailed, OSError) as error:
                    report.add_failure(name, DeviceFailed(anonymous(str(error))))
                    print(f"  failed: {report.checks[-1].message}", file=sys.stderr)
        finally:
            stop.set()  # after Ctrl-C, this ends the checks that still run


def anonymous(message: str) -> str:
    """Shortens an error message to one line that is safe to paste into a bug report.

    It hides secrets from the environment, the host's name, and addresses and paths (`_PLACES`).
    """
    for name, value in os.environ.items():
        is_secret = re.search("KEY|TOKEN|SECRET|PASS", name)
        if is_secret and len(value) >= 8:  # a shorter value is a switch, such as "true"
            message = message.replace(value, "***")
    host = re.escape(platform.node().partition(".")[0] or "localhost")
    message = re.sub(rf"{_PLACES}|\b{host}\b[\w.-]*", "***", message)
    return sanitize(shorten(message, MESSAGE_LENGTH_MAX))


class DeviceTrial:
    """The processes of one check. Its methods return the finding, or raise DeviceFailed."""

    def __init__(self, folder: Path, stop: threading.Event) -> None:
        self._folder = folder
        self._stop = stop

    def copy(self, device: str) -> str:
        """Checks the copies between this device and the host."""
        self._run("its process", SCRIPT, self._folder, "copies", device)
        return self._finding()

    def pin(self, kind: str, layout: Layout, learners: int) -> str:
        """Checks that this machine can pin the host memory that so many learners would need.

        A limit may be the whole machine's, so one process pins it all. If there is room, that
        includes the buffers for their checkpoints.
        """
        purpose = f"{learners} learner(s) of {layout.total_elements:,} parameters (--model)"
        # These are lists of buffer sizes, so a multiplication repeats them.
        transfer_sizes = learners * reserved_sizes(_fragment_formats(layout))
        spare_bytes = PINNED_SHARE_MAX * free_memory_bytes() - sum(transfer_sizes)
        if spare_bytes < 0:
            raise DeviceFailed(
                f"{-spare_bytes / 1e9:,.1f} GB of host memory are missing for {purpose}; start "
                "fewer learners here, with more GPUs each, or use a larger machine"
            )
        needs = {purpose: transfer_sizes}
        tensor_sizes = [
            tensor.elements * getattr(torch, tensor.dtype).itemsize for tensor in layout.tensors
        ]
        moment_sizes = 2 * learners * tensor_sizes  # AdamW has two moments for each tensor
        has_room = sum(moment_sizes) <= FREE_MEMORY_FRACTION * spare_bytes
        if has_room:
            needs["checkpoints of AdamW"] = moment_sizes
        (self._folder / "needs.json").write_text(json.dumps(needs))
        self._run("its process", SCRIPT, self._folder, "pinning", kind)
        return self._finding() + ("" if has_room else "; checkpoints of AdamW will pause training")

    def launch(self, kind: str, parallel: str, count: int) -> str:
        """Trains a short run under `up`, with a kill and a restart, and verifies it.

        With `parallel` "plain" it has `count` learners; with "ddp" or "fsdp", one of so many ranks.
        """
        folder = self._folder
        run = self._folder / "run"
        learners = count
        script = [SCRIPT, folder, parallel, kind]
        if parallel != "plain":
            learners = 1
            script = [*TORCHRUN, f"--nproc-per-node={count}", "-m", *script]
        options = f"--learners={learners}", f"--dir={run}", *SETTINGS
        output = self._run(
            "`up`", "decodiloco", "up", *options, "--", sys.executable, "-m", *script
        )
        if warning := re.search(r"WARNING: (learner \S+ (trains on|will not be).*)", output):
            raise DeviceFailed(warning[1])
        finding = self._finding()
        self._run("`verify`", "decodiloco", "verify", run)
        restarted = len([*folder.glob("*.killed")])
        return f"{finding}; {restarted} of {count} restarted; `verify` agrees"

    def _finding(self) -> str:
        """The text that the processes have left. Raises DeviceFailed if their weights differ."""
        results = [json.loads(path.read_text()) for path in sorted(self._folder.glob("*.result"))]
        if len({result.get("weights") for result in results}) > 1:
            raise DeviceFailed("the GPUs end with different weights")
        return next(str(result["text"]) for result in results if "text" in result)

    def _run(self, what: str, *arguments: object) -> str:
        """Runs `python -m` with these arguments, and returns its output.

        Raises DeviceFailed, which calls it `what`, if it fails or hangs.
        """
        folder = self._folder
        log = folder / "log"
        variables = {name: text for name, text in os.environ.items() if not name.startswith(PREFIX)}
        # The switch keeps torchrun from opening a TCP store for its ranks.
        variables |= {"TMPDIR": str(folder), "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
        command = [sys.executable, "-m", *map(str, arguments)]
        with log.open("w") as file:
            process = psutil.Popen(
                command, env=variables, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )
        status = self._wait(process)
        errors = sorted(folder.glob("*.error"), key=os.path.getmtime)
        if status is None:
            for running in (process, *process.children(recursive=True)):
                with suppress(psutil.Error):
                    running.kill()
        output = log.read_text(errors="replace")
        if errors:
            raise DeviceFailed(errors[0].read_text())
        if status is None:
            raise DeviceFailed(
                f"{what} hung for {DEVICE_CHECK_SECONDS_MAX:.0f} s{self._hang_place()}"
            )
        if status:
            last_lines = " ".join(output.splitlines()[-2:]) or "no output"
            raise DeviceFailed(f"{what} {how_it_ended(status)}: {last_lines}")
        return output

    def _wait(self, process: psutil.Popen) -> int | None:
        """Waits for the exit code; None at the time limit, at a stop, or once there is an error.

        The first error file ends the wait, since the launcher would try again.
        """
        deadline_seconds = time.monotonic() + DEVICE_CHECK_SECONDS_MAX
        while True:
            status: int | None = process.poll()
            if status is not None or any(self._folder.glob("*.error")):
                return status
            if self._stop.wait(SUPERVISOR_POLL_SECONDS) or time.monotonic() > deadline_seconds:
                return None

    def _hang_place(self) -> str:
        """The innermost calls of a hung process's main thread, as ", in f, in g"."""
        stacks = "".join(path.read_text() for path in self._folder.glob("*.stack"))
        _, _, main_stack = stacks.rpartition("Thread 0x")  # faulthandler prints that one last
        calls = re.findall(r" in (\w+)", main_stack)
        return "".join(f", in {call}" for call in calls[:4])


def _fragment_formats(layout: Layout) -> list[dict[str, tuple[tuple[int, ...], torch.dtype]]]:
    """For each fragment, the shape and dtype of its tensors by name."""
    return [
        {tensor.name: (tensor.shape, getattr(torch, tensor.dtype)) for tensor in tensors}
        for tensors in map(layout.tensors_of, range(layout.fragments))
    ]
