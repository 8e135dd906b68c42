"""Pooled statistics for BatchNorm layers with few values, and those of the merged weights."""

import copy
import warnings
from collections import UserDict
from itertools import cycle

import pytest
import torch
from torch import nn
from torch.jit._script import script  # public up to torch 2.15
from torch.jit._trace import trace
from torch.nn.functional import batch_norm
from torch.utils.checkpoint import checkpoint

from decodiloco.learner.batch_norm import estimation
from decodiloco.learner.batch_norm.estimation import CALLS_MAX, CALLS_MIN, StatisticsEstimator
from decodiloco.learner.batch_norm.hooks import ModelHooks
from decodiloco.learner.batch_norm.pooling import PooledNorms

pytestmark = pytest.mark.filterwarnings("error:decodiloco")


@pytest.fixture(autouse=True)
def seeded():
    torch.manual_seed(0)


def norm(channels=3, **options):
    layer = nn.BatchNorm1d(channels, **options)
    for parameter in layer.parameters():
        nn.init.uniform_(parameter, 0.5, 2)
    return layer


def in_steps(pooled, layer, batches):
    """The layer's output for the last batch."""
    for batch in batches:
        output = layer(batch)
        pooled.end_step()
    return output


@pytest.mark.parametrize("shape", [(8, 3), (4, 3, 5)])
@pytest.mark.parametrize("affine", [True, False])
def test_a_quarter_of_the_rows_is_normalized_like_the_whole_batch(shape, affine):
    layer, parts = (
        norm(affine=affine),
        torch.randn(4, *shape) + torch.arange(4).view(4, *[1] * len(shape)),
    )
    unhooked = copy.deepcopy(layer)
    pooled = PooledNorms(layer, ModelHooks(), lambda: 1 / 4)

    output = in_steps(pooled, layer, parts)

    whole = batch_norm(parts.flatten(0, 1), None, None, layer.weight, layer.bias, training=True)
    torch.testing.assert_close(output, whole[-shape[0] :])
    in_steps(pooled, unhooked, parts)
    assert layer.running_var.equal(unhooked.running_var)
    assert pooled.layers == 1


@pytest.mark.parametrize(
    ("shape", "fraction", "is_training"),
    [((8, 3, 16), 1 / 8, True), ((8, 3), 1, True), ((8, 3), 1 / 8, False)],
    ids=["enough values", "all rows", "frozen"],
)
def test_other_layers_keep_their_bits(shape, fraction, is_training):
    layer, batches = norm().train(is_training), torch.randn(3, *shape)
    unhooked = copy.deepcopy(layer)
    pooled = PooledNorms(layer, ModelHooks(), lambda: fraction)

    assert in_steps(pooled, layer, batches).equal(in_steps(pooled, unhooked, batches))
    assert not pooled.layers


def test_the_calls_of_one_step_keep_their_own_statistics():
    layer = nn.BatchNorm1d(3)
    pooled = PooledNorms(layer, ModelHooks(), lambda: 1 / 4)

    for step in range(8):
        if step == 6:
            with torch.no_grad():
                layer(torch.randn(64, 3))
        real, fake = layer(torch.randn(64, 3) + 100), layer(torch.randn(64, 3) - 100)
        pooled.end_step()

    assert max(real.mean().abs(), fake.mean().abs()) < 0.2


@pytest.mark.parametrize("use_reentrant", [False, True])
def test_activation_checkpointing_changes_no_gradient(use_reentrant):
    batches, gradients = torch.randn(3, 8, 3, requires_grad=True), []
    for call in (
        nn.Module.__call__,
        lambda *given: checkpoint(*given, use_reentrant=use_reentrant),
    ):
        layer = nn.BatchNorm1d(3)
        pooled = PooledNorms(layer, ModelHooks(), lambda: 1 / 4)
        for batch in batches:
            call(layer, batch).exp().sum().backward()
            pooled.end_step()
        gradients.append(layer.weight.grad)

    assert gradients[0].equal(gradients[1])


@pytest.mark.parametrize("use_reentrant", [False, True])
@pytest.mark.parametrize("has_gradients", [False, True])
def test_each_call_is_recomputed_as_it_ran_also_after_an_extra_one(use_reentrant, has_gradients):
    layer, outputs = nn.BatchNorm1d(3), []
    pooled = PooledNorms(layer, ModelHooks(), lambda: 1 / 4)

    def block(rows):
        outputs.append(layer(rows))
        return outputs[-1].exp()

    for step, pair in enumerate(torch.randn(3, 2, 8, 3, requires_grad=True)):
        if step == 1:
            with torch.set_grad_enabled(has_gradients):
                layer(torch.randn(8, 3) + 5)
        sum(checkpoint(block, x, use_reentrant=use_reentrant).sum() for x in pair).backward()
        pooled.end_step()

    first, second, second_again, first_again = outputs[-4:]
    assert first.equal(first_again) and second.equal(second_again)


def test_an_overflow_spoils_only_its_own_step():
    layer, batches = norm(), torch.randn(3, 8, 3)
    batches[1, 0] = torch.inf

    assert (
        in_steps(PooledNorms(layer, ModelHooks(), lambda: 1 / 4), layer, batches).isfinite().all()
    )


def test_a_layer_with_its_own_forward_is_left_alone_and_counts_as_unchecked():
    class WithActivation(nn.BatchNorm1d):
        def forward(self, x):
            return super().forward(x).relu()

    layer = WithActivation(3)
    pooled = PooledNorms(nn.Sequential(norm(), layer), ModelHooks(), lambda: 1 / 4)

    assert in_steps(pooled, layer, torch.randn(3, 8, 3)).min() == 0
    assert pooled.layers is None


def net():
    return nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Dropout(), nn.Linear(3, 3), norm())


def trained(model, call=None, ranks=1, steps=CALLS_MAX):
    """An estimator that has seen some steps, and their inputs, which share one tensor."""
    estimator, rows, reused = (
        StatisticsEstimator(model, ModelHooks(), ranks),
        [],
        torch.empty(32, 3),
    )
    for _ in range(steps):
        rows.append(reused.normal_().clone())
        (call or model)(reused)
        estimator.after_step()
    return estimator, torch.cat(rows)


def test_the_statistics_fit_the_new_weights_and_nothing_else_changes():
    model = net()
    estimator, rows = trained(model)
    model[0].bias.data += 10
    before, generator = copy.deepcopy(model.state_dict()), torch.get_rng_state()

    old = estimator.estimate()

    assert torch.get_rng_state().equal(generator) and all(x.training for x in model.modules())
    hidden = model[0](rows)
    torch.testing.assert_close(model[1].running_mean, hidden.mean(0))
    torch.testing.assert_close(model[1].running_var, hidden.var(0, correction=0))
    for layer in (model[1], model[4]):
        layer.eval()
    torch.testing.assert_close(model(rows).std(0), model[4].weight, rtol=0.1, atol=0)
    for live, values in old:
        live.copy_(values)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


def test_parameters_that_the_forward_pass_writes_are_restored():
    model = net()
    model.follower = nn.Parameter(torch.zeros(3), requires_grad=False)  # as MoCo's key encoder

    def follow(*_):
        model.follower.data = model.follower.data + 1

    model.register_forward_hook(follow)
    estimator, _ = trained(model)

    assert estimator.estimate()
    assert model.follower.tolist() == [CALLS_MAX] * 3


def test_replicas_of_data_parallel_are_left_alone():
    model, hooks, rows = net(), ModelHooks(), torch.randn(8, 3)
    pooled = PooledNorms(model, hooks, lambda: 1 / 4)
    StatisticsEstimator(model, hooks, 1)
    replica, layer = (each._replicate_for_data_parallel() for each in (model, model[1]))
    replica._modules = {"1": layer}
    layer.weight, layer.bias = model[1].weight.data, model[1].bias.data

    torch.testing.assert_close(replica(rows).mean(0), layer.bias)
    assert pooled.layers is None


def test_a_frozen_layer_keeps_its_statistics():
    model = net()
    model[1].eval()
    estimator, _ = trained(model)

    assert len(estimator.estimate()) == 2
    assert not model[1].running_mean.any()


def test_the_parts_of_a_model_that_is_never_called_are_repeated():
    model = nn.ModuleDict({"first": net(), "second": net()})
    estimator, rows = trained(model, lambda x: model.first(x) + model.second(input=x))

    estimator.estimate()

    for part in model.values():
        torch.testing.assert_close(part[1].running_mean, part[0](rows).mean(0), atol=0.1, rtol=0)


def test_parts_that_train_in_turns_are_both_estimated():
    model = nn.ModuleList([net(), net()])
    turns = cycle(model)
    estimator, _ = trained(model, lambda x: next(turns)(x))

    assert len(estimator.estimate()) == 8


class ChannelsLast(nn.BatchNorm1d):
    def forward(self, x):
        return super().forward(x.mT).mT


def test_a_layer_that_transposes_its_input_gets_the_statistics_of_its_channels():
    model, offsets = nn.Sequential(ChannelsLast(3)), torch.arange(3.0)
    estimator, rows = trained(model, lambda x: model((x + offsets).view(32, 1, 3)))

    estimator.estimate()

    torch.testing.assert_close(model[0].running_mean, rows.mean(0) + offsets)


def test_a_layer_with_its_own_arithmetic_warns():
    class Centering(nn.BatchNorm1d):
        def forward(self, x):
            return x - self.running_mean

    estimator, _ = trained(nn.Sequential(Centering(3)))

    with pytest.warns(RuntimeWarning, match="Centering does not call"):
        assert estimator.estimate() == []


def test_one_call_that_cannot_be_kept_does_not_end_the_estimates():
    model = net()
    estimator, rows = trained(model, steps=1)
    model(rows + torch.zeros(3, requires_grad=True))  # as for a saliency map
    for _ in range(CALLS_MIN):
        model(rows)

    assert len(estimator.estimate()) == 4


def test_layers_may_lose_their_statistics_on_the_way():
    model = net()
    estimator, rows = trained(model)
    torch.func.replace_all_batch_norm_modules_(model)
    model(rows)
    estimator.after_step()

    assert estimator.estimate() == []


def test_a_scripted_part_keeps_its_mode():
    model = nn.Sequential(script(nn.Dropout()), norm())
    estimator, _ = trained(model)
    model.eval()

    assert estimator.estimate()
    assert not model[0].training


def test_a_few_calls_do_not_replace_the_learners_statistics():
    estimator, _ = trained(net(), steps=CALLS_MIN - 1)

    assert estimator.estimate() == []


def test_large_inputs_stay_within_the_limit(monkeypatch):
    monkeypatch.setattr(estimation, "BYTES_MAX", 5 * 32 * 3 * 4)
    model = net()
    estimator, rows = trained(model)

    estimator.estimate()

    torch.testing.assert_close(model[1].running_mean, model[0](rows[-5 * 32 :]).mean(0))


class Counting(nn.Sequential):
    """It keeps state as metrics do, and needs its gradients if `is_strict`."""

    def __init__(self, is_strict=False):
        super().__init__(*net())
        self.is_strict, self.modes, self.calls, self.total = is_strict, [], 0, torch.zeros(())
        self.register_buffer("rows", torch.zeros(()))

    def forward(self, x):
        x = x["x"] if isinstance(x, UserDict) else x
        self.modes.append(self.training)
        self.calls += 1
        self.total += 1
        self.rows = self.rows + len(x)
        assert self.training and (torch.is_grad_enabled() or not self.is_strict)
        return super().forward(x)


def test_calls_are_repeated_in_training_mode_and_what_they_count_is_undone():
    model = Counting()
    estimator, rows = trained(model)
    model.eval()

    assert estimator.estimate()

    assert [len(model.modes), model.calls, model.total] == [CALLS_MAX] * 3
    assert (model.rows, model.training, model[1]._forward_pre_hooks) == (len(rows), False, {})


@pytest.mark.parametrize("trains_input", [False, True])
def test_the_code_around_the_layers_runs_again_only_if_it_trains_their_input(trains_input):
    model, calls = nn.Sequential(nn.Linear(3, 3).requires_grad_(trains_input), net()), []
    model.register_forward_hook(lambda *_: calls.append(1))
    estimator, rows = trained(model)
    model[0].bias.data += 10 * trains_input

    estimator.estimate()

    assert len(calls) == CALLS_MAX * (1 + trains_input)
    torch.testing.assert_close(model[1][1].running_mean, model[1][0](model[0](rows)).mean(0))


def test_only_the_last_calls_count():
    model = net()
    estimator, rows = trained(model, steps=5 * CALLS_MAX)

    estimator.estimate()

    torch.testing.assert_close(model[1].running_mean, model[0](rows[-32 * CALLS_MAX :]).mean(0))


def test_layers_that_were_frozen_on_the_way_keep_their_statistics():
    model = net()
    estimator, rows = trained(model)
    for layer in (model[1], model[4]):
        layer.eval()
    model(rows)
    estimator.after_step()

    assert estimator.estimate() == []


@pytest.mark.parametrize(
    ("is_strict", "ranks", "given", "cause"),
    [
        (True, 1, lambda x: x, "AssertionError"),
        (False, 2, lambda x: x, "several ranks"),
        (False, 1, lambda x: UserDict(x=x), "a UserDict"),
        (False, 1, lambda x: nn.Linear(3, 3)(x), "another part's output"),
    ],
)
def test_without_an_estimate_the_statistics_stay_and_it_warns_once(is_strict, ranks, given, cause):
    model = Counting(is_strict)
    estimator, _ = trained(model, lambda x: model(given(x)), ranks)
    before = copy.deepcopy(model.state_dict())

    with pytest.warns(RuntimeWarning, match=cause):
        assert estimator.estimate() == []
    estimator.estimate()

    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


@pytest.mark.long
def test_a_pause_of_the_hooks_does_not_compile_the_model_again():
    model, hooks, graphs = net(), ModelHooks(), []
    compiled = torch.compile(model, backend=lambda graph, _: graphs.append(graph) or graph)
    PooledNorms(model, hooks, lambda: 1 / 4)
    StatisticsEstimator(model, hooks, 1)

    for is_paused in (False, True, False):
        hooks.is_paused = is_paused
        compiled(torch.randn(8, 3))

    assert len(graphs) == 1


@pytest.mark.long
@pytest.mark.parametrize("is_passed", [True, False])
def test_a_compiled_model_keeps_one_graph_and_is_estimated_if_it_was_passed(is_passed):
    model = net()
    compiled = torch.compile(model, backend="eager", fullgraph=True)
    pooled = PooledNorms(model, ModelHooks(), lambda: 1 / 4)
    estimator, _ = trained(compiled if is_passed else model, compiled)

    with warnings.catch_warnings(record=True, action="always") as caught:
        old = estimator.estimate()

    assert (len(old), len(caught), pooled.layers) == ((4, 0, None) if is_passed else (0, 1, None))


def test_a_copy_of_the_model_has_only_the_scripts_own_hooks():
    model = net()
    model[1].register_forward_hook(print)
    PooledNorms(model, ModelHooks(), lambda: 1 / 4)
    StatisticsEstimator(model, ModelHooks(), 1)

    other = copy.deepcopy(model)  # by the same protocol as saving the whole model

    assert [*other[1]._forward_hooks.values()] == [print]
    assert not other._forward_pre_hooks


def test_a_trace_in_training_mode_has_no_pool():
    layer, batches = norm(), torch.randn(3, 8, 3)
    in_steps(PooledNorms(layer, ModelHooks(), lambda: 1 / 4), layer, batches)

    traced = trace(layer, batches[0])

    assert traced(batches[1]).equal(copy.deepcopy(layer)(batches[1]))
