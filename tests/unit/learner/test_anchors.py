"""Copies and anchors are exact, and their memory is reused only when no view of it is left."""

import numpy as np
import pytest
import torch

from decodiloco.config import AdoptionConfig
from decodiloco.errors import BlobCorrupt
from decodiloco.exact import TILE_ELEMENTS
from decodiloco.learner.device_link import DeviceLink, formats_of
from decodiloco.learner.tensors.anchors import Anchors
from tests.support.copies import difference

LINK = DeviceLink(torch.device("cpu"))
DTYPES = [torch.float32, torch.bfloat16, torch.float16]


def live(dtype=torch.float32, rows=6, seed=3):
    draw = torch.Generator().manual_seed(seed)
    matrix = torch.randn(4, rows, generator=draw).to(dtype)
    return {"matrix": matrix.t(), "gain": torch.randn(6, generator=draw).to(dtype)}


def staged(anchors, values, tensors):
    arrays = {name: each.float().contiguous().clone().numpy() for name, each in values.items()}
    return anchors.stage(arrays, formats_of(tensors))


@pytest.mark.parametrize("dtype", DTYPES)
def test_a_copy_is_not_changed_by_later_training(dtype):
    tensors = live(dtype)

    copy = LINK.to_host(tensors)
    for tensor in tensors.values():
        tensor.zero_()

    for name, expected in live(dtype).items():
        assert copy[name].is_contiguous() and torch.equal(copy[name], expected)


@pytest.mark.parametrize("shape", [(0, 6), (3, 0), ()])
@pytest.mark.parametrize("adoption", [{"carry": False}, {"alpha": 0.5}, {"carry": True}])
def test_empty_parts_and_scalars_are_copied_and_adopted(shape, adoption):
    tensors, anchors = {"a": torch.zeros(shape)}, Anchors(AdoptionConfig(**adoption), LINK)
    anchors.load(tensors, 0, staged(anchors, {"a": torch.ones(shape)}, tensors))

    copy = anchors.copy(tensors, 0, 1)
    anchors.adopt(tensors, 0, staged(anchors, {"a": torch.ones(shape)}, tensors), None)

    assert torch.equal(torch.from_numpy(difference(copy, "a")), torch.zeros(shape))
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
    tensors = live()
    held = view(LINK.to_host(tensors)["matrix"].numpy())
    before = bytes(np.asarray(held).tobytes())

    for tensor in tensors.values():
        tensor.zero_()
    later = LINK.to_host(tensors)

    assert np.asarray(held).tobytes() == before
    assert not later["matrix"].any()


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("alpha", [0.0, 0.3])
def test_the_anchor_is_what_the_live_tensors_hold_after_an_adoption(dtype, alpha):
    tensors, anchors = live(dtype), Anchors(AdoptionConfig(alpha=alpha, carry=False), LINK)
    merged = live(seed=4)
    expected = {
        name: (alpha * each.float() + (1 - alpha) * merged[name]).to(dtype)
        for name, each in tensors.items()
    }

    anchors.adopt(tensors, 0, staged(anchors, merged, tensors), None)
    adopted = LINK.to_host(tensors)
    for tensor in tensors.values():
        tensor.add_(1)

    for name, anchor in anchors.copy(tensors, 0, 1).base.items():
        assert torch.equal(anchor, expected[name]) and torch.equal(adopted[name], expected[name])


@pytest.mark.parametrize("dtype", DTYPES)
def test_tiles_carry_over_what_whole_tensors_would(dtype):
    anchors, rows = Anchors(AdoptionConfig(carry=True), LINK), TILE_ELEMENTS // 2 + 3
    tensors, first, merged, trained = (live(dtype, rows, seed) for seed in range(4))
    anchors.load(tensors, 0, staged(anchors, first, tensors))
    tensors["matrix"].copy_(trained["matrix"])

    anchors.adopt(tensors, 0, staged(anchors, merged, tensors), None)

    progress = trained["matrix"].float() - first["matrix"].float()
    assert torch.equal(tensors["matrix"], (merged["matrix"].float() + progress).to(dtype))


def test_a_version_of_another_shape_is_refused_before_its_adoption():
    with pytest.raises(BlobCorrupt, match=r"no matrix of \(5, 4\)"):
        staged(Anchors(AdoptionConfig(), LINK), live(rows=5), live())
