"""Which tensors of a module are trained, and which modules are refused."""

import pytest
import torch
from torch import nn

from decodiloco.config import RunConfig
from decodiloco.errors import ModelUnfit
from decodiloco.fragments.trained_tensors import layout_difference, trained_tensors


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(7, 4)
        self.body = nn.Linear(4, 4, dtype=torch.bfloat16)
        self.norm = nn.BatchNorm1d(4)
        self.head = nn.Linear(4, 7, bias=False)
        self.head.weight = self.tokens.weight
        self.frozen = nn.Parameter(torch.zeros(3), requires_grad=False)


class SingleParameter(nn.Module):
    def __init__(self, tensor: torch.Tensor) -> None:
        super().__init__()
        self.odd = nn.Parameter(tensor)


def test_tied_weights_appear_once_and_count_as_embedding():
    found = trained_tensors(Tied())
    tied = found.specs[2]
    assert (tied.name, tied.aliases, tied.is_embedding) == ("head.weight", ("tokens.weight",), True)
    assert [spec.name for spec in found.specs] == [
        "body.bias",
        "body.weight",
        "head.weight",
        "norm.bias",
        "norm.weight",
    ]
    assert [spec.dtype for spec in found.specs[:2]] == ["bfloat16", "bfloat16"]


def test_the_tensors_are_the_live_parameters():
    model = Tied()
    assert trained_tensors(model).tensors["head.weight"] is model.tokens.weight


def test_two_parameters_of_one_memory_are_one_tensor():
    model = nn.ModuleDict({"a": nn.Linear(3, 3, bias=False), "b": nn.Linear(3, 3, bias=False)})
    model["b"].weight.data = model["a"].weight.data
    found = trained_tensors(model)
    assert [(spec.name, spec.aliases) for spec in found.specs] == [("a.weight", ("b.weight",))]


def test_memory_that_is_shared_in_part_is_refused():
    model = nn.ModuleDict({"a": nn.Linear(3, 3, bias=False), "b": nn.Linear(3, 2, bias=False)})
    model["b"].weight.data = model["a"].weight.data[:2]
    with pytest.raises(ModelUnfit, match=r"a\.weight and b\.weight share part"):
        trained_tensors(model)


def test_a_compiled_module_has_the_names_of_the_plain_one():
    plain = nn.Sequential(nn.Linear(2, 2))
    compiled = nn.Sequential(nn.Linear(2, 2))
    compiled[0] = torch.compile(compiled[0], backend="eager")
    assert [p.name for p in trained_tensors(compiled).specs] == [
        p.name for p in trained_tensors(plain).specs
    ]


@pytest.mark.parametrize(
    ("tensor", "why"),
    [
        (torch.zeros(2, dtype=torch.float64), "odd is float64"),
        (torch.zeros(2, dtype=torch.complex64), "odd is complex"),
        (torch.zeros(2, device="meta"), "odd is on the meta device"),
        (torch.zeros(0), "odd holds no elements"),
    ],
)
def test_a_tensor_that_cannot_be_trained_is_refused_by_name(tensor, why):
    with pytest.raises(ModelUnfit, match=why):
        trained_tensors(SingleParameter(tensor))


def test_a_sharded_tensor_is_refused_by_name():
    class ShardedTensor(nn.Parameter):
        pass

    model = SingleParameter(torch.zeros(2))
    model.odd = ShardedTensor(torch.zeros(2))
    with pytest.raises(ModelUnfit, match="odd is sharded"):
        trained_tensors(model)


def test_a_model_on_several_devices_is_refused():
    from decodiloco.fragments import trained_tensors

    tensors = {"a": torch.zeros(1), "b": torch.zeros(1, device="meta")}
    with pytest.raises(ModelUnfit, match="a on cpu, b on meta"):
        trained_tensors._check_one_device(tensors)  # a second real device may not exist


def test_a_model_without_trainable_parameters_is_refused():
    with pytest.raises(ModelUnfit, match="no trainable parameter"):
        trained_tensors(nn.ReLU())


def test_the_first_difference_of_two_layouts_is_named():
    run = RunConfig.model_validate({"name": "t", "fragments": 1})
    ours = trained_tensors(nn.Sequential(nn.Linear(2, 3))).layout(run)
    wider = trained_tensors(nn.Sequential(nn.Linear(2, 4))).layout(run)
    deeper = trained_tensors(nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1))).layout(run)
    assert layout_difference(ours, ours) is None
    assert layout_difference(ours, wider) == "0.bias: shape is (3,) here and (4,) in the run"
    assert layout_difference(ours, deeper) == "the run has 1.bias, this model does not"
    assert layout_difference(deeper, ours) == "this model has 1.bias, the run does not"


def test_float32_joins_a_run_of_16_bits_and_not_the_reverse():
    run = RunConfig(name="r", fragments=1)
    wide, narrow = (
        trained_tensors(nn.Linear(2, 2, dtype=dtype)).layout(run)
        for dtype in (torch.float32, torch.bfloat16)
    )

    assert layout_difference(wide, narrow) is None
    assert "train it in float32" in layout_difference(narrow, wide)
