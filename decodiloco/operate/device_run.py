"""A short run of one learner on a device, with a syncer in the same process, and its checks.

Parameters and updates are small integers, so all arithmetic is exact. With carry and a merge that
applies the delta unchanged, the model and every merged version must then have the values that
plain training has on the CPU, whenever copies and adoptions happen.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import torch
from torch import nn

from decodiloco.config import Config, parse_config
from decodiloco.connect.backends import Backends
from decodiloco.errors import Disagreement
from decodiloco.fragments.part import local_tensor, part_of
from decodiloco.fragments.partition import partition
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.learner.session import Session, join
from decodiloco.open_run import open_run
from decodiloco.process.threads import NetworkThread
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.formats.tensors import encode_tensors
from decodiloco.syncer.service import run_syncer
from decodiloco.training.ranks import Ranks
from streams.events import DeltaOffered, FragmentMerged
from streams.memory import MemoryHeartbeats, MemoryInbox, MemoryTape

LAYERS, WIDTH = 4, 1024
MERGES = 12
TIMED_STEPS = 8
STEPS_PER_SECOND = 10  # the batch grows to this, so that the device lags behind the host
BATCH_MAX = 2**16
UNIT = 2**-10
TURN_STEPS = 61  # then updates change their sign: with 64 to start from, bfloat16 stays exact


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
