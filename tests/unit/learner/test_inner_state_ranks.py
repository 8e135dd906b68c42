"""A checkpoint is read by any number of ranks, with any sharding."""

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn

from decodiloco.errors import BlobCorrupt, ModelUnfit
from decodiloco.fragments.part import is_dtensor
from decodiloco.learner.checkpoint.inner_state import InnerState
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.formats import tensors
from decodiloco.store.formats.tensors import read_raw
from tests.support.ranks import run_ranks

pytestmark = pytest.mark.long

SHARDINGS = ("replicated", "fsdp", "hsdp", "fsdp x tp")


def build(sharding):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import parallel

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 8), nn.Linear(8, 10), nn.Linear(10, 2))
    if sharding == "fsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    elif sharding != "replicated":
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "other"))
        if sharding == "fsdp x tp":
            plan = {"0": parallel.ColwiseParallel(), "1": parallel.RowwiseParallel()}
            parallel.parallelize_module(model, mesh["other"], plan)
        fully_shard(model, mesh=mesh if sharding == "hsdp" else mesh["data"])
    optimizer, named = torch.optim.AdamW(model.parameters()), dict(model.named_parameters())
    return model, optimizer, InnerState([optimizer], named, dist.get_rank(), dist.get_world_size())


def train(model, optimizer):
    model(torch.arange(10.0).view(2, 5)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def moments(model, optimizer):
    return {
        (name, key): (value.full_tensor() if is_dtensor(value) else value).numpy().tobytes()
        for name, held in model.named_parameters()
        for key, value in sorted(optimizer.state[held].items())
    }


def write(folder):
    written = {}
    for index, sharding in enumerate(SHARDINGS):
        model, optimizer, state = build(sharding)
        train(model, optimizer)
        weight = model[1].weight  # factored moments, as of Adafactor
        if sharding in ("replicated", "fsdp"):
            optimizer.state[weight]["rows"] = weight.detach().sum(1, keepdim=True)
        torch.manual_seed(100 + dist.get_rank())
        key = f"{index}/{dist.get_rank()}"
        extra = {} if dist.get_rank() else {"residual/1/a": np.ones(3, np.uint8)}
        manifest = state.capture().store(LocalStore(folder), lambda _, key=key: key, extra)
        written[sharding] = (key, manifest), moments(model, optimizer)
    return written


def read(folder, checkpoints, sharding):
    model, optimizer, state = build(sharding)
    for blobs, expected in checkpoints.values():
        loaded = state.read(LocalStore(folder), blobs, is_own=True)
        state.restore(loaded)
        assert moments(model, optimizer) == expected
        assert list(loaded.extra) == ([] if dist.get_rank() else ["residual/1/a"])
        train(model, optimizer)
    with pytest.raises(BlobCorrupt, match="is incomplete"):
        state.read(LocalStore(folder), checkpoints["fsdp"][0][:3], is_own=True)
    return torch.initial_seed()


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    folder = tmp_path_factory.mktemp("store")
    ranks = run_ranks(4, write, folder)
    return folder, {way: ([rank[way][0] for rank in ranks], ranks[0][way][1]) for way in SHARDINGS}


@pytest.mark.parametrize(
    "count, sharding", [(4, "fsdp x tp"), (3, "fsdp"), (2, "fsdp"), (1, "replicated")]
)
def test_moments_of_four_ranks_come_back_and_random_states_only_to_four(stored, count, sharding):
    seeds = run_ranks(count, read, *stored, sharding)
    assert seeds == ([100, 101, 102, 103] if count == 4 else [0] * count)


@pytest.mark.parametrize("sharding", ["replicated", "fsdp", "hsdp"])
def test_replicas_are_stored_once(stored, sharding):
    folder, checkpoints = stored
    blobs, expected = checkpoints[sharding]
    arrays = [item for blob in blobs for item in read_raw(LocalStore(folder), *blob).items()]
    stored_bytes = sum(array.nbytes for name, array in arrays if "moment/" in name)
    assert stored_bytes == sum(map(len, expected.values()))


def payloads_read(folder, blobs):
    keys = set()

    class RecordingStore(LocalStore):
        def read(self, key, start, stop, bypass_cache=False):
            keys.update([key] if stop == self.size(key) else [])
            return super().read(key, start, stop, bypass_cache)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tensors, "FIRST_READ_BYTES", 8)  # or it reads small blobs whole
        build("fsdp")[2].read(RecordingStore(folder), blobs, is_own=True)
    return [rank for rank, (key, _) in enumerate(blobs) if key in keys]


def test_a_rank_reads_only_the_notes_and_its_own_parts(stored):
    folder, checkpoints = stored
    read_by_rank = run_ranks(4, payloads_read, folder, checkpoints["fsdp"][0])
    assert read_by_rank == [[0], [0, 1], [0, 2], [0, 3]]


def refuse():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model, optimizer, state = build("fsdp")
    optimizer.state[model[0].weight]["local"] = torch.ones(4, 5)
    with pytest.warns(RuntimeWarning, match="weight/local is a plain tensor for a sharded"):
        state.capture()
    model = nn.Linear(2, 2)
    sharded = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW)
    with pytest.raises(ModelUnfit, match="ZeroRedundancyOptimizer shards its state"):
        InnerState([sharded], dict(model.named_parameters()), dist.get_rank(), 2)


def test_state_that_is_sharded_without_dtensors_is_reported():
    run_ranks(2, refuse)
