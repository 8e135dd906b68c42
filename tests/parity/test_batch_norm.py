"""A script with BatchNorm, on several learners."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.jit._script import script as jit_script  # public up to torch 2.15
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

import decodiloco
from decodiloco.health.batch_parts import part_text
from streams.events import DeltaOffered
from tests.parity.virtual import VirtualRun

pytestmark = pytest.mark.filterwarnings("error:decodiloco")


def script(process, reads_ahead):
    """Returns how far the statistics are from the data's at each evaluation, and the model.

    The inputs of the norm move fast, and its own statistics follow slowly.
    """
    torch.manual_seed(0)
    rows = torch.randn(32 * 40, 4)
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4, momentum=0.01), nn.Linear(4, 4))
    model[2].unused = jit_script(nn.Linear(4, 4).requires_grad_(False))  # has other tables
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loader = DataLoader(TensorDataset(rows), 32, shuffle=True)
    session = decodiloco.join(
        None, None, model, optimizer, data=loader, epochs=2, split_batches=True
    )
    errors = []
    jit_script(model)  # it would try to compile a hook

    def validate():
        errors.append(float((model[0](rows).mean(0) - model[1].running_mean).abs().max()))
        return 1.0

    for _, batches in session.epochs():
        take = partial(next, iter(batches), None)
        batch = take()
        while batch:
            outputs = checkpoint(model, *batch, use_reentrant=False)
            following = take() if reads_ahead else None  # as nanoGPT does
            optimizer.zero_grad()
            (loss := outputs.square().mean() + model[0].bias.sum()).backward()
            optimizer.step()
            process.compute("step", len(outputs) / 32)
            session.step(loss=loss)
            batch = following if reads_ahead else take()
        session.evaluate(validate)
    return errors, model


@pytest.mark.parametrize(("adapts", "reads_ahead"), [(True, False), (True, True), (False, False)])
def test_each_validation_has_the_statistics_of_its_weights_unless_that_is_turned_off(
    adapts, reads_ahead, capsys
):
    run = VirtualRun(2, adapt_batch_norm=adapts).play(partial(script, reads_ahead=reads_ahead))

    (errors, model), (other_errors, other) = run.results.values()
    assert [error < 0.1 for error in errors + other_errors] == [adapts] * 4
    assert model[1].running_mean.equal(other[1].running_mean)
    assert not (model._forward_pre_hooks or model[1]._forward_hooks)
    assert capsys.readouterr().err.count("passes of the model are repeated") == 2 * adapts
    text = part_text(run.events_of(DeltaOffered)[-1].work.part)
    assert ("pooled over recent steps in 1 BatchNorm layer" in text) == adapts
    assert ("can raise the loss" in text) != adapts
