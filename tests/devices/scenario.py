"""A seeded run of two learners, with late and lost offers, a healing and a restart.

Learner `a` is on the device under test. Its arithmetic is exact on any device: gradients are drawn
on the host, and rate and momentum are powers of two. So every blob must be that of the CPU.
"""

import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from decodiloco.fragments.part import is_dtensor, local_tensor, part_of
from decodiloco.learner.joining import load_optimizer_state
from decodiloco.learner.ranks.tensors import PeerTensors, RootTensors
from decodiloco.learner.ranks.wire import Wire, find_group
from decodiloco.learner.tensors.model import LearnerTensors
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.process.host import REAL_HOST
from decodiloco.store.backends.local import LocalStore
from streams.events import DeltaOffered, FragmentMerged
from tests.devices.processes import await_pinning, sim_log
from tests.ranks.models import Uneven
from tests.support.stepped_run import SteppedRun, memory_disk, plain_run

STEPS, POISONED_STEP, RESTART_STEP = 60, 20, 40
SHARDED = "fsdp", "hsdp", "two meshes"
OVERWRITE = {"adoption": {"carry": False}}
SETTINGS = {
    "overwrite": OVERWRITE,
    "alpha": {"adoption": {"carry": False, "alpha": 0.5}},
    "carry": {"adoption": {"carry": True}},
    "patches": {"adoption": {"carry": True}, "codecs": {"delta": "q4", "fragment": "q4"}},
}


@dataclass
class Outcome:
    digests: list = field(default_factory=list)  # of every delta and version, and the final model
    seen: Counter = field(default_factory=Counter)
    stalls: Counter = field(default_factory=Counter, compare=False)  # of the training thread
    pinnings: int = field(default=0, compare=False)  # the same


class ThreadedRun(SteppedRun):
    """Transfers run on a thread that has selected no device, as in a session."""

    def work(self, core):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(super().work, core).result()


def new_model(device, dtype, kind="plain", seed=1, scale=1):
    model = Uneven(seed, scale).to(device, dtype)
    model.head.weight = model.embedding.weight
    if kind in SHARDED:
        shape = (dist.get_world_size(),) if kind == "fsdp" else (2, 2)
        mesh = init_device_mesh(device.type, shape, mesh_dim_names=("outer", "inner")[: len(shape)])
        mesh = mesh["inner"] if kind == "two meshes" else mesh  # replicas without a process group
        fully_shard(model.up, mesh=mesh)
        fully_shard(model, mesh=mesh)
    model = DistributedDataParallel(model) if kind == "ddp" else model
    return UserModel(model, (torch.optim.SGD(model.parameters(), lr=2**-4, momentum=0.5),))


def train(user, seed, scale=1.0):
    draw = torch.Generator().manual_seed(seed)
    for parameter in user.module.parameters():
        values = scale * torch.randn(parameter.shape, generator=draw)[part_of(parameter).slices]
        parameter.grad = torch.zeros_like(parameter)
        local_tensor(parameter.grad).copy_(values.to(parameter.dtype))
    await_pinning()
    user.optimizers[0].step()


def play(device, name, dtype, folder, kind="plain", scale=1):
    """The outcome; None on ranks other than 0."""
    settings = plain_run(fragments=3, training={"checkpoint_steps": 7}, **SETTINGS[name])
    store = LocalStore(folder / f"{device.type}-{kind}")
    script = _Script(ThreadedRun(settings, Uneven(0, scale).to(dtype), store), dtype, scale)
    for steps in (range(RESTART_STEP), range(RESTART_STEP, 2 * STEPS)):
        user = new_model(device, dtype, kind, scale=scale)
        assert any(map(is_dtensor, user.module.parameters())) == (kind in SHARDED)
        if kind == "plain":
            script.live(LearnerTensors(script.run.opening, user), steps, lambda _: None)
            continue
        wire = Wire(find_group("join", "a", user.module, None, REAL_HOST), REAL_HOST)
        with wire.collective("step", 60):
            if dist.get_rank() == 0:
                tensors = RootTensors(script.run.opening, user, wire)
                script.live(tensors, steps, tensors.resume_peers)
            else:
                peer = PeerTensors(user, wire, store, memory_disk)
                while (arguments := peer.follow()) is not None:
                    train(user, *arguments)
                    peer.local.check()
        wire.finish()
    return script.outcome if script.outcome.digests else None


class _Script:
    def __init__(self, run, dtype, scale):
        self.run, self.outcome, self._draw = run, Outcome(), random.Random(0)
        self._other = new_model(torch.device("cpu"), dtype, seed=2, scale=scale)
        self._other_core = self._join("b", LearnerTensors(run.opening, self._other))

    def live(self, tensors, steps, resume_peers):
        """One incarnation of `a`."""
        run, core = self.run, self._join("a", tensors)
        for step in steps:
            if core.state.final:
                break
            if step == STEPS:
                run.close()
            elif run.can_open():
                run.open_round()
            scale = float("inf") if step == POISONED_STEP else 1.0
            resume_peers((step, scale))
            train(tensors.model, step, scale)
            self._work(core, 0.7)  # so a checkpoint is written after the step that follows it
            self._step(core)
            if step >= STEPS:
                continue
            train(self._other, 1000 + step)
            self._other_core.step(8, 1.0)
            self._work(self._other_core, 0.9)
            run.merge()
            run.work(self._other_core)
        self._end(core)
        resume_peers(None)

    def _join(self, learner, tensors):
        run = self.run
        run.open_tensors = lambda _: tensors
        core = run.load(learner, tensors.model.module, tensors.model.optimizers[0])
        moments = load_optimizer_state(core, lambda job: job.run_on(run.store))
        self.outcome.seen[f"moments from {moments.source}"] += 1
        run.cores = [*(each for each in run.cores if each.state.learner != learner), core]
        assert run.admit(core.join_message("home", "test", moments)), run.complaints
        return core

    def _work(self, core, chance):
        if self._draw.random() < chance:
            self.run.work(core)
            while (message := core.take_message()) is not None:
                self.run.admit(message)

    def _step(self, core):
        log, before = sim_log(), core.state
        waits = Counter(log.waits if log else ())
        pinnings = log.pinnings.total() if log else 0
        core.tensors.check()
        core.step(8, 1.0)
        self.outcome.stalls += log.waits - waits if log else Counter()
        self.outcome.pinnings += log.pinnings.total() - pinnings if log else 0
        self.outcome.seen["healings"] += core.state.healed_step != before.healed_step
        self.outcome.seen["checkpoints"] += core.state.checkpointed_step > before.checkpointed_step

    def _end(self, core):
        run, outcome = self.run, self.outcome
        run.exchange()
        if run.state.closed is not None:
            assert core.state.final and core.digest() == run.state.closed.digest
            offers, merges = run.events_of(DeltaOffered), run.events_of(FragmentMerged)
            outcome.digests += [each.manifest.digest for each in offers]
            outcome.digests += [*(each.parameters.digest for each in merges), core.digest()]
            outcome.seen["merges"] = len(merges)
