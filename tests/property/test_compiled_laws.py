"""The compiled kernels match the numpy definition bit for bit on any finite input."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decodiloco.exact import BLOCK_ELEMENTS, TILE_ELEMENTS, to_float32
from decodiloco.merge import tensor_compiled, tensor_numpy
from decodiloco.merge.compiled import step_tile
from decodiloco.merge.plan import MergePlan
from decodiloco.merge.self_test import EXPECTED_DIGEST
from decodiloco.merge.tensor_buffer import ArrayBuffer, split_tiles
from decodiloco.merge.tensor_compiled import TileExecutor
from decodiloco.store.formats.codecs import decode

SIZES = (
    1, 2, 15, 16, 17, 1000, BLOCK_ELEMENTS - 1, BLOCK_ELEMENTS, BLOCK_ELEMENTS + 1,
    3 * BLOCK_ELEMENTS + 4097, TILE_ELEMENTS, TILE_ELEMENTS + 1,
)  # fmt: skip
EXPONENTS = ((0, 1), (0, 255), (100, 140), (120, 128), (254, 255), (0, 160))
LIMITS = st.sampled_from(EXPONENTS)
EDGES = np.array([0x80000000, 0, 1, 0x80000001, 0x007FFFFF, 0x00800000, 0x7F7F0000], np.uint32)


def random_floats(size, seed, exponents):
    """Finite float32 values of both signs with exponents in this range, mixed with edge cases."""
    draw = np.random.default_rng(seed)
    sign, mantissa = draw.integers(0, 2, size) << 31, draw.integers(0, 1 << 23, size)
    patterns = (sign | draw.integers(*exponents, size) << 23 | mantissa).astype(np.uint32)
    at = draw.integers(0, 16, size) == 0
    return np.where(at, EDGES[draw.integers(0, len(EDGES), size)], patterns).view(np.float32)


def coded(delta, codec):
    """A delta as input for the kernels, and as input for the numpy definition."""
    if codec == "fp32":
        return delta, delta
    payload = (delta.view(np.uint32) >> 16).astype(np.uint16).tobytes()  # cut off: none overflows
    return np.frombuffer(payload, np.uint16), decode(payload, "bf16")


def sum_with(executor, deltas, codec, plan, unit_scales=(), momentum=None):
    """Sum with the kernels, or with numpy if `executor` is None. Returns the array and its sums."""
    gradient = np.empty_like(deltas[0])
    out, options = ArrayBuffer(gradient), (unit_scales, tiles(momentum))
    if executor is None:
        streams = [tiles(coded(delta, codec)[1]) for delta in deltas]
        with np.errstate(all="ignore"):
            return gradient, *tensor_numpy.sum_deltas(streams, plan, out, *options)
    streams = [tiles(coded(delta, codec)[0]) for delta in deltas]
    return gradient, *tensor_compiled.sum_deltas(streams, plan, out, executor, *options)


def tiles(array):
    return None if array is None else split_tiles(array)


def bits(gradient, squares, direction):
    """A result as bytes. In the sums, the sign of zero is ignored and all NaNs are equal."""
    sums = np.hstack(astuple(squares) + (astuple(direction) if direction else ())) + 0.0
    return gradient.tobytes(), np.where(np.isnan(sums), -1.0, sums).tobytes()


@settings(max_examples=30, deadline=None)
@given(
    st.sampled_from(SIZES),
    st.integers(1, 5),
    st.sampled_from(["fp32", "bf16"]),
    LIMITS,
    st.sampled_from(["none", "deltas", "momentum"]),
    st.integers(0, 2**32),
)
def test_sums_match_the_definition(size, count, codec, exponents, compared, seed):
    deltas = [random_floats(size, seed + index, exponents) for index in range(count)]
    draw = np.random.default_rng(seed)
    scales = tuple(to_float32(value) for value in draw.standard_normal(count))
    units = () if compared == "none" else tuple(to_float32(v) for v in draw.random(count))
    momentum = random_floats(size, seed + 99, exponents) if compared == "momentum" else None
    plan = MergePlan(scales, scales, None, scales, scales, None)

    inputs = deltas, codec, plan, units, momentum
    expected = bits(*sum_with(None, *inputs))
    with ThreadPoolExecutor(3) as pool:
        for executor in (TileExecutor(), TileExecutor(pool, 3)):
            assert bits(*sum_with(executor, *inputs)) == expected


@settings(max_examples=30, deadline=None)
@given(
    st.sampled_from(SIZES), LIMITS, st.booleans(), st.sampled_from([0.0, 1.0, 0.3, 2.0**-90]),
    st.sampled_from([(0.7, 0.9), (1.0, 0.0)]), st.integers(0, 2**32),
)  # fmt: skip
def test_a_step_has_the_bits_of_the_definition(size, exponents, first, factor, rates, seed):
    parameter, momentum, gradient = (
        random_floats(size, seed + index, limits)
        for index, limits in enumerate([(100, 130), exponents, exponents])
    )
    gradient = np.where(np.abs(gradient) < 2.0**100, gradient, np.float32(1.0))
    momentum = np.where(np.abs(momentum) < 2.0**100, momentum, np.float32(-1.0))
    factor = to_float32(factor)

    def step(apply, *executor):
        arrays = np.empty_like(parameter), gradient.copy()
        before = tiles(parameter), tiles(None if first else momentum)
        apply(*before, tuple(map(ArrayBuffer, arrays)), factor, rates, *executor)
        return [array.tobytes() for array in arrays]

    expected = step(tensor_numpy.apply_outer_step)
    assert step(tensor_compiled.apply_outer_step, TileExecutor()) == expected


@pytest.mark.parametrize("codec", ["fp32", "bf16"])
@pytest.mark.parametrize("at", [0, 1023, BLOCK_ELEMENTS + 5, 2 * BLOCK_ELEMENTS + 76])
@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_a_non_finite_element_shows_in_the_sum_of_squares(codec, at, value):
    size = 2 * BLOCK_ELEMENTS + 77
    deltas = [np.ones(size, np.float32), np.ones(size, np.float32)]
    deltas[1][at] = value
    plan = MergePlan((1.0, 1.0), (1.0, 1.0), None, (1.0, 1.0), (1.0, 1.0), None)

    _, total, _ = sum_with(TileExecutor(), deltas, codec, plan)

    assert total.delta_squares[0] == size and not np.isfinite(total.delta_squares[1])


@pytest.mark.parametrize("at", [0, 15, 16, 31, 32, 38])
@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_a_step_reports_a_non_finite_parameter(at, value):
    momentum, gradient, stepped = np.ones((3, 39), np.float32)  # two vectors of lanes, and a rest
    parameter = np.ones(39, np.float32)
    rates = (to_float32(0.7), to_float32(0.9))
    assert step_tile(parameter, momentum, gradient, 1.0, rates, stepped)

    parameter[at] = value

    assert not step_tile(parameter, momentum, gradient, 1.0, rates, stepped)


@pytest.mark.long
def test_a_cpu_without_wide_vectors_gives_the_same_bits(tmp_path):
    generic_cpu = {"NUMBA_CPU_NAME": "generic", "NUMBA_CPU_FEATURES": ""}
    env = {**os.environ, **generic_cpu, "NUMBA_CACHE_DIR": str(tmp_path)}
    program = """
from decodiloco.merge import compiled, self_test
from decodiloco.merge.outer_steps.isotropic import ISOTROPIC
from decodiloco.store.formats import rotated_kernels  # compares them with their definition
self_test.check_outer_step(ISOTROPIC, has_kernels=True)
print(self_test.self_test().hex())
"""

    done = subprocess.run([sys.executable, "-c", program], env=env, capture_output=True, text=True)

    assert done.stdout.strip() == EXPECTED_DIGEST, done.stderr


def test_a_block_is_summed_in_the_order_of_the_definition():
    # One value per block is so large that every addition to it rounds, which makes the order of
    # additions visible in the last bits. Sums of similar values would be exact.
    draw = np.random.default_rng(5)
    size = 64 * BLOCK_ELEMENTS
    delta = np.ldexp(draw.random(size) + 0.5, draw.integers(-30, -23, size)).astype(np.float32)
    for block in range(64):
        delta[block * BLOCK_ELEMENTS + block % 16 * (BLOCK_ELEMENTS // 16) + 13 * block] = 1.0
    plan = MergePlan((1.0,), (1.0,), None, (1.0,), (1.0,), None)

    for block in np.split(delta, 64):
        expected = sum_with(None, [block], "fp32", plan)
        assert bits(*sum_with(TileExecutor(), [block], "fp32", plan)) == bits(*expected)
