"""Opening a run warns if its settings would fill the zeros of a pruned matrix."""

import tomllib
import warnings

import pytest
import torch
from torch import nn

from decodiloco.config import RunConfig
from decodiloco.fragments.model_identity import is_pruned
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.launch.logs import warnings_in
from decodiloco.open_run import KEEP_ZEROS, store_opening
from decodiloco.store.backends.memory import MemoryStore
from tests.support.stepped_run import SteppedRun

DENSE = torch.randn(128, 256, generator=torch.Generator().manual_seed(0))
KEPT = DENSE.abs().view(128, -1, 4).argsort().argsort().ge(2).view_as(DENSE)


def dequantized(levels, group):
    groups = DENSE.view(-1, group)
    scale = groups.abs().amax(1, keepdim=True) / levels
    return ((groups / scale).round() * scale).view_as(DENSE)


PRUNED = {
    "2:4": DENSE * KEPT,
    "bf16": (DENSE * KEPT).bfloat16().float(),
    "int8": dequantized(127, 256) * KEPT,
    "a fifth": DENSE * (DENSE.abs() > 0.25),
    "nearly all": DENSE * (DENSE.abs() > 2.2),
    "convolution": (DENSE * KEPT).view(128, 16, 4, 4),
}
NOT_PRUNED = {
    "bf16": DENSE.bfloat16().float(),
    "zeros": torch.zeros(128, 8),
    "padding": nn.functional.pad(DENSE, (0, 99, 0, 128)),
    "identity": torch.eye(128),
    "dirac": nn.init.dirac_(torch.empty(32, 32, 3, 3)),
    "diagonal": DENSE[0].diag(),
    "triangle": DENSE.tril(),
    "vector": (DENSE * KEPT).flatten(),
    "int4 by groups": dequantized(7, 32),
    "int4 by columns": dequantized(7, 256).T,
    "ternary": dequantized(1, 256),
}


def test_only_scattered_zeros_among_free_weights_count_as_pruning():
    assert [name for name, each in PRUNED.items() if not is_pruned(each.numpy())] == []
    assert [name for name, each in NOT_PRUNED.items() if is_pruned(each.numpy())] == []


@pytest.fixture(autouse=True)
def keep_the_outer_step(monkeypatch):
    monkeypatch.setattr("tests.support.stepped_run.with_paper_outer", lambda run: run)


def pruned_model():
    return nn.ParameterDict({"first": DENSE * KEPT, "second": -DENSE * KEPT})


def opened(*settings):
    run = {"name": "trial", "fragments": 1, "inner_steps": 1, **tomllib.loads("\n".join(settings))}
    with warnings.catch_warnings(record=True, action="always") as caught:
        tensors = trained_tensors(pruned_model())
        return store_opening(RunConfig.model_validate(run), tensors, MemoryStore("m")).run, caught


def zeros_kept_by_merge(config):
    run, models = SteppedRun(config, pruned_model()), [pruned_model(), pruned_model()]
    cores = [run.join(name, model) for name, model in zip("ab", models, strict=True)]
    for version in range(1, 5):
        run.open_round()
        for _ in range(2):  # the first step adopts the last merge
            for core, model in zip(cores, models, strict=True):
                for weight in model.values():
                    weight.data += 0.01 * torch.randn_like(weight) * KEPT
                core.step(tokens=8, loss=1.0, step_seconds=1.0)
            run.exchange()
        run.merge()
        run.exchange()
        assert run.state.versions == (version,)
        weights = torch.tensor(run.merged(0)["first"]), *(each["first"] for each in models)
        yield not any(each[~KEPT].any() for each in weights)


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ((), "the codec q4 and the isotropic outer step"),
        (('codecs.delta = "fp32"',), "the isotropic outer step"),
        ((*KEEP_ZEROS[:2], 'codecs.fragment = "q2"'), "the codec q2"),
    ],
)
def test_settings_that_fill_zeros_give_one_warning_that_up_shows(settings, cause):
    run, (warning,) = opened(*settings)
    log = warnings.formatwarning(warning.message, warning.category, "open_run.py", 1)

    (shown,) = warnings_in(log.encode().splitlines())

    assert f"tensor first looks pruned, and {cause} will" in shown
    assert all(each in shown for each in KEEP_ZEROS)
    assert not all(zeros_kept_by_merge(run))


def test_the_advised_settings_keep_the_zeros_at_every_merge():
    run, caught = opened(*KEEP_ZEROS)

    assert (caught, list(zeros_kept_by_merge(run))) == ([], [True] * 4)
