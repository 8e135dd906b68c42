"""A learner's part of the batches that a `transformers.Trainer` accumulates for one step."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch

from decodiloco.learner.step_hook import Loss


class StepBatches:
    """`tokens` and `loss` are those of the step that is not reported yet.

    The trainer steps and normalizes by its accumulation, and so may a subclass. So it gets empty
    batches for the other learners', and each loss is what it would be alone.
    """

    def __init__(self, trainer: Any, count_tokens: Callable[[Any], int], generates: bool) -> None:
        self.count_tokens = count_tokens
        self._trainer = trainer
        self._generates = generates  # then a batch has its tokens only after its step
        self._left_out = 0  # batches of the current step that are still to be passed over
        self._scale = 1.0  # all batches of that step, over those that this learner trains
        self.clear()

    def clear(self) -> None:
        self.tokens = 0
        self.loss: Loss = 0.0

    def fill(self, batches: list[Any], items: Any, count: int) -> tuple[list[Any], Any]:
        """Pads this learner's `batches` to the `count` that the trainer accumulates for a step.

        Empty batches stand for those that other learners train. `items` is the number of labels by
        which the trainer divides the loss; it is returned scaled up to the whole step.
        """
        self._left_out = count - len(batches)
        self._scale = count / len(batches) if batches else 1.0
        if not self._left_out:
            return batches, items
        inputs = batches[0] if isinstance(batches[0], Mapping) else {}
        empty = {
            name: value[:0]
            for name, value in inputs.items()
            if torch.is_tensor(value) and value.ndim
        }
        padded = [empty] * self._left_out + batches
        return padded, None if items is None else items * self._scale

    def backward(self, backward: Callable[..., None], loss: Any, **kwargs: Any) -> None:
        backward(loss if self._scale == 1 else loss * self._scale, **kwargs)

    def training_step(
        self, step: Callable[..., Any], model: Any, inputs: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """Wraps the trainer's `step`: trains on a batch, and counts its tokens and loss.

        A step's first batches are empty ones that stand for other learners', and are passed over.
        The loss is scaled up for them. A trainer that generates has a batch's tokens only after its
        step.
        """
        if self._left_out:
            self._left_out -= 1
            return torch.zeros((), device=self._trainer.args.device)
        if not self._generates:
            self.tokens += self.count_tokens(inputs)
        part = step(model, inputs, *args, **kwargs) * self._scale  # they add up to the mean loss
        if self._generates:
            self.tokens += self.count_tokens(inputs)
        self.loss = self.loss + part.detach().float()
        return part
