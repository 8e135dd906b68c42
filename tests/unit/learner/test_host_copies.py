"""Host copies are exact, and their memory is reused only when no view of it is left."""

import numpy as np
import pytest
import torch

from decodiloco.config import AdoptionConfig
from decodiloco.learner.tensors.anchors import Anchors, write
from decodiloco.learner.tensors.host_copies import HostBuffers, HostCopy, copy_to_host

NAMES = ["matrix", "gain"]


def live(dtype: torch.dtype = torch.float32, device: str = "cpu") -> dict[str, torch.Tensor]:
    draw = torch.Generator().manual_seed(3)
    matrix = torch.randn(4, 6, generator=draw).to(device, dtype)
    return {"matrix": matrix.t(), "gain": torch.randn(6, generator=draw).to(device, dtype)}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_a_copy_is_not_changed_by_later_training(dtype):
    tensors = live(dtype)
    expected = copy_to_host(tensors, NAMES)

    arrays, copied = HostBuffers().copy_tensors(tensors, NAMES)
    for tensor in tensors.values():
        tensor.zero_()

    assert copied is None
    for name in NAMES:
        assert arrays[name].flags.c_contiguous
        np.testing.assert_array_equal(arrays[name], expected[name])


@pytest.mark.parametrize("shape", [(0, 6), (3, 0), ()])
@pytest.mark.parametrize("adoption", [{}, {"alpha": 0.5}, {"carry": True}])
def test_empty_parts_and_scalars_are_copied_and_adopted(shape, adoption):
    tensors, anchors = {"a": torch.zeros(shape)}, Anchors(AdoptionConfig(**adoption))
    anchors.load(tensors, 0, {"a": np.ones(shape, np.float32)})

    copy = anchors.copy(tensors, 0, ["a"], 1)
    anchors.adopt(tensors, 0, {"a": np.ones(shape, np.float32)}, None)

    assert torch.equal(torch.from_numpy(copy.difference("a")), torch.zeros(shape))
    assert torch.equal(tensors["a"], torch.ones(shape))


@pytest.mark.parametrize(
    "view",
    [
        lambda array: array[1:][1:],
        lambda array: array.reshape(-1).view(np.uint8).data,
        lambda array: torch.from_numpy(array)[2:],
        lambda array: np.frombuffer(memoryview(array), np.uint16),
    ],
)
def test_memory_is_not_reused_while_a_view_exists(view):
    buffers, tensors = HostBuffers(), live()
    arrays, _ = buffers.copy_tensors(tensors, NAMES)
    held = view(arrays["matrix"])
    before = bytes(np.asarray(held).tobytes())

    del arrays
    for tensor in tensors.values():
        tensor.zero_()
    later, _ = buffers.copy_tensors(tensors, NAMES)

    assert np.asarray(held).tobytes() == before
    assert not later["matrix"].any()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("alpha", [0.0, 0.3])
def test_the_anchor_is_what_the_live_tensors_hold_after_an_adoption(dtype, alpha):
    tensors = live(dtype)
    merged = {name: array + np.float32(0.1) for name, array in copy_to_host(live(), NAMES).items()}

    anchor = write(tensors, merged, alpha)

    for name, array in copy_to_host(tensors, NAMES).items():
        np.testing.assert_array_equal(anchor[name], array)


def test_training_after_an_adoption_leaves_the_anchor_alone():
    tensors = live()
    anchor = write(tensors, copy_to_host(tensors, NAMES), 0.0)
    before = {name: array.copy() for name, array in anchor.items()}

    for tensor in tensors.values():
        tensor.add_(1)

    for name in NAMES:
        np.testing.assert_array_equal(anchor[name], before[name])


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_an_asynchronous_cuda_copy_is_not_changed_by_later_training(dtype):
    buffers, tensors = HostBuffers(), live(dtype, "cuda")
    expected = copy_to_host(tensors, NAMES)

    arrays, copied = buffers.copy_tensors(tensors, NAMES)
    for tensor in tensors.values():
        tensor.zero_()
    zeroes = {name: np.zeros_like(array) for name, array in arrays.items()}
    delta = {name: HostCopy(zeroes, arrays, copied).difference(name) for name in NAMES}

    assert copied is not None
    for name in NAMES:
        np.testing.assert_array_equal(-delta[name], expected[name])
