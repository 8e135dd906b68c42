"""Each rank codes, patches and keeps its own shares, and little passes between ranks."""

import pytest
import torch
import torch.distributed as dist
from structlog.testing import capture_logs
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from benchmarks.sizing import replicas as replica_traffic
from decodiloco.learner.disk import Disk
from decodiloco.learner.ranks.tensors import PeerTensors, RootTensors
from decodiloco.learner.ranks.wire import find_group
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.learner.tensors.version_part import VersionPart
from decodiloco.process.host import REAL_HOST
from decodiloco.process.logs import get_logger
from decodiloco.store.backends.local import DiskStore
from tests.ranks.test_same_tape import add_noise
from tests.support.ranks import CountingWire, run_ranks
from tests.support.stepped_run import SteppedRun, plain_run

pytestmark = pytest.mark.long

ELEMENTS = 768 * 512


def new_model():
    torch.manual_seed(0)
    return nn.Linear(512, 768, bias=False)


def damage_one_part(folder):
    path = min(folder.glob("trial/global/f0/part-*/*"))
    path.write_bytes(path.read_bytes()[:-1] + b"x")


def miscalculate():
    """The next patch on this rank is added twice."""
    patch = VersionPart.patch

    def wrong(*arguments):
        VersionPart.patch = patch if arguments[-1] else wrong
        return patch(*arguments[:-1], 2 * list(arguments[-1]))

    VersionPart.patch = wrong


def live(run, model, folder, versions, fault=None):
    """One incarnation on all ranks. Returns what rank 0 downloaded and exchanged."""
    wire = CountingWire(find_group("join", "a", model, None, REAL_HOST), REAL_HOST)
    store, found = DiskStore(folder, "trial/checkpoint/"), None
    with wire.collective("step", 60), capture_logs() as lines:
        if dist.get_rank():
            user = UserModel(model, (torch.optim.SGD(model.parameters()),))
            peer = PeerTensors(user, wire, run.store, lambda *_: Disk(store, get_logger("learner")))
            if fault == "sum" and dist.get_rank() == 1:
                miscalculate()
            while (step := peer.follow()) is not None:
                add_noise(model, step)
        else:
            if fault == "disk":
                damage_one_part(folder)
            run.disks["a"], run.cores = store, []
            run.open_tensors = lambda user: RootTensors(run.opening, user, wire)
            core = run.join("a", model)
            wire.moved.clear()
            for step in range(versions):
                run.open_round()
                core.tensors.resume_peers(step)
                add_noise(model, step)
                core.step(tokens=8, loss=1.0)
                run.exchange()
                run.merge()
                run.exchange()
                core.adopt()
            assert core.digest() == run.digest()
            wholes = core.state.moved.versions_down // (4 * ELEMENTS)
            found = wholes, max(wire.moved.values(), default=0) / ELEMENTS / max(1, versions)
            core.tensors.resume_peers()
    wire.finish()
    return found, [x["event"].partition(";")[0] for x in lines if x["log_level"] == "warning"]


def lives(kind, folder):
    run = SteppedRun(plain_run(fragments=1, codecs={"delta": "q4"}), new_model())
    model = (fully_shard if kind == "fsdp" else DistributedDataParallel)(new_model())
    plans = [(3, None), (1, None), (0, "disk"), (2, "sum")]
    return [live(run, model, folder, *plan) for plan in plans]


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_ranks_exchange_coded_bytes_and_a_fault_of_one_costs_one_whole_version(tmp_path, kind):
    first, restart, damaged, miscalculated = zip(*run_ranks(3, lives, kind, tmp_path), strict=True)

    def outcome(ranks):
        return ranks[0][0][0], [line for _, lines in ranks for line in lines]

    assert outcome(first) == (1, []) and outcome(restart) == (0, [])
    assert 0.33 < first[0][0][1] < 0.4  # two of three shares, at half a byte
    assert outcome(damaged) == (1, ["the disk lacks what the tape names"])
    assert outcome(miscalculated) == (1, ["a patch is unusable"])
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert len(files) == 3 and sum(path.stat().st_size for path in files) < 4.01 * ELEMENTS


@pytest.mark.parametrize(("replicas", "shards"), replica_traffic.CASES)
def test_replicas_of_a_large_model_exchange_only_their_part_in_few_calls(replicas, shards):
    calls, received_bytes, held_bytes = replica_traffic.count(replicas, shards)

    assert calls <= 600
    assert received_bytes == pytest.approx(held_bytes * (1 - 1 / replicas), rel=0.01)
