"""The checksums of frozen parameters and buffers, and what a learner does about a difference."""

import copy
import warnings
from dataclasses import replace

import pytest
import torch
from torch import nn

from decodiloco.errors import LayoutDiffers, ModelUnfit
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.fragments.untrained import add_shards, checksums, untrained_shards
from decodiloco.learner.tensors.user_model import FROZEN_STEPS_MIN, ParameterGuard, UserModel
from decodiloco.open_run import store_opening
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.run.opening import decode_opening, encode_opening
from tests.support.stepped_run import plain_run


def adapted():
    torch.manual_seed(0)
    model = nn.ModuleDict(
        {"base": nn.Linear(6, 5), "adapter": nn.Linear(5, 2), "norm": nn.BatchNorm1d(2)}
    )
    model.base.requires_grad_(False)
    model.register_buffer("table", torch.randn(3))
    model.register_buffer("cache", torch.randn(3), persistent=False)
    return model


def opening_of(model, **settings):
    run = plain_run(fragments=1, **settings)
    opening = store_opening(run, trained_tensors(model), MemoryStore("m"))
    return decode_opening(*encode_opening(opening))


def join(opening, model):
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        UserModel(model, ()).check_untrained(
            opening, lambda *given: add_shards([untrained_shards(*given)])
        )


def test_the_opening_lists_frozen_parameters_and_the_buffers_that_are_no_statistics():
    listed = [(each.name, each.is_buffer) for each in opening_of(adapted()).untrained]

    assert listed == [("base.bias", False), ("base.weight", False), ("table", True)]


def test_checksums_are_a_stored_format():
    values = torch.arange(6.0).reshape(2, 3) / 7

    assert checksums(values, (0, 0)) == (9224994938072119198, 12528939856457236480)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int8, torch.complex64])
@pytest.mark.parametrize("axis", [0, 1, 2])
def test_the_checksums_of_shards_add_up(dtype, axis):
    values = (20 * torch.randn(700, 30, 20, generator=torch.manual_seed(1))).to(dtype)
    first, second = values.tensor_split([7], axis)
    start = tuple(7 * (each == axis) for each in range(3))

    parts = zip(checksums(first, (0, 0, 0)), checksums(second, start), strict=True)

    assert tuple(sum(each) % 2**64 for each in parts) == checksums(values, (0, 0, 0))


@pytest.mark.parametrize(
    "change",
    [
        lambda weight: weight[4, 5].copy_(weight[4, 5].nextafter(torch.tensor(9.0))),
        lambda weight: weight.copy_(weight.flip(0)),
        lambda weight: weight.copy_(weight.flip(1)),
        lambda weight: weight.neg_(),
    ],
)
def test_a_learner_with_other_frozen_values_is_refused_by_name(change):
    other = adapted()
    change(other.base.weight)

    with pytest.raises(LayoutDiffers, match=r"base\.weight has other values .*\(1 in all\)"):
        join(opening_of(adapted()), other)
    join(opening_of(adapted(), unchecked_tensors=["base.*"]), other)
    join(replace(opening_of(adapted()), untrained=None), other)


def test_a_frozen_parameter_that_only_one_side_has_is_refused():
    more = adapted()
    more["extra"] = nn.Linear(1, 1, bias=False).requires_grad_(False)

    with pytest.raises(LayoutDiffers, match=r"extra\.weight is only in this model"):
        join(opening_of(adapted()), more)
    with pytest.raises(LayoutDiffers, match=r"extra\.weight is only in the run"):
        join(opening_of(more), adapted())


def test_values_count_and_not_their_dtype_or_wrapper():
    wide, narrow, half = adapted(), adapted(), adapted()
    narrow.base.bfloat16()
    half.base.half()
    narrow.norm(torch.randn(4, 2))
    narrow.cache.zero_()

    join(opening_of(wide), nn.DataParallel(narrow))
    join(opening_of(narrow), wide)
    join(opening_of(narrow), copy.deepcopy(narrow).float())
    with pytest.raises(LayoutDiffers, match="float16 here, float32 there"):
        join(opening_of(wide), half)


def test_another_buffer_is_a_warning():
    other = adapted()
    other.table.zero_()

    with pytest.raises(RuntimeWarning, match="buffer table has other values"):
        join(opening_of(adapted()), other)


def test_replicas_of_a_learner_must_agree():
    other = adapted()
    other.base.bias.zero_().add_(1)

    with pytest.raises(ModelUnfit, match=r"base\.bias has other values on rank 1"):
        add_shards([untrained_shards(adapted()), untrained_shards(other)])


@pytest.mark.parametrize(
    ("change", "name"),
    [
        (lambda model: model.base.weight.requires_grad_(), "base.weight"),
        (lambda model: model.update({"new": nn.Linear(1, 1)}), "new.weight"),
    ],
)
def test_a_parameter_that_becomes_trainable_ends_the_session(change, name):
    model = adapted()
    tensors, optimizer = trained_tensors(model).tensors, torch.optim.SGD(model.adapter.parameters())
    guard = ParameterGuard(model, tensors, [optimizer])
    exempting = ParameterGuard(model, tensors, [optimizer], [name])
    change(model)
    guard.check()  # as for an EMA: nothing trains it
    optimizer.add_param_group({"params": [model.get_parameter(name)]})

    exempting.check()
    with pytest.raises(ModelUnfit, match=f"{name} became trainable after the join"):
        guard.check()


def test_a_parameter_that_stays_frozen_is_named_once_and_turns_are_not():
    model = adapted()
    guard = ParameterGuard(model, trained_tensors(model).tensors)
    model.adapter.weight.requires_grad_(False)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for step in range(3 * FROZEN_STEPS_MIN):
            model.adapter.bias.requires_grad_(step % 5 == 0)
            guard.check()

    assert [str(each.message).removeprefix("decodiloco: ")[:47] for each in caught] == [
        "parameter adapter.weight (1 in all) was frozen "
    ]


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(
    "make",
    [
        lambda n: torch.sparse_coo_tensor([[n], [5]], [1.0], (3_000_000, 3_000_000)),
        lambda n: (n * torch.eye(3)).to_sparse_csr(),
        lambda n: torch.tensor([n, 3], dtype=torch.uint8).view(torch.float4_e2m1fn_x2),
        lambda n: torch.tensor([n * 1j]).conj(),
        lambda n: torch.tensor(n == 1),
    ],
)
def test_unusual_buffers_are_compared(make):
    one, other = adapted(), adapted()
    one.table, other.table = make(1), make(2)

    join(opening_of(one), one)
    with pytest.raises(RuntimeWarning, match="buffer table has other values"):
        join(opening_of(one), other)


def test_a_frozen_copy_of_what_is_trained_is_a_warning():
    first, second = adapted(), adapted()
    second.adapter.reset_parameters()
    for model in (first, second):
        model["ema"] = copy.deepcopy(model.adapter).requires_grad_(False)

    with pytest.raises(RuntimeWarning, match=r"ema\.bias has other values .* It is a copy"):
        join(opening_of(first), second)
