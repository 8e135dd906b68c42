"""Reads the validation loss from what a script's evaluation function returns.

The run takes the lowest result for its best model. So this also watches for a *score*, such as an
accuracy, that the script has not declared with `greater_is_better`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from decodiloco.errors import warn

LOSS_KEYS = ("val_loss", "eval_loss", "val", "loss")
SCORE_KEYS = ("score", "accuracy", "val_acc", "acc", "acc1")
EARLY_PROGRESS = 0.1  # from a later start, a true loss may only rise
RISING_EVALUATIONS = 3  # after the first, before a result is suspected of being a score
SERIES_MAX = 64  # evaluations that are remembered, besides the newest
TRAINING_GAIN_MIN = 0.05  # the fraction by which the training loss must have fallen meanwhile


class ValidationResults:
    """Takes the loss from what an evaluation returns, and notices if that is a score."""

    def __init__(self, greater_is_better: bool, progress: float) -> None:
        # Whether to watch for results that rise.
        self._may_be_score = not greater_is_better and progress < EARLY_PROGRESS
        self.sign = -1 if greater_is_better else 1  # turns a result into a loss
        self._sum = 0.0  # of the training losses since the last evaluation
        self._steps = 0  # in that sum
        self._series: list[tuple[float, float]] = []  # results, and mean training losses

    def note_step(self, loss: float) -> None:
        """Adds a step's training loss to the mean since the last evaluation."""
        self._sum += loss
        self._steps += 1

    def read(self, result: Any, name: str, is_final: bool) -> float | None:
        """Returns the number in an evaluation's `result`, or None if it has none.

        `name` is that of the function. One that returns nothing gets no warning.
        """
        keys = LOSS_KEYS if self.sign > 0 else SCORE_KEYS
        if isinstance(result, Mapping):
            key = next((key for key in keys if key in result), None)
            if key is not None:
                name = key
                result = result[key]
        try:
            value = float(result[0] if isinstance(result, tuple) else result)
        except (TypeError, ValueError, IndexError, RuntimeError):
            if result is not None:
                warn(
                    f"the run cannot record the result of `{name}`; return a number, a tuple that "
                    f"begins with it, or a dict with one of the keys {', '.join(keys)}"
                )
            return None
        if self._steps and self._may_be_score and "loss" not in name:
            self._series.append((value, self._sum / self._steps))
            self._sum = 0.0
            self._steps = 0
            self._warn_of_score(name, is_final)
        return value

    def _warn_of_score(self, name: str, is_final: bool) -> None:
        """Warns if the results have risen from the first one while the training loss has fallen."""
        del self._series[SERIES_MAX:-1]
        (first_result, first_loss), *later = self._series
        if len(later) < (1 if is_final else RISING_EVALUATIONS):
            return
        last_result, last_loss = later[-1]
        lowest_result, _ = min(later)
        has_trained = last_loss < first_loss - TRAINING_GAIN_MIN * abs(first_loss)
        has_risen = lowest_result >= first_result and last_result > first_result
        if has_trained and has_risen:
            warn(
                f"the result of `{name}` rises while the training loss falls. If it is not a loss, "
                "pass greater_is_better=True to join, or the worst model counts as the best"
            )
