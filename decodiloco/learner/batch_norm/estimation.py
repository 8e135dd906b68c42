"""Estimates BatchNorm's running statistics for the merged weights.

A learner's statistics belong to its own weights, and with the merged ones they can give many times
the true validation loss. So the learner keeps the last training calls of its model, and repeats
them on the merged weights.
"""

from __future__ import annotations

import sys
from collections import deque
from typing import Any

import torch
from torch import Tensor, nn

from decodiloco.errors import warn
from decodiloco.learner.batch_norm.calls import (
    Call,
    Unrepeatable,
    can_keep,
    keep_call,
    leaving_no_trace,
    repeat_call,
)
from decodiloco.learner.batch_norm.hooks import ModelHooks
from decodiloco.learner.batch_norm.moments import FittedStatistics
from decodiloco.learner.device_link import is_capturing

# A layer's own statistics are a mean over about 19 calls. An estimate from 16 is worse than those
# at the end of a decaying schedule, and one from 64 is as good.
CALLS_MIN = 32
CALLS_MAX = 64
BYTES_MAX = 2**30  # of host memory; fewer calls are kept if they have more

NOTE = (
    "decodiloco note: recent forward passes of the model are repeated, with its hooks, to estimate "
    "BatchNorm's statistics for the merged weights; adapt_batch_norm=false turns that off"
)
UNSEEN = "no call of it is seen; call the very model that you pass to `join`, not its `forward`"


class StatisticsEstimator:
    """Keeps training calls of a model, and estimates its statistics from them.

    A learner of several `ranks` does neither, since a forward pass may wait for the other ranks.
    """

    def __init__(self, model: nn.Module, hooks: ModelHooks, ranks: int) -> None:
        self._model = model
        self._hooks = hooks
        self._layers = _layers_in(model)
        self._calls: deque[Call] = deque(maxlen=CALLS_MAX)
        self._kept_calls = 0  # since the last that could not be kept
        self._training_steps = 0  # in which a layer has updated its statistics
        # The layers that this step's training calls reach, and those of them that are not frozen.
        self._reached: set[nn.Module] = set()
        self._updating: set[nn.Module] = set()
        self._updated: set[Any] = set()  # in the last step that reached them
        self._obstacle = "the learner has several ranks" if ranks > 1 else ""
        self._has_warned = False
        self._has_announced = False
        # Which module the script calls shows only when it does: a ModuleList is never called, and
        # a LightningModule may call its parts. So all are hooked, until `_choose` knows.
        others = [module for module in model.modules() if module not in self._layers]
        self._layers_of = {module: layers for module in others if (layers := _layers_in(module))}
        self._chosen: set[nn.Module] = set()
        for module in self._layers_of if ranks == 1 else ():
            hooks.before_forward(module, self._on_call)

    def after_step(self) -> None:
        """Notes which layers the step has updated."""
        self._training_steps += any(map(_is_updating, self._layers))
        self._updated = (self._updated - self._reached) | self._updating
        self._reached.clear()
        self._updating.clear()

    def close(self) -> None:
        """Frees the calls."""
        self._calls.clear()

    def estimate(self) -> list[tuple[Tensor, Tensor]]:
        """Fits the statistics to the weights that the model holds.

        Returns each tensor that it has changed with its old values. It changes none before
        CALLS_MIN calls were made, or if it warns.
        """
        obstacle = self._obstacle or ("" if self._kept_calls else UNSEEN)
        if obstacle and self._training_steps >= CALLS_MIN:
            self._warn(obstacle)
        if obstacle or self._kept_calls < CALLS_MIN or not self._updated:
            return []
        self._announce()
        was_paused = self._hooks.is_paused
        self._hooks.is_paused = True
        try:
            estimates = self._repeat_calls()
        except Exception as error:  # of the user's code, which must not fail for our sake
            self._warn(f"repeating one of its training calls raised {error!r:.200}")
            return []
        finally:
            self._hooks.is_paused = was_paused
        old = [(live, live.clone()) for live, _ in estimates]
        for live, values in estimates:
            live.data.copy_(values)
        return old

    def _on_call(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Keeps this call, if it updates the statistics of a layer."""
        layers = [*filter(_is_updating, self._layers_of[module])]
        if module.training or layers:  # otherwise it is an evaluation
            self._reached.update(self._layers_of[module])
            self._updating.update(layers)
        if layers and module not in self._chosen:
            self._choose(module, (args, kwargs))
        if layers and module in self._chosen:
            self._keep(module, (args, kwargs), layers[0].running_mean.device)

    def _keep(self, module: nn.Module, arguments: object, device: torch.device) -> None:
        """Keeps a copy of a call. After one that cannot be kept, the count begins anew."""
        if is_capturing(device):
            return
        try:
            self._calls.append(keep_call(module, arguments, device))
        except Unrepeatable as cause:
            self._obstacle = str(cause)
            self._calls.clear()
            self._kept_calls = 0
            return
        self._kept_calls += 1
        if self._kept_calls >= CALLS_MIN:
            self._obstacle = ""
        while len(self._calls) > 1 and sum(call.nbytes for call in self._calls) > BYTES_MAX:
            self._calls.popleft()

    def _choose(self, module: nn.Module, arguments: object) -> None:
        """Decides at a module's first training call whether its calls are the ones to keep.

        The least of the user's code runs again if that is the innermost module which has all the
        layers, and whose arguments do not depend on trained weights.
        """
        around = {chosen for chosen in self._chosen if module in {*chosen.modules()}}
        if around and not (torch.is_grad_enabled() and can_keep(arguments)):
            self._hooks.remove_before(module)
            return
        inside = {*module.modules()} & self._layers_of.keys()
        with_fewer_layers = {x for x in inside if self._layers_of[x] != self._layers_of[module]}
        for other in around | with_fewer_layers:
            self._hooks.remove_before(other)
        if around:  # only their arguments were in the way
            self._obstacle = ""
        self._chosen = (self._chosen - around - inside) | {module}
        kept = [call for call in self._calls if call.module in self._chosen]
        self._calls = deque(kept, CALLS_MAX)

    def _repeat_calls(self) -> list[tuple[Tensor, Tensor]]:
        """The statistics of the updated layers, with their estimates."""
        device = next(iter(self._updated)).running_mean.device
        with leaving_no_trace(self._model, device), FittedStatistics(self._updated) as fitted:
            for call in self._calls:
                for module in call.module.modules():
                    module.training = module in call.in_training
                for layer in self._layers:
                    layer.training = False
                repeat_call(call, device)
            estimates = [(live, live.clone()) for live in fitted.statistics()]
        if not all(values.isfinite().all() for _, values in estimates):
            raise FloatingPointError("the statistics are not finite")
        return estimates

    def _announce(self) -> None:
        """The repeated calls run the user's code, so it is said before the first ones."""
        if not self._has_announced:
            self._has_announced = True
            print(NOTE, file=sys.stderr, flush=True)

    def _warn(self, cause: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            warn(
                f"BatchNorm's statistics cannot be estimated for the merged model: {cause}. It "
                "gets this learner's, so its validation loss may be too high while the learning "
                "rate is; torch.optim.swa_utils.update_bn in your evaluation corrects that"
            )


def _layers_in(module: nn.Module) -> list[Any]:
    """The BatchNorm layers in a module that have running statistics."""
    kinds = nn.modules.batchnorm._BatchNorm
    return [x for x in module.modules() if isinstance(x, kinds) and x.running_mean is not None]


def _is_updating(layer: Any) -> bool:
    """Whether a layer's statistics follow the training. A frozen one keeps those that it has."""
    return bool(layer.training and layer.track_running_stats and layer.momentum != 0)
