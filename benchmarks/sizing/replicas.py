"""What a rank's GPU exchanges with its replicas in one cycle, for the shapes of Llama 2 7B.

python -m benchmarks.sizing.replicas

`Sharding.spread` runs on tensors without memory, and its calls of torch.distributed are counted.
"""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.testing._internal.distributed.fake_pg import FakeStore

from decodiloco.config import RunConfig
from decodiloco.fragments.part import local_piece
from decodiloco.fragments.partition import TensorSpec, partition
from decodiloco.learner.ranks.sharding import Sharding
from decodiloco.learner.ranks.wire import RankGroup

LAYER = [(4096, 4096)] * 4 + [(11008, 4096)] * 2 + [(4096, 11008)] + [(4096,)] * 2
SHAPES = {f"w{at:03}": x for at, x in enumerate([(32000, 4096)] * 2 + 32 * LAYER + [(4096,)])}
CASES = (8, 1), (64, 1), (8, 8)  # replicas and shards


class TableSent(Exception):
    """Ends a peer's construction, with its message to rank 0."""


def sharding_of(stack, rank, replicas, shards, **wire):
    ranks = replicas * shards
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=ranks)
    stack.callback(dist.destroy_process_group)
    held = {
        x: torch.empty(rows // shards, *rest, device="meta") for x, (rows, *rest) in SHAPES.items()
    }
    if shards > 1:
        mesh = init_device_mesh("cpu", (replicas, shards))
        held = {
            x: DTensor.from_local(each, mesh, (Replicate(), Shard(0))) for x, each in held.items()
        }
    specs = [TensorSpec(name, shape, "float32") for name, shape in SHAPES.items()]
    entries = () if rank else partition(specs, RunConfig(name="replicas")).tensors
    group = RankGroup(rank, tuple(range(ranks)), None, "a", dist.group.WORLD)
    sharding = Sharding(SimpleNamespace(group=group, peers=range(1, ranks), **wire), held, entries)
    return sharding, {each.name: local_piece(held[each.model_name], each) for each in entries}


def count(replicas, shards):
    """For rank 0: its collectives, the bytes that it receives, and those that it holds."""
    tables, received = [], []

    def send(channel, ranks, *table):
        tables.append(table)
        raise TableSent

    for rank in range(1, replicas * shards):
        with ExitStack() as stack, pytest.raises(TableSent):
            sharding_of(stack, rank, replicas, shards, send=send)
    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        wire = {"send": lambda *_: None, "receive": lambda *_: tables}
        sharding, held = sharding_of(stack, 0, replicas, shards, **wire)
        patch.setattr(dist, "broadcast", lambda x, owner, _: received.append(owner and x.nbytes))
        patch.setattr(
            dist, "all_gather_single", lambda x, own, _: received.append(x.nbytes - own.nbytes)
        )
        sharding.spread(held)
    return len(received), sum(received), sum(each.nbytes for each in held.values())


if __name__ == "__main__":
    for case in CASES:
        calls, *sizes = count(*case)
        text = "{} replicas of {} shard(s): {:,} collectives, {:.2f} GB received, {:.2f} GB held"
        print(text.format(*case, calls, *(each / 1e9 for each in sizes)))
