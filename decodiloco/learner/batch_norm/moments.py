"""Fits BatchNorm's running statistics to the values that pass through its layers."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import batch_norm
from torch.overrides import TorchFunctionMode


class FittedStatistics(TorchFunctionMode):
    """Within it, these layers normalize by the mean and the variance of all that they have seen.

    It watches `batch_norm` itself, since a subclass may transpose its input first. The layers must
    be in evaluation mode, and within `leaving_no_trace`, which takes the hooks out again.
    """

    def __init__(self, layers: Iterable[Any]) -> None:
        super().__init__()
        self._layers = {id(layer.running_mean): layer for layer in layers}
        self._moments: dict[Any, Tensor] = {}  # count, sum and sum of squares, by channel
        self._called: set[Any] = set()
        for layer in self._layers.values():
            layer.register_forward_pre_hook(lambda called, _: self._called.add(called))

    def statistics(self) -> list[Tensor]:
        """The tensors that were fitted."""
        if unseen := self._called - self._moments.keys():
            raise TypeError(f"{type(unseen.pop()).__name__} does not call torch's batch_norm")
        fitted = [layer for layer, moments in self._moments.items() if moments[0].any()]
        return [live for layer in fitted for live in (layer.running_mean, layer.running_var)]

    def __torch_function__(
        self,
        function: Callable[..., Any],
        types: object,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        if function is batch_norm and id(args[1]) in self._layers:
            self._take_in(self._layers[id(args[1])], args[0])
        return function(*args, **(kwargs or {}))

    def _take_in(self, layer: Any, inputs: Tensor) -> None:
        """Adds a layer's input to its moments, and sets its statistics."""
        empty = torch.zeros(3, inputs.shape[1], dtype=torch.float64, device="cpu")
        moments = self._moments.setdefault(layer, empty)
        if not inputs.numel():
            return
        others = [0, *range(2, inputs.ndim)]
        batch = torch.var_mean(inputs.float(), others, correction=0)
        variance, mean = (values.cpu().double() for values in batch)
        means = torch.stack([torch.ones_like(mean), mean, variance + mean.square()])
        moments += means * inputs.numel()
        _, mean, square = moments / moments[0]
        layer.running_mean.copy_(mean)
        layer.running_var.copy_((square - mean.square()).clamp(min=0))
