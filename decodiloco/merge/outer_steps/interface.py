"""What an outer step is, and what a merge gives it for each tensor."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from functools import cached_property
from operator import mul

import numpy as np

from decodiloco.exact import TILE_ELEMENTS, Floats
from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.order import Contribution
from decodiloco.merge.outer import rescale
from decodiloco.merge.tensor_buffer import TensorBuffer, TensorSink
from decodiloco.merge.tensor_compiled import TileExecutor

MOMENTUM = "momentum"
STATE_PREFIX = "~"


@dataclass(frozen=True, slots=True, kw_only=True)
class OuterStep:
    """An optimizer that applies the outer gradient to the previous version of a fragment.

    Its bits must not depend on the machine (`decodiloco.exact`).
    """

    name: str
    """Its value of `outer.method`."""

    apply: Callable[[TensorUpdate], None]
    """Finalizes every element of the new parameter and of each state."""

    settings: Mapping[str, float]
    """The defaults of `lr`, `momentum` and its keys in `outer.options`."""

    known_answer: str
    """Its digest in `decodiloco.merge.self_test`; a wrong one is reported with the right one."""

    state: tuple[str, ...] = (MOMENTUM,)
    """The float32 arrays that it keeps for each tensor, in its shape. They include MOMENTUM."""

    def state_shapes(self, tensors: Sequence[LayoutTensor]) -> dict[str, tuple[int, ...]]:
        """Name and shape of each array in the blob that events call `momentum`."""
        return {
            stored_name(state, tensor.name): tensor.shape
            for state in self.state
            for tensor in tensors
        }


def stored_name(state: str, tensor: str) -> str:
    """The name of a state array. The momentum has its tensor's, so older runs stay readable."""
    return tensor if state == MOMENTUM else f"{STATE_PREFIX}{state}/{tensor}"


@dataclass(frozen=True)
class MergeWindow:
    """The work behind an outer gradient."""

    version: int
    """The version that the step makes, from 1."""

    contributions: Sequence[Contribution]
    """The merged deltas, with their learners, steps, tokens and staleness."""

    attendance: float = 1.0
    """The participation: the fraction of the run's throughput that these learners provide."""

    usual_steps: float = 0.0
    """The median of `steps` over the last versions. It exceeds H where merges are slow."""

    steps_before: int = 0
    """The inner steps of all earlier merges of this fragment; always 0 before rules 7."""

    @cached_property
    def mean_steps(self) -> float:
        """The weighted mean of the deltas' inner steps."""
        return self._mean([delta.inner_steps for delta in self.contributions])

    @property
    def steps(self) -> float:
        """The mean steps of all learners; one that is absent counts with none."""
        return self.attendance * self.mean_steps

    @property
    def work(self) -> float:
        """The window's work relative to the usual one.

        It is 1 if all learners bring H steps; 0.5 if half of them do, or all bring half as many.
        """
        usual = max(self.contributions[0].cycle_steps, self.usual_steps)
        return self.steps / usual if usual else self.attendance

    @cached_property
    def cooldown(self) -> float:
        """The weighted mean of the factors on the outer learning rate that the deltas ask for."""
        return self._mean([delta.cooldown for delta in self.contributions])

    def _mean(self, values: Sequence[float]) -> float:
        """The mean of one value per delta, with the deltas' weights, rounded once."""
        # Usually all values are equal, which saves the slow exact fractions.
        if min(values) == max(values):
            return float(values[0])
        weights = [delta.weight for delta in self.contributions]
        return float(sum(map(mul, weights, map(Fraction, values), strict=False)) / sum(weights))


@dataclass(frozen=True, slots=True, kw_only=True)
class TensorUpdate:
    """One step on one tensor. Iterators yield flat tiles of TILE_ELEMENTS; None means zeros."""

    tensor: LayoutTensor
    window: MergeWindow
    settings: Mapping[str, float]
    parameter: Iterator[Floats]
    state: Mapping[str, Iterator[Floats] | None]
    new_parameter: TensorSink
    new_state: Mapping[str, TensorBuffer]
    factor: float = 1.0
    mean_share: float = 1.0  # the length of the deltas' plain mean over that of the outer gradient
    has_kernels: bool = False  # whether they are loaded, and have passed the self-test
    executor: TileExecutor = field(default_factory=TileExecutor)

    @property
    def delta_sum(self) -> TensorBuffer:
        """The sum that gives the outer gradient when multiplied by `factor`.

        It is in the buffer of the new momentum, which replaces it.
        """
        return self.new_state[MOMENTUM]

    def tiles(self) -> Iterator[tuple[Floats, Floats, dict[str, Floats]]]:
        """Parameter, outer gradient and state, tile by tile.

        Change the parameter in place. A state may also be replaced by a new array.
        """
        for start in range(0, self.tensor.elements, TILE_ELEMENTS):
            stop = min(start + TILE_ELEMENTS, self.tensor.elements)
            gradient = rescale(self.delta_sum.read(start, stop).copy(), self.factor)
            parameter = self.new_parameter.reserve(start, stop)
            parameter[...] = next(self.parameter)
            state = {
                name: np.zeros_like(parameter) if before is None else next(before).copy()
                for name, before in self.state.items()
            }
            yield parameter, gradient, state
            assert np.isfinite(parameter).all(), "parameters are not finite after the outer step"
            self.new_parameter.finalize(start, parameter)
            for name, buffer in self.new_state.items():
                tile = buffer.reserve(start, stop)
                tile[...] = state[name]
                buffer.finalize(start, tile)
