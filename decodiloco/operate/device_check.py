"""`decodiloco doctor --device`: a process for each GPU checks it alone, and then with the others.

A GPU can hang or end its process, so this one never uses a GPU.
"""

from __future__ import annotations

import multiprocessing
import signal
import tempfile
import threading
import time
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Connection, wait
from multiprocessing.synchronize import Barrier
from pathlib import Path

import torch
import torch.distributed as dist

from decodiloco.config.times import DEVICE_CHECK_SECONDS_MAX
from decodiloco.errors import DeviceFailed
from decodiloco.learner.device_link import DeviceLink
from decodiloco.local.rank_processes import die_with_parent, stay_on_loopback
from decodiloco.operate.checks import describe_installation
from decodiloco.operate.device_run import check_run, fitting_batch, synchronize
from decodiloco.operate.doctor import DoctorReport
from decodiloco.process.logs import configure_logging
from decodiloco.training.devices import build_advice, first_line
from decodiloco.training.ranks import Ranks
from streams.errors import AskedWrongly

COPIED_BYTES = 2**26
ADVICE = "try `make gpu-test` in a checkout, and report it with the line `installation`"


def check_devices() -> DoctorReport:
    """Without a GPU, that is a failure, and the CPU is checked."""
    report, kind, count = DoctorReport(), "cpu", 1
    report.add_success("installation", "; ".join(describe_installation()))
    if torch.accelerator.is_available() and (found := torch.accelerator.current_accelerator()):
        kind, count = found.type, torch.accelerator.device_count()
    else:
        remedy = "check the driver and CUDA_VISIBLE_DEVICES, and that torch is a build for your GPU"
        report.add_failure("GPU", AskedWrongly(f"torch {torch.__version__} finds none; {remedy}"))
    context = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory(prefix="decodiloco-doctor-") as folder:
        pipes, processes, barrier = {}, [], context.Barrier(count)
        try:
            for rank in range(count):
                ours, theirs = context.Pipe(duplex=False)
                device = torch.device(kind if kind == "cpu" else f"{kind}:{rank}")
                arguments = Ranks(device, rank, count), Path(folder), theirs, barrier
                processes.append(context.Process(target=_check, args=arguments, daemon=True))
                processes[-1].start()
                theirs.close()
                pipes[ours] = str(device)
            _collect(report, pipes, barrier)
        finally:
            for process in processes:
                process.kill()
                process.join()
    report.checks.sort(key=lambda check: (check.name != "installation", check.name))
    return report


def _collect(report: DoctorReport, doing: dict[Connection, str], barrier: Barrier) -> None:
    """A process sends the name of each check, then its result; an empty name is its end."""
    while doing:
        ready = wait(list(doing), DEVICE_CHECK_SECONDS_MAX)
        for pipe in [each for each in doing if each in ready or not ready]:
            try:
                silence = False, f"no result within {DEVICE_CHECK_SECONDS_MAX:.0f} s; {ADVICE}"
                told = pipe.recv() if ready else silence
            except EOFError:
                told = False, f"its process has died; {ADVICE}"
            if isinstance(told, str):
                doing[pipe] = told
            elif not told[0]:
                report.add_failure(doing[pipe], DeviceFailed(told[1]))
                doing[pipe] = ""
                barrier.abort()
            elif told[1]:
                report.add_success(doing[pipe], told[1])
            if not doing[pipe]:
                del doing[pipe]


def _check(ranks: Ranks, folder: Path, pipe: Connection, barrier: Barrier) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent ends this process
    die_with_parent()
    stay_on_loopback()
    configure_logging("error")
    torch.set_num_threads(1)
    device, alone = ranks.device, Ranks(ranks.device)
    checks: dict[str, Callable[[], str]] = {f"{device} copies": partial(_copy_rates, device)}
    for name, dtype in (("float32", torch.float32), ("bfloat16", torch.bfloat16)):
        checks[f"{device} {name}"] = partial(_run, alone, dtype, folder / f"{ranks.rank}-{name}")
    if ranks.count > 1:
        checks[f"together, rank {ranks.rank}"] = partial(_run_together, ranks, folder, barrier)
    for name, check in checks.items():
        pipe.send(name)
        try:
            if hasattr(backend := torch.get_device_module(device), "set_device"):
                backend.set_device(device)
            pipe.send((True, check()))
        except Exception as error:  # whatever torch raises is the finding
            advice = build_advice(error, device) or ADVICE
            pipe.send((False, f"{type(error).__name__}: {first_line(error)}; {advice}"))
            return
    pipe.send("")


def _copy_rates(device: torch.device) -> str:
    link, live = DeviceLink(device), {"": torch.ones(COPIED_BYTES // 4, device=device)}
    host = link.to_host(live)
    rates = []
    for copy in (lambda: link.fill(host, live), lambda: live[""].copy_(link.to_device(host)[""])):
        synchronize(device)
        begun_seconds = time.perf_counter()
        copy()
        host.wait()
        synchronize(device)
        rates.append(COPIED_BYTES / 1e9 / (time.perf_counter() - begun_seconds))
    how = "beside training" if link.is_async else "on the training thread"
    return f"{rates[0]:.1f} GB/s to the host and {rates[1]:.1f} GB/s back, {how}"


def _run(ranks: Ranks, dtype: torch.dtype, folder: Path) -> str:
    has_bfloat16 = getattr(torch.get_device_module(ranks.device), "is_bf16_supported", None)
    if dtype == torch.bfloat16 and has_bfloat16 and not has_bfloat16():
        return "not checked, since this device has no bfloat16"
    folder.mkdir(exist_ok=True)
    step = check_run(ranks, dtype, fitting_batch(ranks.device, dtype), folder)
    return (
        f"merges and a restart give the CPU's digests; a step takes {1e3 * step.plain:.0f} ms "
        f"alone and {1e3 * step.joined:.0f} ms with session and syncer in its process, "
        f"{step.call / step.joined:.1%} of that in `session.step`"
    )


def _run_together(ranks: Ranks, folder: Path, barrier: Barrier) -> str:
    """Under FSDP2. Says nothing if another device has failed alone, which is then the finding."""
    try:
        barrier.wait()
    except threading.BrokenBarrierError:
        return ""
    name = dist.get_default_backend_for_device(ranks.device)
    backends, address = f"cpu:gloo,{ranks.device.type}:{name}", (folder / "ranks").as_uri()
    dist.init_process_group(backends, address, rank=ranks.rank, world_size=ranks.count)
    return f"FSDP2 over {name}: {_run(ranks, torch.float32, folder / 'together')}"
