"""Weights that are tensor subclasses, as with torchao's float8 all-gather."""

import pytest
import torch
from torch import nn
from torch.utils._pytree import tree_map_only

from decodiloco.errors import ModelUnfit
from decodiloco.fragments.trained_tensors import trained_tensors
from tests.support.stepped_run import SteppedRun, plain_run, small_model


class Wrapped(torch.Tensor):
    """Like torchao's, it stays wrapped in a copy, where `.numpy()` then fails."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, values):
        self = torch.Tensor._make_wrapper_subclass(cls, values.shape, dtype=torch.float32)
        self.values_, self.scale = values, torch.ones(())
        return self

    def __tensor_flatten__(self):
        return ["values_", "scale"], None

    @classmethod
    def __torch_dispatch__(cls, op, kinds, args=(), kwargs=None):
        result = op(*tree_map_only(cls, lambda each: each.values_, args), **(kwargs or {}))
        return cls(result) if op.__name__ in ("detach.default", "_to_copy.default") else result


def wrapped(model, dtype=torch.float32):
    for layer in model[1:]:
        layer.weight = nn.Parameter(Wrapped(layer.weight.detach().to(dtype)))
    return model


def test_wrapped_weights_are_read_and_written_like_plain_ones():
    run = SteppedRun(plain_run(), wrapped(small_model(0)))

    core = run.join("a", wrapped(small_model(1)))

    assert core.digest() == run.digest() == SteppedRun(plain_run(), small_model(0)).digest()


def test_quantized_trainable_weights_are_refused_by_name():
    with pytest.raises(ModelUnfit, match=r"1\.weight is a Wrapped without one plain tensor"):
        trained_tensors(wrapped(small_model(), torch.int8))
