"""Mistakes with ranks end in one line that names them, on every rank, and never in a hang."""

from itertools import count

import pytest
import torch
import torch.distributed as dist
from structlog.testing import capture_logs
from torch.distributed.fsdp import FullyShardedDataParallel

import decodiloco
from decodiloco.learner.ranks import wire
from decodiloco.learner.ranks.wire import restart_warning
from streams.errors import Failure
from tests.ranks.models import Uneven, distribute, model_and_optimizer, train
from tests.support.ranks import run_ranks


def other_ids(config, rank):
    decodiloco.join(config, "ab"[rank], *model_and_optimizer("ddp"))


def wrapped_and_unwrapped(config, rank):
    model, optimizer = model_and_optimizer("ddp")
    decodiloco.join(config, "a", model.module if rank else model, optimizer)


def other_model(config, rank):
    model, optimizer = model_and_optimizer("plain")
    model.gain.requires_grad = not rank
    decodiloco.join(config, "a", model, optimizer)


def fsdp1(config, rank):
    model = FullyShardedDataParallel(Uneven(), device_id=torch.device("cpu"), use_orig_params=True)
    decodiloco.join(config, "a", model, torch.optim.AdamW(model.parameters()))


def optimizer_before_sharding(config, rank):
    model, optimizer = model_and_optimizer("plain")
    decodiloco.join(config, "a", distribute(model, "fsdp"), optimizer)


def unsynchronized(config, rank):
    model, optimizer = model_and_optimizer("plain")
    with decodiloco.join(config, "a", model, optimizer) as session:
        for step in count():
            session.step(16, train(model, optimizer, step))


def last_step_missing(config, rank):
    with decodiloco.join(config, "a", *model_and_optimizer("ddp")) as session:
        for _ in range(3 - rank):
            session.step(16, 1.0)


def step_skipped(config, rank):
    model, optimizer = model_and_optimizer("ddp")
    with decodiloco.join(config, "a", model, optimizer) as session:
        for _ in range(1 + rank):
            optimizer.step()
        session.step(16, 1.0)


def error_on_one_rank(config, rank):
    model, optimizer = model_and_optimizer("ddp")
    with decodiloco.join(config, "a", model, optimizer) as session:
        session.step(16 / (1 - rank), 1.0)


MESSAGES = {
    other_ids: "but rank 1 is learner b",
    wrapped_and_unwrapped: "rank 0 passed a DDP model, but rank 1 an unwrapped model",
    other_model: "was created for another model",
    fsdp1: "ModelUnfit: FSDP1 shards flat buffers",
    optimizer_before_sharding: "build the optimizer after wrapping or sharding the model",
    unsynchronized: "ranks 0, 1 hold different values of embedding.weight",
    last_step_missing: "but rank 1 is in `leave`",
    step_skipped: "after 1 optimizer steps, but rank 1 is in `step` after 2",
    error_on_one_rank: "rank 1 failed with ZeroDivisionError",
}


def outputs_of(config, *mistakes):
    """For each mistake, this rank's error and its warnings."""
    outputs = []
    for mistake in mistakes:
        lines = []
        with capture_logs() as logs:
            try:
                mistake(config, dist.get_rank())
            except (Failure, ZeroDivisionError) as error:
                lines.append(f"{type(error).__name__}: {error}")
        outputs.append("\n".join(lines + [str(log) for log in logs if log["log_level"] != "info"]))
    return outputs


@pytest.mark.long
def test_each_mistake_is_named_on_both_ranks(run):
    for outputs in run_ranks(2, outputs_of, run.start(), *MESSAGES):
        for message, output in zip(MESSAGES.values(), outputs, strict=True):
            assert message in output


def join_on_rank_0(config, rank, kind="ddp"):
    wire.RANKS_MEET_SECONDS_MAX = 1
    model, optimizer = model_and_optimizer(kind)
    if rank == 0:
        assert decodiloco.join(config, "a", model, optimizer).leave()


def join_plain_on_rank_0(config, rank):
    join_on_rank_0(config, rank, "plain")


@pytest.mark.long
def test_a_rank_that_does_not_join_is_named_and_a_plain_model_goes_on_alone(run):
    (ddp, plain), _ = run_ranks(2, outputs_of, run.start(), join_on_rank_0, join_plain_on_rank_0)

    assert ddp.startswith("UsageError") and "rank 1 did not call `join` within 1 s" in ddp
    assert "is this process alone" in plain and "UsageError" not in plain


def stuck_in_a_collective(config, rank):
    wire.RANK_WAIT_LOG_SECONDS = 1
    session = decodiloco.join(config, "a", *model_and_optimizer("ddp"))
    if rank:
        dist.barrier()
    try:
        session.step(16, 1.0)
    finally:
        if not rank:
            dist.barrier()


@pytest.mark.long
def test_a_wait_for_a_rank_is_logged_and_limited(run):
    times = {"heartbeat_seconds": 0.2, "takeover_seconds": 1.0, "lost_seconds": 3.0}
    config = run.start(times=times | {"orphan_seconds_max": 6.0})

    [root], [peer] = run_ranks(2, outputs_of, config, stuck_in_a_collective)

    assert root.count("in `step` for rank 1") == 2
    assert peer.startswith("RankFailed") and "in `step` for rank 1" in peer


def test_restarts_by_torchrun_need_a_variable(monkeypatch):
    assert not restart_warning()
    monkeypatch.setenv("TORCHELASTIC_MAX_RESTARTS", "3")
    assert "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1" in restart_warning()
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    assert not restart_warning()
