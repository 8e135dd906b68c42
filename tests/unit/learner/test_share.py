"""A share's arithmetic agrees with indexing the whole tensor."""

import math
import random

import numpy as np
import pytest

from decodiloco.exact import BLOCK_ELEMENTS
from decodiloco.fragments.part import Part
from decodiloco.learner.tensors.share import Share


@pytest.mark.parametrize("dimensions", range(5))
def test_any_box_takes_and_puts_its_elements_of_any_range(dimensions):
    draw = random.Random(dimensions)
    for _ in range(200):
        shape = tuple(draw.randint(1, 5) for _ in range(dimensions))
        spans = [sorted(draw.sample(range(size + 1), 2)) for size in shape]
        part = Part(tuple(a for a, _ in spans), tuple(b - a for a, b in spans))
        share, whole = Share(shape, part), np.arange(math.prod(shape))
        held = whole.reshape(shape)[part.slices].reshape(-1)
        first, stop = sorted(draw.choices(range(whole.size + 1), k=2))
        expected, restored = held[(held >= first) & (held < stop)], np.full(stop - first, -1)

        share.put(restored, first, taken := share.take(whole[first:stop], first))

        assert (
            taken.tolist() == expected.tolist() == held[share.indices(range(first, stop))].tolist()
        )
        assert restored.tolist() == [at if at in held else -1 for at in range(first, stop)]
        assert share.positions(range(held.size)) == range(held[0], held[-1] + 1)


@pytest.mark.parametrize(
    ("start", "shape", "blocks"),
    [
        ((0, 0), (100, 1000), range(100_000)),
        ((10, 0), (50, 1000), range(BLOCK_ELEMENTS, 3 * BLOCK_ELEMENTS)),
        ((60, 0), (40, 1000), range(4 * BLOCK_ELEMENTS, 100_000)),
        ((10, 0), (10, 1000), range(0)),
        ((0, 0), (100, 500), range(0)),
    ],
)
def test_a_rank_codes_the_whole_blocks_of_its_rows(start, shape, blocks):
    assert Share((100, 1000), Part(start, shape)).blocks == blocks
