"""A known-answer test of this thread's arithmetic, run by every thread before it merges."""

from __future__ import annotations

import functools
from fractions import Fraction

import numpy as np
from blake3 import blake3

from decodiloco.errors import Disagreement
from decodiloco.exact import BLOCK_ELEMENTS, Floats, square_sum
from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.order import Contribution
from decodiloco.merge.outer import outer_step
from decodiloco.merge.outer_steps.interface import MergeWindow, OuterStep, TensorUpdate
from decodiloco.merge.rules import merge_tensor
from decodiloco.merge.tensor_buffer import ArrayBuffer, split_tiles
from streams.manifest import Manifest

EXPECTED_DIGEST = "22d1a656fdff62d9208a653cf0a6c2e6fa1e2b1f4c7b049f624b6aeea6c1b981"


def self_test() -> bytes:
    """Merge a fixed fragment in this thread; return the digest of the result.

    Raises Disagreement if the digest is not the expected one: because the thread flushes subnormals
    to zero (`torch.set_flush_denormal`, libraries built with -ffast-math), because of another
    rounding mode, or a library that fuses or reorders operations. Such modes are set per thread.
    """
    digest = _test_merge_digest()
    if digest.hex() != EXPECTED_DIGEST:
        raise Disagreement(
            f"this thread's arithmetic is not merge v1: the self-test gave {digest.hex()[:16]}, "
            f"expected {EXPECTED_DIGEST[:16]}. Look for code in this process that sets "
            "flush-to-zero (torch.set_flush_denormal) or another rounding mode."
        )
    return digest


def check_outer_step(step: OuterStep, has_kernels: bool) -> None:
    """Take the step on a fixed matrix and vector. Raises Disagreement for an unknown answer.

    Tapes record the digest of `self_test`, which therefore cannot cover further steps.
    """
    hasher = blake3()
    manifest = Manifest(bytes=1, digest=bytes(32), codec="q4")
    contributions = [Contribution(n, f"l{n}", 900 * n, 20 + n, "", manifest) for n in (1, 2)]
    for shape in ((70, 150), (77,)):
        tensor = LayoutTensor(
            name="w",
            shape=shape,
            dtype="float32",
            fragment=0,
            rule="mean",
            is_hidden=len(shape) > 1,
        )
        size = tensor.elements
        results = [_test_values(size, 1, 118).copy() for _ in range(1 + len(step.state))]
        update = TensorUpdate(
            tensor=tensor,
            window=MergeWindow(2, contributions, attendance=0.75, usual_steps=20, steps_before=150),
            settings=step.settings,
            parameter=split_tiles(_test_values(size, 7, 122)),
            state={name: split_tiles(np.abs(_test_values(size, 8, 110))) for name in step.state},
            new_parameter=ArrayBuffer(results[0]),
            new_state=dict(zip(step.state, map(ArrayBuffer, results[1:]), strict=True)),
            has_kernels=has_kernels,
        )
        step.apply(update)
        hasher.update(np.array(results, "<f4").tobytes())
    answer = hasher.hexdigest(16)
    if answer != step.known_answer:
        raise Disagreement(
            f"the outer step {step.name} gave {answer} in its self-test, and its known answer is "
            f"{step.known_answer!r}. If its code is unchanged, this machine computes differently: "
            "reinstall numpy, or merge on another machine."
        )


def _test_merge_digest() -> bytes:
    """The digest of three merges and outer steps on fixed values, some of them subnormal."""
    # Two whole blocks and a short one, since the kernels treat these differently.
    size = 2 * BLOCK_ELEMENTS + 77
    deltas = [
        _test_values(size, seed, exponent) for seed, exponent in ((1, 118), (2, 117), (3, 119))
    ]
    tiny = [_test_values(size, seed, 0) for seed in (4, 5, 6)]  # exponent 0: all are subnormal
    parameter = _test_values(size, 7, 122)
    momentum = _test_values(size, 8, 110)
    weights = [Fraction(900**2, 7), Fraction(1000**2, 24), Fraction(1, 3)]
    hasher = blake3()
    for gradient in (
        merge_tensor(deltas, weights, "radial", norm_clip=1.25),
        merge_tensor(deltas, weights, "mean"),
        merge_tensor(tiny, weights, "mean"),
    ):
        parameter, momentum = outer_step(parameter, momentum, gradient, lr=0.7, mu=0.9)
        for array in (gradient, momentum, parameter):
            hasher.update(array.astype("<f4").tobytes())
    hasher.update(np.float64(square_sum(deltas[0])).astype("<f8").tobytes())
    return hasher.digest()


@functools.lru_cache(maxsize=16)
def _test_values(size: int, seed: int, exponent: int) -> Floats:
    """float32 values of both signs whose biased exponent is `exponent` to `exponent + 3`.

    They come from a linear congruential generator. With exponent 0 all are subnormal.
    """
    index = np.arange(size, dtype=np.uint64)
    bits = (index * np.uint64(6364136223846793005) + np.uint64(seed * 1442695040888963407)) >> (
        np.uint64(29)
    )
    sign = (bits & np.uint64(1)) << np.uint64(31)
    spread = (bits >> np.uint64(1)) & np.uint64(3 if exponent else 0)
    mantissa = (bits >> np.uint64(7)) & np.uint64(0x7FFFFF)
    patterns = sign | ((spread + np.uint64(exponent)) << np.uint64(23)) | mantissa
    values: Floats = patterns.astype(np.uint32).view(np.float32)
    values.setflags(write=False)
    return values
