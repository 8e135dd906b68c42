"""`decodiloco doctor --device`: a process for each GPU checks it alone, and then with the others.

A GPU can hang or end its process, so this one never uses a GPU.

`check_run` is a short run of one learner on a device, with a syncer in the same process, and its
checks. Parameters and updates are small integers, so all arithmetic is exact. With carry and a
merge that applies the delta unchanged, the model and every merged version must then have the values
that plain training has on the CPU, whenever copies and adoptions happen.
"""

from __future__ import annotations

import multiprocessing
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection, wait
from multiprocessing.synchronize import Barrier
from pathlib import Path
from statistics import median

import torch
import torch.distributed as dist
from torch import nn

from decodiloco.config import Config, parse_config
from decodiloco.config.times import DEVICE_CHECK_SECONDS_MAX
from decodiloco.connect.backends import Backends
from decodiloco.errors import DeviceFailed, Disagreement
from decodiloco.fragments.part import local_tensor, part_of
from decodiloco.fragments.partition import partition
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.launch.placement import die_with_parent, stay_on_loopback
from decodiloco.learner.device_link import DeviceLink, first_line
from decodiloco.open_run import open_run
from decodiloco.operate.checks import describe_installation
from decodiloco.operate.doctor import DoctorReport
from decodiloco.process.logs import configure_logging
from decodiloco.process.threads import NetworkThread
from decodiloco.session.join import join
from decodiloco.session.session import Session
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.formats.tensors import encode_tensors
from decodiloco.syncer.service import run_syncer
from decodiloco.training.devices import build_advice
from decodiloco.training.ranks import Ranks
from streams.errors import AskedWrongly
from streams.events import DeltaOffered, FragmentMerged
from streams.memory import MemoryHeartbeats, MemoryInbox, MemoryTape

COPIED_BYTES = 2**26
ADVICE = "try `make gpu-test` in a checkout, and report it with the line `installation`"

LAYERS, WIDTH = 4, 1024
MERGES = 12
TIMED_STEPS = 8
STEPS_PER_SECOND = 10  # the batch grows to this, so that the device lags behind the host
BATCH_MAX = 2**16
UNIT = 2**-10
TURN_STEPS = 61  # then updates change their sign: with 64 to start from, bfloat16 stays exact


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


@dataclass(frozen=True, slots=True)
class StepSeconds:
    """The mean time of a step, without and with a session, and the median `Session.step`."""

    plain: float
    joined: float
    call: float


class _Training:
    """Forward and backward are real. The gradients are then replaced with exact ones."""

    def __init__(self, ranks: Ranks, dtype: torch.dtype, batch: int) -> None:
        self._device, self.steps = ranks.device, 0
        self.calls_seconds: list[float] = []
        self.model = ranks.distribute(_model_after(0).to(ranks.device, dtype), "fsdp")
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=UNIT, momentum=1.0)
        self._inputs = torch.ones(batch, WIDTH, dtype=dtype, device=ranks.device)

    def step(self, session: Session | None = None) -> None:
        self.optimizer.zero_grad()
        loss = self.model(self._inputs).float().square().mean()
        loss.backward()
        self.steps += 1
        moves = [_offset(self.steps - back) - _offset(self.steps - back - 1) for back in (0, 1)]
        for parameter in self.model.parameters():  # the momentum adds the gradients up
            assert parameter.grad is not None
            local_tensor(parameter.grad).fill_(moves[1] - moves[0])
        self.optimizer.step()
        if session is not None:
            begun_seconds = time.perf_counter()
            session.step(len(self._inputs), loss)
            self.calls_seconds.append(time.perf_counter() - begun_seconds)

    def timed(self, session: Session | None = None) -> float:
        """The mean seconds of some steps."""
        self.step(session)
        synchronize(self._device)
        begun_seconds = time.perf_counter()
        for _ in range(TIMED_STEPS):
            self.step(session)
        synchronize(self._device)
        return (time.perf_counter() - begun_seconds) / TIMED_STEPS

    def moments(self) -> list[torch.Tensor]:
        return [local_tensor(x["momentum_buffer"]).cpu() for x in self.optimizer.state.values()]


def synchronize(device: torch.device) -> None:
    torch.get_device_module(device).synchronize()


def fitting_batch(device: torch.device, dtype: torch.dtype) -> int:
    """One that gives about `STEPS_PER_SECOND`."""
    seconds = 0.0
    batch = 1
    while batch < BATCH_MAX and 4 * seconds * STEPS_PER_SECOND < 1:
        batch *= 4
        seconds = _Training(Ranks(device), dtype, batch).timed()
    return min(BATCH_MAX, batch * max(1, round(1 / (seconds * STEPS_PER_SECOND))))


def check_run(ranks: Ranks, dtype: torch.dtype, batch: int, folder: Path) -> StepSeconds:
    """Trains, leaves and joins again. Call it on all ranks. Raises Disagreement."""
    config, plain_seconds = _config(folder), _Training(ranks, dtype, batch).timed()
    name, training = config.run.name, _Training(ranks, dtype, batch)
    inboxes = {config.here.region: MemoryInbox(name)}
    places = Backends(MemoryTape(name), inboxes, MemoryHeartbeats(name), LocalStore(folder))
    open_run(config, training.model, places)
    network = NetworkThread("syncer")
    try:
        if ranks.rank == 0:
            network.start(run_syncer(config, "syncer", places))
        with join(config, "a", training.model, training.optimizer, places) as session:
            while session.clock.step < MERGES // 2:
                training.step(session)
            joined_seconds = training.timed(session)
            while session.clock.step < MERGES:
                training.step(session)
        restarted = _Training(ranks, dtype, batch)
        join(config, "a", restarted.model, restarted.optimizer, places).close()
        events = [each.event for each in network.call(places.tape.read(0, 100_000))]
    finally:
        network.stop()
    _check_model(training)
    _check_versions(config, dtype, events)
    before, after = training.moments(), restarted.moments()
    if len(before) != len(after) or not all(map(torch.equal, before, after)):
        raise Disagreement("the optimizer's state after a restart is not the one before it")
    return StepSeconds(plain_seconds, joined_seconds, median(training.calls_seconds))


def _check_model(training: _Training) -> None:
    expected = _model_after(training.steps).state_dict()
    for name, parameter in trained_tensors(training.model).tensors.items():
        found = local_tensor(parameter).cpu().float()
        if not torch.equal(found, expected[name][part_of(parameter).slices]):
            raise Disagreement(f"after {training.steps} steps, {name} differs from the CPU's")


def _check_versions(config: Config, dtype: torch.dtype, events: Sequence[object]) -> None:
    layout = partition(trained_tensors(_model_after(0).to(dtype)).specs, config.run)
    for merged in (event for event in events if isinstance(event, FragmentMerged)):
        offer = events[merged.contributions[0] - 1]
        assert isinstance(offer, DeltaOffered)
        expected = _model_after(offer.learner_step).state_dict()
        pieces = layout.tensors_of(merged.fragment)
        arrays = {each.name: expected[each.model_name][each.rows].numpy() for each in pieces}
        if encode_tensors(arrays, "fp32").manifest.digest != merged.parameters.digest:
            raise Disagreement(f"merge {merged.step} has another digest than on the CPU")


def _offset(steps: int) -> int:
    """In units, how far training has moved every parameter: up and down again."""
    return TURN_STEPS - abs(max(0, steps) % (2 * TURN_STEPS) - TURN_STEPS)


def _model_after(steps: int) -> nn.Module:
    values = torch.arange(WIDTH * WIDTH, dtype=torch.int32).view(WIDTH, WIDTH)
    layers = [nn.Linear(WIDTH, WIDTH, bias=False, device="meta") for _ in range(LAYERS)]
    for index, layer in enumerate(layers):
        layer.weight = nn.Parameter(UNIT * (values % (127 - 2 * index) - 63 + _offset(steps)))
    return nn.Sequential(*layers)


def _config(folder: Path) -> Config:
    run = {
        "name": "doctor",
        "fragments": LAYERS,
        "inner_steps": 2 * LAYERS,
        "merge": {"rule": "mean", "norm_clip": "none"},
        "gates": {"direction": "none", "norm_extreme": "none"},
        "outer": {"lr": 1.0, "momentum": 0.0},
        "codecs": {"delta": "fp32", "fragment": "fp32"},
        "adoption": {"carry": True},
        "training": {"checkpoint_steps": 2 * TIMED_STEPS},
        "window": dict.fromkeys(("step_seconds", "upload_seconds"), 1 / STEPS_PER_SECOND),
    }
    return parse_config({"run": run, "here": {"store": folder.as_uri(), "disk": str(folder)}})
