"""Muon beside AdamW: against torch's optimizers, under sharding, and across a restart."""

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from decodiloco.config import ModelConfig, TrainingConfig
from decodiloco.errors import ConfigInvalid
from decodiloco.training.gpt import build_gpt
from decodiloco.training.optimizer import MuonWithAdamW, build_optimizer, orthogonalize
from decodiloco.training.ranks import Ranks
from decodiloco.training.trainer import train_on_batch
from replay.retrain.retraining import retrain_tape
from tests.support.ranks import run_ranks
from tests.support.trained_run import sample_trained_run

MUON = TrainingConfig(optimizer="muon", lr=0.01)
MODEL = ModelConfig(layers=1, width=16, context=8)


def movement(make_optimizer, shape):
    generator = torch.Generator().manual_seed(0)
    parameter = torch.nn.Parameter(torch.ones(shape))
    optimizer = make_optimizer([{"params": [parameter], "weight_decay": 0.1}])
    for _ in range(5):
        parameter.grad = torch.randn(shape, generator=generator)
        optimizer.step()
    return parameter.detach() - 1


@pytest.mark.parametrize("shape", [(8, 32), (32, 8)])
def test_matrices_move_as_under_torchs_muon_up_to_its_bfloat16(shape):
    options = {"lr": 0.1, "momentum": 0.8, "adjust_lr_fn": "match_rms_adamw"}

    ours = movement(lambda g: MuonWithAdamW([g[0] | {"muon": True}], 0.1, (0.8, 0.99)), shape)
    theirs = movement(lambda groups: torch.optim.Muon(groups, **options), shape)

    assert (ours - theirs).norm() < 0.02 * theirs.norm()


def test_other_parameters_move_as_under_torchs_adamw():
    ours = movement(lambda groups: MuonWithAdamW(groups, 0.1, (0.8, 0.99)), (8, 4))
    theirs = movement(lambda groups: torch.optim.AdamW(groups, 0.1, (0.8, 0.99)), (8, 4))

    torch.testing.assert_close(ours, theirs)


def test_a_zero_gradient_gives_a_zero_update():
    assert orthogonalize(torch.zeros(3, 5)).equal(torch.zeros(3, 5))


def test_embeddings_and_the_output_layer_are_left_to_adamw():
    gpt = build_gpt(MODEL.model_copy(update={"tied": False}))
    names = {parameter: name.split(".")[-2] for name, parameter in gpt.named_parameters()}

    groups = build_optimizer(gpt, MUON).param_groups

    assert [(group["muon"], [names[each] for each in group["params"]]) for group in groups] == [
        (False, ["tokens", "positions", "head"]),
        (False, ["attention_norm", "perceptron_norm", "norm"]),
        (True, ["query_key_value", "output", "up", "down"]),
    ]


def test_a_model_without_blocks_is_refused():
    with pytest.raises(ConfigInvalid, match="Linear has no list of blocks"):
        build_optimizer(torch.nn.Linear(2, 2), MUON)


def test_a_run_with_restarts_is_retrained_bit_for_bit():
    training = {"optimizer": "muon", "schedule": "linear", "shards": 3, "checkpoint_steps": 3}
    run = sample_trained_run(training=training, adoption={"carry": True})

    result = retrain_tape(run.tape, run.opening, run.store, run.corpus)

    assert result.ok and result.checkpoints.compared == result.checkpoints.identical > 10


def parameters_after_two_steps(parallel, count):
    ranks = Ranks(torch.device("cpu"), dist.get_rank() if count > 1 else 0, count)
    gpt = ranks.distribute(build_gpt(MODEL), parallel)
    optimizer = build_optimizer(gpt, MUON)
    for _ in range(2):
        train_on_batch(gpt, optimizer, torch.arange(54).view(6, 9), MUON, ranks)
    whole = [p.full_tensor() if isinstance(p, DTensor) else p for p in gpt.parameters()]
    return torch.nn.utils.parameters_to_vector(whole).detach().numpy()


@pytest.mark.long
@pytest.mark.parametrize("parallel", ["ddp", "fsdp"])
def test_three_ranks_with_uneven_shards_train_as_one_process(parallel):
    for found in run_ranks(3, parameters_after_two_steps, parallel, 3):
        np.testing.assert_allclose(found, parameters_after_two_steps(parallel, 1), 0, 1e-4)
