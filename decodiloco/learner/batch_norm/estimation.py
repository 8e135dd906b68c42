"""Estimates BatchNorm's running statistics for the merged weights.

A learner's statistics belong to its own weights, and with the merged ones they can give many times
the true validation loss. So the learner keeps the arguments of some training calls of its model.
It repeats those calls on the merged weights, in evaluation mode, and each layer takes the mean and
the variance of all that it has seen in them so far.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_flatten, tree_unflatten

from decodiloco.errors import warn
from decodiloco.fragments.trained_tensors import unwrapped_modules
from decodiloco.learner.batch_norm.hooks import before_forward
from decodiloco.learner.device_link import is_capturing, is_gpu

# A layer's own statistics are a mean over about 19 calls. An estimate from 16 is worse than those
# at the end of a decaying schedule, and one from 64 is as good.
CALLS_MIN = 32
CALLS_MAX = 64
BYTES_MAX = 2**30  # of host memory; fewer calls are kept if they have more
# Once enough are kept, only the first calls of each period are copied. They come in a row, since a
# step may consist of unlike calls.
PERIOD_CALLS = 64
COPIED_CALLS = 8


class Call(NamedTuple):
    """A training call of a module, with its tensors in host memory."""

    module: nn.Module
    leaves: list[Any]  # of its arguments
    devices: list[torch.device | None]  # where each leaf was, if it is a tensor
    structure: Any
    autocast: torch.dtype | None
    layers: list[Any]  # those that update their running statistics in it

    @property
    def nbytes(self) -> int:
        return sum(leaf.nbytes for leaf in self.leaves if _is_dense(leaf))


class StatisticsEstimator:
    """Keeps training calls of a model, and estimates its statistics from them.

    A learner of several `ranks` does neither, since a forward pass may wait for the other ranks.
    """

    def __init__(self, model: nn.Module, ranks: int) -> None:
        self._model = model
        self._ranks = ranks
        self._calls: deque[Call] = deque(maxlen=CALLS_MAX)
        self._seen_calls = 0
        self._training_steps = 0  # in which a layer has updated its statistics
        self._has_warned = False
        self._is_estimating = False
        self._layers = _layers_in(model)
        # Which module the script calls shows only when it does: a ModuleList is never called, and
        # a LightningModule may call its parts. The first call of one unhooks all that it contains.
        holders = [each for each in model.modules() if each not in self._layers and ranks == 1]
        self._inner = {module: layers for module in holders if (layers := _layers_in(module))}
        self._hooks = {module: before_forward(module, self._keep) for module in self._inner}
        self._outermost: set[nn.Module] = set()

    def after_step(self) -> None:
        """Counts a step, to notice if its calls cannot be seen."""
        self._training_steps += any(map(_is_updating, self._layers))

    def close(self) -> None:
        """Removes the hooks, and frees the calls."""
        for hook in self._hooks.values():
            hook.remove()
        self._hooks.clear()
        self._calls.clear()

    def estimate(self) -> list[tuple[Tensor, Tensor]]:
        """Fits the statistics to the weights that the model holds.

        Returns each tensor that it has changed with its old values. It changes none before
        CALLS_MIN calls were made, or if it warns.
        """
        if self._training_steps >= CALLS_MIN and not self._seen_calls:
            unseen = "its calls are hidden; if it is compiled, pass the compiled model to `join`"
            self._warn("the learner has several ranks" if self._ranks > 1 else unseen)
        if self._seen_calls < CALLS_MIN:
            return []
        layers = {layer: None for call in self._calls for layer in call.layers}
        try:
            estimates = self._repeat_calls([*layers])
        except Exception as error:  # of the user's code, which must not fail for our sake
            self._warn(f"repeating a training call in evaluation mode raised {error!r:.200}")
            return []
        old = [(live, live.clone()) for live, _ in estimates]
        for live, values in estimates:
            live.data.copy_(values)
        return old

    def _keep(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Keeps a copy of this call, if the module is training and a copy is due."""
        layers = [*filter(_is_updating, self._inner[module])]
        if self._is_estimating or not layers:
            return
        self._make_outermost(module)
        device = layers[0].running_mean.device
        self._seen_calls += 1
        is_due = self._seen_calls <= CALLS_MAX or self._seen_calls % PERIOD_CALLS < COPIED_CALLS
        if not is_due or is_capturing(device):
            return
        leaves, structure = tree_flatten((args, kwargs))
        is_autocast = torch.is_autocast_enabled(device.type)
        call = Call(
            module=module,
            leaves=[_host_copy(leaf) if isinstance(leaf, Tensor) else leaf for leaf in leaves],
            devices=[leaf.device if isinstance(leaf, Tensor) else None for leaf in leaves],
            structure=structure,
            autocast=torch.get_autocast_dtype(device.type) if is_autocast else None,
            layers=layers,
        )
        self._calls.append(call)
        while len(self._calls) > 1 and sum(kept.nbytes for kept in self._calls) > BYTES_MAX:
            self._calls.popleft()

    def _make_outermost(self, module: nn.Module) -> None:
        """Forgets the modules inside of this one, whose calls are a part of its own."""
        if module in self._outermost:
            return
        self._outermost.add(module)
        inside = {*module.modules()} - {module}
        for inner in inside & self._hooks.keys():
            self._hooks.pop(inner).remove()
        kept = [call for call in self._calls if call.module not in inside]
        self._calls = deque(kept, CALLS_MAX)

    def _repeat_calls(self, layers: Sequence[Any]) -> list[tuple[Tensor, Tensor]]:
        """The statistics of these layers with their estimates. Leaves the model as it was."""
        moments: dict[nn.Module, Tensor] = {}
        device = self._layers[0].running_mean.device
        self._is_estimating = True
        with ExitStack() as stack:
            stack.callback(setattr, self, "_is_estimating", False)
            stack.enter_context(_leaving_no_trace(self._model, device))
            for layer in layers:
                stack.enter_context(before_forward(layer, partial(_take_in, moments)))
            for call in self._calls:
                _repeat(call, device)
            statistics = [live for x in moments for live in (x.running_mean, x.running_var)]
            estimates = [(live, live.clone()) for live in statistics if isinstance(live, Tensor)]
        if not all(values.isfinite().all() for _, values in estimates):
            raise FloatingPointError("the statistics are not finite")
        return estimates

    def _warn(self, cause: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            warn(
                "the merged model gets this learner's BatchNorm statistics, so its validation "
                f"loss may be too high while the learning rate is: {cause}. To estimate them "
                "yourself, call torch.optim.swa_utils.update_bn in the evaluation"
            )


def _layers_in(module: nn.Module) -> list[Any]:
    """The BatchNorm layers in a module that have running statistics."""
    kinds = nn.modules.batchnorm._BatchNorm
    return [x for x in module.modules() if isinstance(x, kinds) and x.running_mean is not None]


def _is_updating(layer: Any) -> bool:
    """Whether a layer's statistics follow the training. A frozen one keeps those that it has."""
    return bool(layer.training and layer.track_running_stats and layer.momentum != 0)


def _is_dense(leaf: object) -> bool:
    return isinstance(leaf, Tensor) and leaf.layout is torch.strided


def _host_copy(tensor: Tensor) -> Tensor:
    """A copy that does not wait for the device. The script may write to its tensor again."""
    return tensor.detach().to("cpu", copy=True, non_blocking=tensor.is_cuda)


def _repeat(call: Call, device: torch.device) -> None:
    """Calls the module again, without its wrappers: DDP would wait for its group."""
    leaves = [
        leaf if place is None else leaf.to(place, copy=True)
        for leaf, place in zip(call.leaves, call.devices, strict=True)
    ]
    args, kwargs = tree_unflatten(leaves, call.structure)
    *_, module = (inner for prefix, inner in unwrapped_modules(call.module) if not prefix)
    with torch.autocast(device.type, call.autocast, enabled=call.autocast is not None):
        module(*args, **kwargs)


def _take_in(
    moments: dict[nn.Module, Tensor], layer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> None:
    """Adds a layer's input to its count, sum and sum of squares, and sets its statistics."""
    inputs = (*args, *kwargs.values())[0]
    others = [0, *range(2, inputs.ndim)]
    variance, mean = (
        x.cpu().double() for x in torch.var_mean(inputs.float(), others, correction=0)
    )
    count = inputs.numel() / len(mean)
    if count:
        sums = count * torch.stack([torch.ones_like(mean), mean, variance + mean.square()])
        moments[layer] = sums + moments.get(layer, 0)
        _, mean, square = moments[layer] / moments[layer][0]
        layer.running_mean.copy_(mean)
        layer.running_var.copy_((square - mean.square()).clamp(min=0))


@contextmanager
def _leaving_no_trace(model: nn.Module, device: torch.device) -> Iterator[None]:
    """Evaluation mode, eager and without gradients; then modes, buffers and generators return."""
    modes = {module: module.training for module in model.modules()}
    buffers = [(live, live.clone()) for live in model.buffers()]
    gpus = [device] if is_gpu(device) else []
    forked = torch.random.fork_rng(gpus, device_type=device.type)
    try:
        with forked, torch.no_grad(), torch.compiler.set_stance("force_eager"):
            for module in modes:
                module.training = False
            yield
    finally:
        for module, mode in modes.items():
            module.training = mode
        for live, values in buffers:
            live.data.copy_(values)
