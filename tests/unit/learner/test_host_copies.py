"""Host copies are exact, and their memory is reused only when no view of it is left."""

import numpy as np
import pytest
import torch

from decodiloco.learner.adopt import write
from decodiloco.learner.checkpoint import capture
from decodiloco.learner.delta import compute_delta
from decodiloco.learner.host_copies import HostBuffers, HostCopy, copy_to_host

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


def test_memory_is_reused_once_the_array_is_dropped():
    buffers, tensors = HostBuffers(), live()
    first, _ = buffers.copy_tensors(tensors, NAMES)
    addresses = {name: first[name].ctypes.data for name in NAMES}

    del first
    again, _ = buffers.copy_tensors(tensors, NAMES)

    assert {name: again[name].ctypes.data for name in NAMES} == addresses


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


def test_a_checkpoint_is_the_same_in_pooled_and_in_fresh_memory():
    parameters = {name: torch.nn.Parameter(tensor.clone()) for name, tensor in live().items()}
    optimizer = torch.optim.AdamW(parameters.values())
    for parameter in parameters.values():
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    fresh, buffers = capture(optimizer, parameters), HostBuffers()

    capture(optimizer, parameters, buffers)  # dropped, so that its memory is reused
    pooled = capture(optimizer, parameters, buffers)
    optimizer.step()

    assert pooled.keys() == fresh.keys()
    for name, array in fresh.items():
        np.testing.assert_array_equal(pooled[name], array)
        assert pooled[name].shape == array.shape


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_an_asynchronous_cuda_copy_is_not_changed_by_later_training(dtype):
    buffers, tensors = HostBuffers(), live(dtype, "cuda")
    expected = copy_to_host(tensors, NAMES)

    arrays, copied = buffers.copy_tensors(tensors, NAMES)
    for tensor in tensors.values():
        tensor.zero_()
    zeroes = {name: np.zeros_like(array) for name, array in arrays.items()}
    delta = compute_delta(HostCopy(zeroes, arrays, copied))

    assert copied is not None
    for name in NAMES:
        np.testing.assert_array_equal(-delta[name], expected[name])
