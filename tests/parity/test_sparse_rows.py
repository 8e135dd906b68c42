"""A matrix factorization with SparseAdam, whose steps each touch few rows."""

import warnings

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import decodiloco
from tests.parity.virtual import VirtualRun

pytestmark = pytest.mark.long


def script(process=None):
    torch.manual_seed(0)
    users, items = torch.randint(150, (7400,)), torch.randint(100, (7400,))
    ratings = (torch.randn(150, 4)[users] * torch.randn(100, 4)[items]).sum(1) / 2
    data = TensorDataset(users, items, ratings)
    model = nn.ModuleList(nn.Embedding(rows, 8, sparse=True) for rows in (150, 100))
    for table in model:
        nn.init.normal_(table.weight, std=0.1)
    optimizer = torch.optim.SparseAdam(model.parameters(), 0.03)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 800)
    given = {"scheduler": scheduler, "data": DataLoader(TensorDataset(*data[:6400]), 32, True)}

    def error(user, item, rating):
        return ((model[0](user) * model[1](item)).sum(1) - rating).square().mean()

    session = decodiloco.join(None, None, model, optimizer, **given, epochs=4, split_batches=True)
    for _, batches in session.epochs():
        for batch in batches:
            optimizer.zero_grad()
            (loss := error(*batch)).backward()
            optimizer.step()
            scheduler.step()
            if process:
                process.compute("step", len(batch[0]) / 32)
            session.step(loss=loss)
    return error(*data[6400:]).item()


@pytest.mark.parametrize("is_scaled", [True, False])
def test_two_learners_learn_as_much_as_one_machine_or_warn(is_scaled):
    with warnings.catch_warnings(record=True, action="always") as caught:
        loss = VirtualRun(2, scale_optimizer=is_scaled).play(script).results["a"]

    assert (loss < 1.5 * script()) == is_scaled
    assert any("sparse embedding" in str(each.message) for each in caught) != is_scaled
