"""One pass over a fragment with a fixed set of deltas: sums, comparison of directions, outer step.

The pass reports `UnfitDeltas`, and outliers in norm or direction; `decodiloco.merge.fragment`
decides whether another pass follows. It names a delta by its position on the tape, and internally
by its index in the order of learner ids.

Norms come from the deltas' headers, so that clipping is planned before any element is read, and are
checked while the elements are summed. Directions are known only at the end, so the result is
computed on the assumption that all deltas pass, and discarded if one does not.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from decodiloco.errors import BlobCorrupt, BlobMissing, StoreUnreachable
from decodiloco.exact import TILE_ELEMENTS, Floats, normalize_weights, tree_sum
from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge import direction, gates, kernel_loading, tensor_compiled, tensor_numpy
from decodiloco.merge.direction import Agreement, DirectionSums
from decodiloco.merge.direction_gate import (
    DirectionVerdict,
    judge_directions,
    looks_trained,
    sampled_matrix,
)
from decodiloco.merge.geometric_median import gram_matrix
from decodiloco.merge.limits import WindowLimits
from decodiloco.merge.merge_inputs import encode_inputs
from decodiloco.merge.order import MergedFragment, MergeOrder
from decodiloco.merge.outer_steps.interface import MOMENTUM, OuterStep, TensorUpdate, stored_name
from decodiloco.merge.outer_steps.nesterov import NESTEROV
from decodiloco.merge.outer_steps.registry import outer_step_named
from decodiloco.merge.patch import RESIDUAL_CODEC, PatchBlobs, PatchedTensor
from decodiloco.merge.plan import (
    MEDIAN_COUNT_MIN,
    MergePlan,
    SquareSums,
    compute_factor_and_norm,
    plan_merge,
)
from decodiloco.merge.read_ahead import ReadAheadPool, chunks_ahead_per_blob
from decodiloco.merge.report import (
    Contributor,
    Report,
    TensorReport,
    clipping_remark,
    encode_report,
)
from decodiloco.merge.self_test import check_outer_step, self_test
from decodiloco.merge.tensor_buffer import TensorBuffer, TensorSink
from decodiloco.merge.tensor_compiled import TileExecutor
from decodiloco.rules_versions import rules_of
from decodiloco.store.byte_buffer import ByteBuffer
from decodiloco.store.formats.bf16 import from_bf16
from decodiloco.store.formats.blob_builder import BlobBuilder
from decodiloco.store.formats.codecs import LOSSLESS, decode, encoded_bytes, tensor_codec
from decodiloco.store.formats.tensors import Part, PreparedBlob, TensorBlob
from streams.event_parts import LeftOut
from streams.value import Value, replace

if TYPE_CHECKING:
    from decodiloco.merge.compiled import EncodedElements

    UndecodedTile = Callable[[], EncodedElements]

ReadError = BlobMissing | BlobCorrupt | StoreUnreachable


class UnfitDeltas(Exception):
    """Deltas that cannot be read or contradict their headers; `reasons` are keyed by position."""

    def __init__(self, reasons: Mapping[int, str]) -> None:
        super().__init__(str(reasons))
        self.reasons = dict(reasons)


class PreviousVersion(Value):
    """The opened blobs of the fragment's previous version."""

    parameters: TensorBlob
    momentum: TensorBlob | None
    report: Report | None
    residual: TensorBlob | None = None


class TensorResult(Value):
    """What a pass found out about one tensor."""

    report: TensorReport
    direction_sums: DirectionSums | None


class PassInputs(Value):
    """Blobs that one pass reads from start to end.

    `compared_momentum` is the momentum once more, if deltas are compared with it: the comparison
    and the outer step each read it in order.
    """

    deltas: Sequence[TensorBlob]
    compared_momentum: TensorBlob | None
    parameters: TensorBlob
    state: Mapping[str, TensorBlob | None]
    residual: TensorBlob | None


class MergePass:
    """One attempt to merge a fragment from `deltas`, which are keyed by position."""

    def __init__(
        self,
        order: MergeOrder,
        previous: PreviousVersion,
        deltas: Mapping[int, TensorBlob],
        read_pool: ReadAheadPool,
        allocate: Callable[[str, int], ByteBuffer],
    ) -> None:
        self._order = order
        self._previous = previous
        self._read_pool = read_pool
        # In the order of learner ids, which fixes the order of every float sum.
        self._contributions = [
            contribution for contribution in order.contributions if contribution.position in deltas
        ]
        self._deltas = [deltas[contribution.position] for contribution in self._contributions]
        self._weights = [contribution.weight for contribution in self._contributions]
        # Each delta's sum of squares.
        self._squares = [_delta_squares(delta) for delta in self._deltas]
        norms = [math.sqrt(squares) for squares in self._squares]
        self._limits = WindowLimits(
            order, self._contributions, self._deltas, norms, previous.report, previous.parameters
        )
        self._window = self._limits.window  # the norms that whole deltas are compared with
        # A norm of 0 keeps a delta out of the comparison of directions, but not out of the merge.
        compared_norms = [
            norm if self._has_comparable_direction(index) else 0.0
            for index, norm in enumerate(norms)
        ]
        self._unit_scales = direction.unit_scales(compared_norms)  # 1 / norm; 0 if not compared
        self._is_momentum_compared = (
            rules_of(order.rules).compares_pair_with_momentum
            and len(self._deltas) == 2
            and previous.momentum is not None
        )
        # Of two vectors that disagree, neither is the outlier; at convergence all are noise.
        has_enough_vectors = self._is_momentum_compared or len(self._deltas) >= MEDIAN_COUNT_MIN
        self._is_direction_compared = (
            order.settings.direction is not None
            and not self._window.is_converged
            and has_enough_vectors
        )
        self._verdict = DirectionVerdict()  # on the directions; set by `run`
        # The blobs of the new version.
        shapes = {tensor.name: tensor.shape for tensor in order.tensors}
        self._parameters = BlobBuilder(shapes, LOSSLESS, partial(allocate, "parameters"))
        self._step = outer_step_named(order.settings.step)
        state = self._step.state_shapes(order.tensors)
        self._state = BlobBuilder(state, LOSSLESS, partial(allocate, "momentum"))
        self._patch: PatchBlobs | None = None  # patch and residual, with a compressing codec
        codec = order.settings.fragment_codec
        if codec != LOSSLESS:
            has_checksum = rules_of(order.rules).checksums_patches
            patch = BlobBuilder(shapes, codec, partial(allocate, "patch"), has_checksum)
            residual = BlobBuilder(shapes, RESIDUAL_CODEC, partial(allocate, "residual"))
            self._patch = patch, residual

    def find_extreme_norms(self) -> dict[int, str]:
        """Why to leave out deltas whose headers show an extreme norm per step, by position."""
        ratio_max = self._order.settings.norm_extreme
        # A settled order repeats a recorded merge, whose verdicts must not change.
        if ratio_max is None or self._order.settled:
            return {}
        reasons = {}
        for contribution, norm, reference in zip(
            self._contributions, self._window.norms, self._window.references(), strict=True
        ):
            reason = gates.check_norm(norm, reference, ratio_max)
            if reason is not None:
                reasons[contribution.position] = reason
        return reasons

    def find_misdirected(self, left_out: int) -> dict[int, str]:
        """Why to leave out the one delta that points elsewhere than the others, by position.

        Call it after `run`. `left_out` counts the outliers of earlier passes.
        """
        index = self._verdict.outlier
        if index is None or self._order.settled:
            return {}
        if not direction.is_exclusion_allowed(
            len(self._deltas), left_out, self._is_momentum_compared
        ):
            return {}
        outlier = self._verdict.agreements[index]
        assert outlier is not None
        return {self._contributions[index].position: gates.direction_reason(outlier)}

    def run(self, threads: int) -> list[TensorResult]:
        """Merge all tensors in order. Raises UnfitDeltas for the first tensor that has some."""
        tensors = self._merge_tensors(threads)
        self._verdict = judge_directions(
            self._order, self._limits, self._agreements(tensors), self._looks_trained
        )
        return tensors

    def _has_comparable_direction(self, index: int) -> bool:
        """Whether a delta is neither idle nor of another age than the rest of its window."""
        return self._window.has_direction(index) and not self._contributions[index].is_unlike

    def _looks_trained(self, index: int) -> bool:
        """Whether the first tile of a sample matrix of this delta shows the pattern of training."""
        matrix = sampled_matrix(self._order.tensors)
        if matrix is None:
            return False
        return looks_trained(matrix, next(self._tile_streams(matrix.name, self._deltas)[index]))

    def _merge_tensors(self, threads: int) -> list[TensorResult]:
        """Merges one tensor after the other; `threads` work on the tiles of each."""
        inputs = self._open_inputs()
        # Each thread has its own floating-point mode, so each runs the self-test.
        pool = ThreadPoolExecutor(threads, "merge", check_this_thread, (self._step,))
        try:
            executor = TileExecutor(pool if threads > 1 else None, threads)
            return [self._merge_tensor(tensor, inputs, executor) for tensor in self._order.tensors]
        finally:
            pool.shutdown(cancel_futures=True)

    def build_result(
        self, tensors: list[TensorResult], left_out: tuple[LeftOut, ...]
    ) -> MergedFragment:
        """The blobs of the new version, after `run`."""
        order = self._order
        assert len(tensors) == len(order.tensors), "a version has every tensor of its fragment"
        contributors = self._contributors(self._verdict.agreements)
        reports = tuple(tensor.report for tensor in tensors)
        report = Report(order.round, order.fragment, order.version, contributors, reports)
        patch = residual = None
        if self._patch:
            patch, residual = (builder.build() for builder in self._patch)
        if rules_of(order.rules).rebuilds_versions:
            inputs = encode_inputs(order, self._contributions, patch.manifest if patch else None)
            report = replace(report, recipe=inputs)
        payload, manifest = encode_report(self._limits.with_history(report))
        return MergedFragment(
            tuple(contribution.position for contribution in self._contributions),
            left_out,
            self._parameters.build(),
            self._state.build(),
            PreparedBlob((payload,), manifest),
            _total_norm([tensor.report.outer_gradient_norm for tensor in tensors]),
            tuple(self._contributions[index].position for index in self._verdict.suspects),
            patch,
            residual,
            clipping_remark(report, self._order.rules),
        )

    def _contributors(self, agreements: Sequence[Agreement | None]) -> tuple[Contributor, ...]:
        """The report's entry for each merged delta."""
        # The momentum, if it was compared, has the last agreement and is no contributor.
        assert 0 <= len(agreements) - len(self._contributions) <= 1
        weights = normalize_weights(self._weights)
        return tuple(
            Contributor(
                contribution.position,
                contribution.learner,
                weight,
                norm,
                None if agreement is None else agreement.own,
                None if agreement is None else agreement.rest,
            )
            for contribution, weight, norm, agreement in zip(
                self._contributions, weights, self._window.norms, agreements, strict=False
            )
        )

    def _agreements(self, tensors: Sequence[TensorResult]) -> tuple[Agreement | None, ...]:
        """The agreement of each delta with the others over all tensors; None if not compared."""
        sums = [tensor.direction_sums for tensor in tensors if tensor.direction_sums is not None]
        if not sums:
            return (None,) * len(self._deltas)
        fragment_sums = direction.add_tensors(sums)
        return direction.compute_agreements(fragment_sums, self._unit_scales, self._squares)

    def _open_inputs(self) -> PassInputs:
        """Starts reading ahead in every blob that the pass reads."""
        # The deltas share the read-ahead with the parameters and the state.
        chunks = chunks_ahead_per_blob(len(self._deltas) + 1 + len(self._step.state))
        read_ahead = partial(self._read_pool.read_ahead, chunks=chunks)
        deltas = [read_ahead(delta) for delta in self._deltas]
        momentum = self._previous.momentum
        is_compared = self._is_direction_compared and self._is_momentum_compared
        compared_momentum = read_ahead(momentum) if is_compared and momentum else None
        state = {name: momentum and read_ahead(momentum) for name in self._step.state}
        parameters = read_ahead(self._previous.parameters)
        residual = self._previous.residual and read_ahead(self._previous.residual)
        return PassInputs(deltas, compared_momentum, parameters, state, residual)

    def _merge_tensor(
        self, tensor: LayoutTensor, inputs: PassInputs, executor: TileExecutor
    ) -> TensorResult:
        """Merges one tensor: plans from the headers, sums, verifies the headers, and steps."""
        name = tensor.name
        squares = [_header_squares(delta, name) for delta in self._deltas]
        gram = None
        # The weights of the median depend on all dot products, which takes an extra read.
        if tensor.rule == "median" and len(self._deltas) > 1:
            gram = gram_matrix(self._tile_streams(name, self._deltas), tensor.elements)
        plan = plan_merge(
            tensor.rule, self._weights, squares, self._limits.clipping(tensor, squares), gram
        )
        momentum = self._state.tensor(name, is_rewritten=True)
        # The buffer of the new momentum holds the sum until the outer step overwrites it, which
        # saves a third buffer.
        sums, direction_sums = self._sum_deltas(name, plan, inputs, momentum, executor)
        self._check_squares(name, squares, sums.delta_squares)
        factor, norm = compute_factor_and_norm(plan, sums)
        assert math.isfinite(norm), f"{name}: the norms of all deltas are limited"
        self._take_step(tensor, inputs, factor, plan.mean_share(sums), executor)
        return TensorResult(self._limits.tensor_report(tensor, plan, factor, norm), direction_sums)

    def _take_step(
        self,
        tensor: LayoutTensor,
        inputs: PassInputs,
        factor: float,
        mean_share: float,
        executor: TileExecutor,
    ) -> None:
        """Applies the outer step to a tensor whose outer gradient is `factor` times its sum."""
        settings = self._order.settings
        names = {state: stored_name(state, tensor.name) for state in self._step.state}
        parameter, new_parameter = self._parameter_of(tensor.name, inputs)
        update = TensorUpdate(
            tensor=tensor,
            window=self._limits.work,
            settings=dict(settings.options, lr=settings.lr, momentum=settings.mu),
            parameter=parameter,
            state={state: _tiles_of(inputs.state[state], name) for state, name in names.items()},
            new_parameter=new_parameter,
            new_state={
                state: self._state.tensor(name, state == MOMENTUM) for state, name in names.items()
            },
            factor=factor,
            mean_share=mean_share,
            has_kernels=check_this_thread(self._step),
            executor=executor,
        )
        self._step.apply(update)

    def _parameter_of(self, name: str, inputs: PassInputs) -> tuple[Iterator[Floats], TensorSink]:
        """What the outer step reads, and where it writes."""
        before = inputs.parameters.iter_elements(name, TILE_ELEMENTS)
        version = self._parameters.tensor(name)
        if self._patch is None:
            return before, version
        patched = PatchedTensor(name, version, self._patch, check_this_thread(self._step))
        residual = inputs.residual.iter_bf16_bits(name, TILE_ELEMENTS) if inputs.residual else None
        return patched.stepping_from(before, residual), patched

    def _sum_deltas(
        self,
        name: str,
        plan: MergePlan,
        inputs: PassInputs,
        out: TensorBuffer,
        executor: TileExecutor,
    ) -> tuple[SquareSums, DirectionSums | None]:
        """Writes the planned sum of a tensor's deltas to `out`; returns what the pass measured."""
        unit_scales = self._unit_scales if self._is_direction_compared else ()
        momentum = _tiles_of(inputs.compared_momentum, name)
        # The kernels compute weighted sums only, and may still be loading; numpy has the same bits.
        if plan.is_trimmed or not check_this_thread(self._step):
            deltas = self._tile_streams(name, inputs.deltas)
            return tensor_numpy.sum_deltas(deltas, plan, out, unit_scales, momentum)
        encoded = self._undecoded(name, inputs.deltas)
        return tensor_compiled.sum_deltas(encoded, plan, out, executor, unit_scales, momentum)

    def _tile_streams(self, name: str, deltas: Sequence[TensorBlob]) -> list[Iterator[Floats]]:
        """The elements of a tensor, one iterator per delta."""
        return [(_to_floats(tile()) for tile in tiles) for tiles in self._undecoded(name, deltas)]

    def _undecoded(self, name: str, deltas: Sequence[TensorBlob]) -> list[Iterator[UndecodedTile]]:
        """The tiles of a tensor as functions that decode them, one iterator per delta."""
        pairs = zip(self._contributions, deltas, strict=True)
        return [
            _undecoded_tiles(contribution.position, delta, name) for contribution, delta in pairs
        ]

    def _check_squares(
        self, name: str, in_headers: Sequence[float], computed: Sequence[float]
    ) -> None:
        """Raises UnfitDeltas for deltas whose sum of squares in this tensor is not as claimed."""
        reasons = {}
        for contribution, claimed, actual in zip(
            self._contributions, in_headers, computed, strict=True
        ):
            reason = gates.check_squares(name, claimed, actual)
            if reason is not None:
                reasons[contribution.position] = reason
        if reasons:
            raise UnfitDeltas(reasons)


_checked = threading.local()


def check_this_thread(step: OuterStep = NESTEROV) -> bool:
    """Run the self-tests once per thread, and again once the compiled kernels are loaded.

    Flush-to-zero is a mode of the thread. Returns whether the kernels are loaded and checked; they
    may come during a merge.
    """
    has_kernels = kernel_loading.are_ready()
    if getattr(_checked, step.name, None) is not has_kernels:
        self_test()
        check_outer_step(step, has_kernels)
        setattr(_checked, step.name, has_kernels)
    return has_kernels


def _tiles_of(blob: TensorBlob | None, name: str) -> Iterator[Floats] | None:
    return None if blob is None else blob.iter_elements(name, TILE_ELEMENTS)


def _to_floats(tile: Any) -> Floats:
    return from_bf16(tile) if tile.dtype == np.uint16 else np.asarray(tile)


def _undecoded_tiles(position: int, delta: TensorBlob, name: str) -> Iterator[UndecodedTile]:
    """Reads the tiles of a delta's tensor, and yields for each a function that decodes it.

    Only that call raises UnfitDeltas, so which delta fails first does not depend on the threads.
    """
    codec = tensor_codec(delta.codec, delta.shape(name))
    elements = math.prod(delta.shape(name))

    def decoded(raw: Part | ReadError, count: int) -> EncodedElements:
        if not isinstance(raw, ReadError):
            if delta.codec == "bf16":  # the kernels decode it themselves
                return np.frombuffer(raw, np.uint16)
            try:
                return decode(raw, codec, count)
            except ValueError as error:
                raw = BlobCorrupt(f"blob {delta.key}: {name}: {error}")
        raise UnfitDeltas({position: gates.read_failure_reason(raw)})

    raw: Part | ReadError = b""
    for first in range(0, elements, TILE_ELEMENTS):
        last = min(first + TILE_ELEMENTS, elements)
        try:
            # After a failed read the delta is excluded, so its other tiles are not requested.
            if not isinstance(raw, ReadError):
                raw = delta.view_bytes(
                    name, encoded_bytes(first, codec), encoded_bytes(last, codec)
                )
        except (BlobMissing, BlobCorrupt, StoreUnreachable) as error:
            raw = error.with_traceback(None)  # a cycle would keep the pass's buffers
        yield partial(decoded, raw, last - first)


def _delta_squares(delta: TensorBlob) -> float:
    """The sum of squares over all tensors of a delta, from its header."""
    return tree_sum(np.array([_header_squares(delta, name) for name in delta.names]))


def _header_squares(delta: TensorBlob, name: str) -> float:
    squares = delta.squares(name)
    assert squares is not None, "gates.check_header lets no such delta pass"
    return squares


def _total_norm(norms: list[float]) -> float:
    return math.sqrt(tree_sum(np.array([norm * norm for norm in norms])))
