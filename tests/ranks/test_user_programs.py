"""What training programs do around a session: forked workers, unusual tensors, torch's defaults."""

import os
import time
from contextlib import contextmanager
from itertools import count

import pytest
import torch
import torch.distributed as dist
from torch import nn

import decodiloco
from decodiloco.errors import RankFailed
from streams import events
from tests.ranks.models import digest_of, distribute, model_and_optimizer
from tests.support.ranks import run_ranks

pytestmark = pytest.mark.long

LIMIT_SECONDS = 30.0


@contextmanager
def forked_child():
    """Inherits the rank's sockets, as a DataLoader's worker does, until all ranks are done."""
    reader, writer = os.pipe()
    if not (pid := os.fork()):
        os.close(writer)
        os.read(reader, 1)
        os._exit(0)
    yield
    dist.barrier()
    os.close(writer)
    os.waitpid(pid, 0)


def seconds_to_end(config, failing_rank):
    session = decodiloco.join(config, "a", *model_and_optimizer("ddp"))
    with forked_child():
        began = time.monotonic()
        if failing_rank is None:
            assert session.leave(within_seconds=LIMIT_SECONDS)
        else:
            with pytest.raises((RankFailed, ZeroDivisionError), match="by zero"), session:
                session.step(16 // (dist.get_rank() != failing_rank), 1.0)
        return time.monotonic() - began


@pytest.mark.parametrize("failing_rank", [None, 1])
def test_forked_childs_do_not_keep_ranks_waiting(run, failing_rank):
    times = {"heartbeat_seconds": 0.2, "takeover_seconds": 1.5, "lost_seconds": 10.0}
    config = run.start(times=times | {"orphan_seconds_max": LIMIT_SECONDS})

    assert max(run_ranks(2, seconds_to_end, config, failing_rank)) < LIMIT_SECONDS


class ScaledConvolution(nn.Module):
    def __init__(self):
        super().__init__()
        self.convolution = nn.Conv2d(3, 5, 2).to(memory_format=torch.channels_last)
        self.scale = nn.Parameter(torch.tensor(1.0))

    def forward(self, images):
        return (self.convolution(images) * self.scale - 1).square().mean()


def train_twice(config):
    """The default device `meta` stands in for CUDA: no host buffer may be allocated there."""
    model, images = distribute(ScaledConvolution(), "ddp"), torch.randn(2, 3, 4, 4)
    torch.set_default_dtype(torch.float64)
    for steps in (range(2), count()):
        optimizer = torch.optim.AdamW(model.parameters())
        with torch.device("meta"), decodiloco.join(config, "a", model, optimizer) as session:
            for _ in steps:
                with torch.device("cpu"):
                    optimizer.zero_grad()
                    (loss := model(images)).backward()
                    optimizer.step()
                session.step(2, loss)
                if session.finished:
                    break
    return digest_of(model, config.run)


def test_scalar_and_channels_last_parameters_train_under_other_defaults(run):
    config = run.configure(end={"steps": 6})
    decodiloco.open_run(config, ScaledConvolution())
    run.start_syncer()

    digests = run_ranks(2, train_twice, config)

    assert digests == [run.events_of(events.RunClosed)[0].digest] * 2
    assert run.events_of(events.LearnerJoined)[1].moments.source == "own"
