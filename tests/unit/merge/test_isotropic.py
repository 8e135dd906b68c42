"""The isotropic outer step: its result, its bits, and what it leaves alone."""

import numpy as np
import pytest
from torch import nn

from decodiloco.config import ModelConfig, OuterConfig, RunConfig
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.merge import kernel_loading
from decodiloco.merge.outer_steps.exact_matrices import (
    CompiledRoundedMatrix,
    RoundedMatrix,
    dot,
    inverse,
    product,
    to_integers,
)
from decodiloco.merge.outer_steps.isotropic import Flattening, flatten_spectrum
from decodiloco.merger.request import decode_order, encode_order
from decodiloco.store import byte_buffer
from decodiloco.store.formats.codecs import decode, encode
from decodiloco.store.formats.tensors import encode_tensors
from decodiloco.training.gpt import build_gpt
from replay.invariants.reference_merge import stepped_gradient
from replay.retrain.merged_model import tensors_of
from tests.support.merge_orders import (
    ISOTROPIC_SETTINGS,
    FragmentBench,
    digests,
    hidden,
    isotropic_merge,
)

OUTER = OuterConfig(method="isotropic", options={"plain_scale": 0.6})
LATE = 10**6  # a version at which the warm-up is over


def noise(*shape, seed=0):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def steep(rows, columns):
    """Like a real delta: three directions have three quarters of the squared norm."""
    return noise(rows, 3, seed=1) @ noise(3, columns, seed=2) + noise(rows, columns)


def coded(matrix):
    return decode(encode(matrix, "q4"), "q4", matrix.size).reshape(matrix.shape)


def flattened(matrix, version=LATE, cosine=0.0):
    defined, compiled = matrix.copy(), matrix.copy()
    flatten_spectrum(defined, Flattening(version, cosine, 0.6, has_kernels=False))
    flatten_spectrum(compiled, Flattening(version, cosine, 0.6, has_kernels=True))
    assert defined.tobytes() == compiled.tobytes()
    return defined


@pytest.mark.parametrize(
    "shape",
    [
        (64, 64), (127, 300), (200, 1400), (9000, 16), (16, 700), (2, 2), (1, 50), (50, 1),
        (32, 8, 3, 3), (24, 10, 5), (3, 130, 128), (4, 20, 40), (2, 65_536), (2, 65_537),
    ],
    ids=str,
)  # fmt: skip
def test_a_merge_is_close_to_the_singular_value_decomposition_in_float64(shape):
    tensor = hidden("w", shape)
    delta = 1e-3 * steep(shape[0], tensor.elements // shape[0]).reshape(shape)
    bench = FragmentBench("isotropic", (tensor,))
    deltas = delta, delta + 2e-3 * noise(*shape, seed=3)
    blobs = [{"a": encode_tensors({"w": each}, "fp32", squares=True)} for each in deltas]
    order = bench.order(blobs[0], delta_codec="fp32", **ISOTROPIC_SETTINGS)

    first = bench.merge(order)
    second = bench.merge(bench.following(order, first, blobs[1]))

    before = np.zeros(shape)
    for version, result, gradient in zip((1, 2), (first, second), deltas, strict=True):
        momentum = tensors_of(result.momentum)["w"].astype(np.float64)
        expected, _ = stepped_gradient(OUTER, tensor, version, gradient.astype(np.float64), before)
        assert np.abs(momentum - 0.5 * before - expected).max() < 5e-5 * np.abs(expected).max()
        before = momentum


@pytest.mark.parametrize("seed", range(10))
def test_outliers_and_heavy_tails_stay_within_the_rounding_error(seed):
    tensor, outlier = hidden("w", (64, 256)), noise(64, 256, seed=seed)
    heavy = outlier * np.exp(noise(64, 1, seed=seed) + noise(1, 256, seed=seed + 1))
    outlier[0, 0] = 100 * seed
    for strip in (outlier, heavy):
        expected, bound = stepped_gradient(OUTER, tensor, LATE, strip.astype(np.float64), 0 * strip)
        assert (np.abs(flattened(strip) - expected) < bound).all()


def test_equal_magnitudes_beside_an_outlier_raise_no_false_alarm():
    """They all round the same way, which moves the spectrum."""
    tensor, strip = hidden("w", (64, 256)), 0.7 * np.sign(noise(64, 256))
    for strip[0, 0] in np.geomspace(30, 3000, 60):
        expected, bound = stepped_gradient(OUTER, tensor, LATE, strip.astype(np.float64), 0 * strip)
        error = np.abs(flattened(strip) - expected)
        assert (error < bound).all()
        assert bound.max() < 0.05 * np.abs(expected).max()


def test_a_large_strip_excuses_no_error_in_a_small_one():
    gradient = noise(128, 256).astype(np.float64)
    gradient[:64] *= 1000
    _, bound = stepped_gradient(OUTER, hidden("w", (128, 256)), LATE, gradient, 0 * gradient)
    assert bound[64:].max() < 2**-12 * np.abs(gradient[64:]).max()


def test_steep_directions_lose_their_lead_and_the_length_stays():
    before = steep(64, 1024)
    values = [np.linalg.svd(each, compute_uv=False) for each in (before, flattened(before))]

    assert values[0][0] > 10 * values[0][-1] and values[1][0] < 2.5 * values[1][-1]
    assert np.linalg.norm(values[1]) == pytest.approx(np.linalg.norm(values[0]), rel=1e-4)


@pytest.mark.parametrize("rank", [1, 2, 8, 16])
@pytest.mark.parametrize("has_feedback", [False, True])
def test_the_coding_noise_beside_a_low_rank_does_not_grow(rank, has_feedback):
    exact, earlier = (noise(64, rank) @ noise(rank, 1024, seed=seed) for seed in (1, 2))
    sent = coded(exact + has_feedback * (earlier - coded(earlier)))
    empty = np.linalg.svd(exact, full_matrices=False)[0][:, rank:].T

    result = flattened(sent)

    assert np.linalg.norm(empty @ result) <= np.linalg.norm(empty @ sent)
    assert np.vdot(result, exact) > 0.55 * np.vdot(exact, exact)


@pytest.mark.parametrize("columns", [64, 1024])
@pytest.mark.parametrize("send", [np.copy, coded])
def test_a_spectrum_that_falls_below_the_coding_noise_is_no_low_rank(columns, send):
    left, _, right = np.linalg.svd(noise(64, columns), full_matrices=False)
    values = 0.87 ** np.arange(64, dtype=np.float32)  # as in the attention of a small Llama

    gains = (left.T @ flattened(send((left * values) @ right)) @ right.T).diagonal() / values

    assert gains[0] < 0.3 and gains[20] > 4


def test_no_direction_of_the_coding_noise_grows_tenfold_beside_an_uneven_low_rank():
    exact = noise(64, 16) * 0.8 ** np.arange(16, dtype=np.float32) @ noise(16, 1024, seed=1)
    sent = coded(exact)

    assert np.linalg.norm(flattened(sent) @ np.linalg.pinv(sent), 2) < 10


def test_steep_directions_keep_their_lead_while_the_gradient_keeps_its_direction():
    delta = steep(64, 1024)
    opposed, unrelated, steady = (flattened(delta, cosine=each) for each in (-0.9, 0.2, 0.9))

    assert np.array_equal(opposed, unrelated)
    assert np.linalg.norm(steady, 2) > np.linalg.norm(delta, 2) / 2 > np.linalg.norm(unrelated, 2)


def test_flattening_warms_up_with_the_version():
    delta = steep(16, 200)

    assert flattened(delta, 1) == pytest.approx(0.6 * delta, abs=1e-4)
    assert flattened(delta, 4) == pytest.approx(0.15 * delta + 0.75 * flattened(delta), abs=1e-4)


@pytest.mark.parametrize("shape", [(64, 256), (256, 64)])
def test_rows_and_columns_that_nobody_moved_stay(shape):
    delta = steep(*shape)
    delta[::9], delta[:, ::7] = 0.0, -0.0

    assert np.array_equal(flattened(delta).view(np.uint32) == 0, delta == 0)


@pytest.mark.parametrize(("columns", "kept"), [(64, 0.7), (1024, 0.85)])
def test_weight_decay_alone_still_decays(columns, kept):
    weights = noise(64, columns)

    assert kept < np.vdot(flattened(1e-4 * weights), weights) / np.vdot(1e-4 * weights, weights) < 1


@pytest.mark.parametrize("size", [0.0, 1e-44, 1e-30, 1.0, 1e15])
def test_no_strip_gets_longer(size):
    outlier = noise(64, 200)
    outlier[3, 5] = 1e4
    for strip in (np.ones((64, 200), np.float32), np.eye(64, dtype=np.float32), outlier):
        before = strip * np.float32(size)
        norms = [np.linalg.norm(each.astype(np.float64)) for each in (before, flattened(before))]
        assert norms[1] <= 1.0001 * norms[0]


@pytest.mark.parametrize("has_kernels", [False, True])
def test_the_largest_product_equals_that_of_integers(has_kernels):
    left, right = 2**23 - np.random.default_rng(0).integers(1, 99, (2, 128, 128))

    found = product(1.0 * left, 1.0 * right, has_kernels)

    assert np.array_equal(found.astype(np.int64), left @ right)


def awkward(rows, columns, size):
    """Noise, a constant, and an outlier in the last element beside zeros of both signs."""
    outlier = noise(rows, columns)
    outlier[::3], outlier[:, ::5], outlier[-1, -1] = 0.0, -0.0, -1024
    matrices = noise(rows, columns), np.ones((rows, columns), np.float32), outlier
    return [matrix * np.float32(size) for matrix in matrices]


@pytest.mark.parametrize("shape", [(1, 1), (5, 7), (6, 128), (9, 129), (64, 200), (127, 300)])
@pytest.mark.parametrize("size", [0.0, -0.0, 1e-44, 1e-30, 1.0, -1.0, 1e30])
@pytest.mark.parametrize("order", "CF")
def test_the_kernels_round_and_multiply_a_strip_as_the_definition_does(shape, size, order):
    def results(rounding, matrix):
        matrix = matrix.copy(order)
        rounded = rounding(matrix, 18)
        gram = rounded.gram() + 0.0
        weights, unit = to_integers(noise(len(gram), len(gram), seed=1), 28)
        rounded.multiply(weights * unit * rounded.unit)
        return rounded.unit, gram.tobytes(), matrix.tobytes()

    for matrix in awkward(*shape, size):
        assert results(CompiledRoundedMatrix, matrix) == results(RoundedMatrix, matrix)


@pytest.mark.parametrize("rows", [1, 2, 7, 64, 127])
@pytest.mark.parametrize("size", [0.0, -0.0, 1e-30, 1.0, 1e15])
def test_the_kernels_of_square_matrices_have_the_bits_of_the_definition(rows, size):
    def results(left, right, has_kernels):
        return (
            product(left, right, has_kernels).tobytes(),
            dot(left, right, has_kernels).hex(),
            inverse(right @ right.T + np.eye(rows) * max(1, size**2), has_kernels).tobytes(),
        )

    left = noise(rows, rows, seed=1).astype(np.float64) / 3
    for matrix in awkward(rows, rows, size):
        right = matrix.astype(np.float64)
        assert results(left, right, True) == results(left, right, False)


def test_threads_files_and_the_numpy_definition_give_one_digest(monkeypatch):
    bench, order = isotropic_merge()
    expected = digests(bench.merge(order))

    assert digests(bench.merge(decode_order(encode_order(order)), threads=3)) == expected
    monkeypatch.setattr(byte_buffer, "MEMORY_BYTES_MAX", 1000)
    monkeypatch.setattr(byte_buffer, "FREE_MEMORY_FRACTION", 0)
    assert digests(bench.merge(order, threads=2)) == expected
    monkeypatch.setattr(kernel_loading, "are_ready", lambda: False)
    assert digests(bench.merge(order)) == expected


def hidden_names(model, method="isotropic"):
    run = RunConfig(name="x", fragments=1, outer=OuterConfig(method=method))
    return [each.name for each in trained_tensors(model).layout(run).tensors if each.is_hidden]


@pytest.mark.parametrize("is_tied", [False, True])
def test_the_hidden_matrices_of_a_decoder_are_those_of_its_blocks(is_tied):
    gpt = build_gpt(ModelConfig(layers=2, width=8, tied=is_tied))
    inside = [name for name, each in gpt.blocks.named_parameters("blocks") if each.ndim == 2]

    assert hidden_names(gpt) == sorted(inside)
    assert hidden_names(gpt, "nesterov") == []


def test_convolutions_are_hidden_and_a_classifiers_head_is_not():
    assert hidden_names(nn.Sequential(nn.Conv2d(1, 4, 3), nn.Linear(4, 2))) == ["0.weight"]
