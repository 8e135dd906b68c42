"""The rows of a piece may be used by one learner only, which is then no outlier."""

import numpy as np
import pytest

from decodiloco.merge.report import decode_report
from tests.support.merge_orders import FragmentBench, filled, tensor

PIECE = tensor("rows[0:100]", (100, 40), "mean").model_copy(update={"rows_of": "rows"})
TENSORS = (tensor("bias", (40,)), PIECE)


@pytest.mark.parametrize(("size", "is_clipped"), [(1.0, False), (4.0, True)])
def test_a_piece_is_clipped_only_if_it_moves_more_than_the_whole_tensors(size, is_clipped):
    deltas = {name: filled(1, tensors=TENSORS) for name in "abcd"}
    for name, factor in zip("abcd", (1e-3, 1e-3, 1e-3, size), strict=True):
        deltas[name][PIECE.name] = deltas[name][PIECE.name] * np.float32(factor)
    bench = FragmentBench(f"pieces-{size:.0f}", TENSORS)

    merged = bench.merge(bench.order(deltas, direction=None))

    *others, own = decode_report(bytes(merged.report.parts[0])).tensors[1].clips
    assert (others, own < 1.0) == ([1.0] * 3, is_clipped)
