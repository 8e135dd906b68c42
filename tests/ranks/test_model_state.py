"""Buffers and a frozen copy come back in a real run, also where ranks have shards of them."""

import warnings

import pytest
import torch

import decodiloco
from decodiloco.fragments.part import is_dtensor, local_tensor
from tests.ranks.models import Uneven, distribute
from tests.support.ranks import run_ranks

pytestmark = pytest.mark.long


def train(config, kind, steps):
    """The values at the join, and the warnings."""
    inner, beside = Uneven(), torch.nn.Embedding(2, 2)
    inner.register_buffer("expert_bias", torch.zeros(4))
    inner.ema = torch.nn.Parameter(torch.zeros(5, 2), requires_grad=False)
    model = distribute(inner, kind)
    optimizer = torch.optim.SGD(model.parameters())
    decodiloco.open_run(config, model, exist_ok=True)
    with (
        warnings.catch_warnings(record=True) as caught,
        decodiloco.join(config, "a", model, optimizer) as session,
    ):
        warnings.simplefilter("always", RuntimeWarning)
        ema = inner.ema.full_tensor() if is_dtensor(inner.ema) else inner.ema
        joined = {*inner.expert_bias.tolist()}, {*ema.flatten().tolist()}
        for _ in range(steps):
            optimizer.step()
            inner.expert_bias += 1
            local_tensor(inner.ema).data.add_(2)
            beside.weight.data += 1
            session.step(1, 1.0)
    return joined, sorted(
        str(each.message).removeprefix("decodiloco: ").partition(" changes")[0] for each in caught
    )


def test_they_come_back_and_a_run_does_not_search_for_a_model_beside(run):
    config = run.configure(fragments=2)
    run.start_syncer()

    assert train(config, "plain", 8) == (({0}, {0}), ["ema (2 in all)"])
    sharded = run_ranks(2, train, config, "fsdp", 8)

    assert sharded == 2 * [(({8}, {16}), [])]
    assert train(config, "plain", 0) == (({16}, {32}), [])


def test_a_learner_in_float32_finishes_a_run_in_bfloat16(run):
    config = run.configure(fragments=2, inner_steps=2, end={"merges": 4})
    decodiloco.open_run(config, torch.nn.Linear(4, 4).bfloat16())
    run.start_syncer()
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.AdamW(model.parameters())

    with decodiloco.join(config, "a", model, optimizer) as session:
        while not session.finished:
            loss = model(torch.ones(4)).square().mean()
            loss.backward()
            optimizer.step()
            session.step(1, loss.detach())

    assert session.clock.step >= 4 and model.weight.dtype == torch.float32
