"""A whole merge of four deltas of one matrix on one thread, beside plain PyTorch.

Ours reads the blobs from a store in memory, checks their digests, applies the gates, and hashes the
new version. The control only averages tensors that it already has, and takes the paper's step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from statistics import fmean

import numpy as np
import torch

from benchmarks.figures import Figure, median_seconds
from decodiloco.exact import Floats
from decodiloco.protocol.state import RULES_VERSION
from decodiloco.store.formats.tensors import encode_tensors
from tests.support.merge_orders import ISOTROPIC_SETTINGS, SETTINGS, FragmentBench, hidden

SHAPE = (4096, 4096)
LEARNERS = "abcd"
REPEATS = 15
CASES = {
    "with the defaults": {"delta_codec": "q4", "fragment_codec": "q4", **ISOTROPIC_SETTINGS},
    "as in the paper, from bf16": {"delta_codec": "bf16"},
}


def figures() -> Iterator[Figure]:
    generator = np.random.default_rng(0)
    deltas = [1e-3 * generator.standard_normal(SHAPE, np.float32) for _ in LEARNERS]
    works = {case: _our_merge(deltas, settings) for case, settings in CASES.items()}
    seconds = median_seconds({**works, "torch": _torch_merge(deltas)}, REPEATS)
    for case in CASES:
        name = f"Merge 4 deltas of 17 M parameters {case}"
        yield Figure(name, 1e3 * seconds[case], 1e3 * seconds["torch"], "ms", "plain PyTorch")


def _our_merge(deltas: Sequence[Floats], settings: dict) -> Callable[[], object]:
    """A fragment's second merge, which has momentum to read."""
    codec = settings["delta_codec"]
    bench = FragmentBench(f"merge-{codec}", (hidden("w", SHAPE),))
    blobs = {
        learner: encode_tensors({"w": delta}, codec, squares=True)
        for learner, delta in zip(LEARNERS, deltas, strict=True)
    }
    first = replace(bench.order(blobs, **settings), rules=RULES_VERSION)
    return partial(bench.merge, bench.following(first, bench.merge(first), blobs))


def _torch_merge(deltas: Sequence[Floats]) -> Callable[[], object]:
    """Radial-directional averaging of bf16 deltas with equal weights, then Nesterov's SGD.

    It allocates nothing, since fresh pages would take most of its time, and unsteadily.
    """
    received = [torch.from_numpy(delta).bfloat16() for delta in deltas]
    parameter, gradient, widened = (torch.zeros(SHAPE) for _ in range(3))
    parameter.grad = gradient
    optimizer = torch.optim.SGD([parameter], SETTINGS.lr, SETTINGS.mu, nesterov=True, fused=True)

    def merge() -> None:
        gradient.zero_()
        norms = []
        for delta in received:
            norms.append(widened.copy_(delta).norm().item())
            gradient.add_(widened, alpha=1 / norms[-1])
        gradient.mul_(fmean(norms) / gradient.norm())
        optimizer.step()

    return merge
