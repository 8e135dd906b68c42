"""One small model under each kind of parallelism, and a step of real training."""

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

from decodiloco.fragments.part import is_dtensor
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.merge.model_digest import model_digest


class Uneven(nn.Module):
    """Four ranks divide none of its sizes, `gain` has fewer rows than ranks, and `head` is tied."""

    def __init__(self, seed=0, scale=1):
        super().__init__()
        torch.manual_seed(seed)
        words, width, hidden = 11 * scale, 6 * scale, 10 * scale
        self.embedding = nn.Embedding(words, width)
        self.up, self.down = nn.Linear(width, hidden), nn.Linear(hidden, width)
        self.gain = nn.Parameter(torch.ones(1))
        self.head = nn.Linear(width, words, bias=False)
        self.head.weight = self.embedding.weight

    def forward(self, tokens):
        return self.head(self.down(self.up(self.embedding(tokens)).relu())) * self.gain


def distribute(model, kind):
    if kind == "plain":
        return model
    if kind == "ddp":
        return DistributedDataParallel(model)
    shape = (dist.get_world_size(),) if kind == "fsdp" else (2, 2)
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("outer", "inner")[: len(shape)])
    if kind == "fsdp+tp":
        plan = {"up": ColwiseParallel(), "down": RowwiseParallel()}
        parallelize_module(model, mesh["inner"], plan)
        mesh = mesh["outer"]
    fully_shard(model.up, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def model_and_optimizer(kind, seed=1):
    model = distribute(Uneven(seed), kind)
    return model, torch.optim.AdamW(model.parameters(), lr=0.003)


def train(model, optimizer, step):
    """Each rank draws other tokens."""
    generator = torch.Generator().manual_seed(1000 * step + dist.get_rank())
    tokens = torch.randint(0, 11, (16,), generator=generator)
    loss = nn.functional.cross_entropy(model(tokens), (tokens + 1) % 11)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    return loss


def whole(tensor):
    """Gathered by torch, not by our code."""
    return (tensor.full_tensor() if is_dtensor(tensor) else tensor).detach().float().numpy()


def digest_of(model, run):
    trained = trained_tensors(model)
    arrays = ((name, whole(tensor)) for name, tensor in trained.tensors.items())
    return model_digest(trained.layout(run), arrays)
