"""Frozen parameters under each kind of parallelism have the checksums of the whole tensor."""

import pytest
import torch

import decodiloco
from decodiloco.errors import LayoutDiffers
from streams.errors import Failure
from tests.ranks.models import Uneven, distribute
from tests.support.ranks import run_ranks

pytestmark = pytest.mark.long


def partly_frozen(kind, last_value=0.5):
    model = Uneven()
    for parameter in (model.gain, *model.down.parameters()):
        parameter.requires_grad_(False)
    model.down.weight[-1, -1] = last_value
    return distribute(model, kind)


def join(config, kind, last_value):
    model = partly_frozen(kind, last_value)
    try:
        with decodiloco.join(config, "a", model, torch.optim.SGD(model.parameters())):
            return "joined"
    except Failure as error:
        return str(error)


def open_and_join(config, kind):
    decodiloco.open_run(config, partly_frozen(kind), exist_ok=True)
    return join(config, kind, 0.5), join(config, kind, 0.25)


@pytest.mark.parametrize(("kind", "ranks"), [("ddp", 2), ("fsdp", 3), ("fsdp+tp", 4)])
def test_all_ranks_are_refused_for_one_value_and_admitted_without(run, kind, ranks):
    config = run.configure(fragments=2)
    run.start_syncer()

    for same, other in run_ranks(ranks, open_and_join, config, kind):
        assert same == "joined" and "frozen parameter down.weight has other values" in other

    assert join(config, "plain", 0.5) == "joined"
    with pytest.raises(LayoutDiffers):
        model = partly_frozen("plain", 0.25)
        decodiloco.join(config, "b", model, torch.optim.SGD(model.parameters()))
