"""Reads the results of a script's evaluations, and knows which one decides the best model.

That is the one which `monitor` names. Without `monitor`, it is the result without a name, or one
with a usual name such as `val_loss`. The run takes its lowest value for the best. So this also
watches for a score, such as an accuracy, that the script has not declared with
`greater_is_better`.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from numbers import Real
from typing import Any

from decodiloco.errors import warn
from decodiloco.learner.merged_model import Result
from streams.errors import UsageError
from streams.event_parts import METRIC_NAME_LENGTH_MAX

LOSS_KEYS = ("val_loss", "eval_loss", "val", "loss")
SCORE_KEYS = ("score", "accuracy", "val_acc", "acc", "acc1")
NAMES_MAX = 32  # besides the deciding one; each costs an event for every evaluation
UNDECIDED_EVALUATIONS = 5  # of different weights, before a missing deciding result gets a warning
SAME_RESULT_FRACTION = 1e-4  # by which a GPU's sums may differ from one call to the next
EARLY_PROGRESS = 0.1  # from a later start, a true loss may only rise
RISING_EVALUATIONS = 3  # after the first, before a result is suspected of being a score
SERIES_MAX = 64  # evaluations that are remembered, besides the newest
# A result this close to the training loss, which rises no more than this, is a settled loss.
SETTLED_GAP, SETTLED_RISE = 0.5, 0.25
PLATEAU_FALL = 0.01  # a score that is at its best from the first evaluation on falls no further
TRAINING_GAIN_MIN = 0.05  # the fraction by which the training loss must have fallen meanwhile


@dataclass(frozen=True)
class Criterion:
    """The arguments of `join` that say what the best model is."""

    monitor: str | None = None
    greater_is_better: bool = False

    def __post_init__(self) -> None:
        if self.monitor is not None:
            check_name("decodiloco.join: monitor", self.monitor)


@dataclass(frozen=True, eq=False)
class Call[T]:
    """A script's evaluation function with its arguments."""

    function: Callable[..., T]
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]

    @property
    def label(self) -> str:
        """What a message calls it."""
        return str(getattr(self.function, "__name__", "the evaluation"))

    def run(self) -> T:
        return self.function(*self.args, **self.kwargs)

    def repeats(self, other: Call[Any]) -> bool:
        """Whether it passes the same objects to the same function."""
        own = [*self.args, *self.kwargs.values()]
        others = [*other.args, *other.kwargs.values()]
        has_same_arguments = len(own) == len(others) and all(
            map(operator.is_, own, others, strict=False)
        )
        return has_same_arguments and self.function == other.function


def check_name(call: str, name: object) -> None:
    """Raises UsageError unless the tape can record a result under this name."""
    if not _is_name(name):
        raise UsageError(
            f"{call}: the name of a result is a text of 1 to {METRIC_NAME_LENGTH_MAX} printable "
            f'characters, such as "val_loss", not {name!r}'
        )


class ValidationResults:
    """Takes the numbers from what evaluations return, and warns where their meaning is unclear."""

    def __init__(self, criterion: Criterion, progress: float) -> None:
        self.sign = -1 if criterion.greater_is_better else 1  # turns a result into a loss
        # Whether the script names its results, so that further ones may follow the deciding one.
        self.has_names = criterion.monitor is not None
        self._monitor = criterion.monitor
        usual = SCORE_KEYS if criterion.greater_is_better else LOSS_KEYS
        # The names that may decide, the preferred one first. A result without a name has "".
        self._candidates = ("", *usual) if criterion.monitor is None else (criterion.monitor,)
        self._deciding: str | None = None  # the first of those that has come
        self._names: list[str] = []  # of the other results so far
        # By name, the first result for the current weights, and the call that has returned it.
        self._current: dict[str, tuple[float, Call[Any] | None]] = {}
        self._is_final = False  # whether the current weights are the final ones
        self._evaluations = 0  # of different weights
        self._warned: set[str] = set()  # the kinds of warning that were given
        # Whether to watch for results that rise.
        self._may_be_score = not criterion.greater_is_better and progress < EARLY_PROGRESS
        self._sum = 0.0  # of the training losses since the last evaluation
        self._steps = 0  # in that sum
        self._series: list[tuple[float, float]] = []  # results, and mean training losses

    def note_step(self, loss: float) -> None:
        """Adds a step's training loss to the mean since the last evaluation."""
        self._sum += loss
        self._steps += 1
        self.note_new_weights()

    def note_new_weights(self) -> None:
        """Also for a step that is not reported, as on a batch that was read ahead."""
        self._current.clear()

    def read(self, result: Any, name: str, call: Call[Any]) -> dict[str, float]:
        """Returns the numbers in what `call` has returned, by name. Nothing gets no warning."""
        if isinstance(result, Mapping):
            prefix = f"{name}/" if name else ""
            items = {f"{prefix}{key}": item for key, item in result.items()}
            # Other items, such as predictions or a remark, are the script's own business.
            found = {
                key: _number_in(item)
                for key, item in items.items()
                if _is_name(key) and (key in self._candidates or _is_scalar(item))
            }
        else:
            found = {name: _number_in(result)}
        values = {key: value for key, value in found.items() if value is not None}
        if result is not None and not values:
            warn(
                f"the run cannot record the result of `{call.label}`; return a number, a tuple "
                "that begins with it, or a dict of numbers"
            )
        return values

    def judge(
        self, values: Mapping[str, float], name: str, call: Call[Any] | None, is_final: bool
    ) -> list[Result]:
        """Returns those of one call's `values` that are to be recorded.

        `name` is what the script has called them, if anything. `call` is None for `report`.
        """
        if is_final != self._is_final:
            self._is_final = is_final
            self._current.clear()
        self.has_names |= bool(name)
        if values and not self._current:
            self._evaluations += 1
        self._choose_deciding(values)
        results = []
        for key, value in values.items():
            if key in self._current:
                if key == self._deciding and not name:
                    self._warn_if_other_result(value, call)
                continue
            self._current[key] = value, call
            if key == self._deciding:
                self._watch_for_score(key or (call.label if call else "report"), value)
                results.append(Result(key, self.sign * value, decides=True))
            elif self._admit_name(key):
                results.append(Result(key, value, decides=False))
        if self._evaluations > UNDECIDED_EVALUATIONS:
            self.warn_if_none_decides()
        return results

    def warn_if_none_decides(self) -> None:
        """Warns once if the script has had results, but none that decides the best model."""
        if self._deciding is not None or not self._names:
            return
        cause = "join got no monitor=" if self._monitor is None else f"none is `{self._monitor}`"
        self._warn_once(
            "undecided",
            f"no result so far decides which model is the best, since {cause}; pass one of these "
            f"as monitor= to join: {', '.join(map(repr, self._names))}",
        )

    def _choose_deciding(self, values: Mapping[str, float]) -> None:
        """Lets the first candidate that comes decide, and warns if a later call has another."""
        candidate = next((key for key in self._candidates if key in values), None)
        if self._deciding is None:
            self._deciding = candidate
        elif candidate is not None and self._deciding not in values:
            self._warn_once(
                "several",
                f"of {_text_of(self._deciding)} and {_text_of(candidate)}, the first decides which "
                "model is the best; to choose, name both with session.evaluate_as and pass "
                "monitor= to join",
            )

    def _admit_name(self, name: str) -> bool:
        """Whether a result that does not decide can be recorded. Warns if not."""
        if not name:
            self._warn_once(
                "unnamed",
                f"`{self._monitor or self._deciding}` decides, so a result without a name is not "
                "recorded; give it one with session.evaluate_as(name, function)",
            )
        elif name not in self._names and len(self._names) < NAMES_MAX:
            self._names.append(name)
        elif name not in self._names:
            self._warn_once(
                "many", f"only {NAMES_MAX} named results are recorded; `{name}` is left out"
            )
        return name in self._names

    def _warn_if_other_result(self, value: float, call: Call[Any] | None) -> None:
        """Warns if the current weights have a second deciding result, of something else."""
        first, first_call = self._current[self._deciding or ""]
        # An evaluation on random batches gives another result each time, but means the same.
        is_repeat = call is not None and first_call is not None and call.repeats(first_call)
        is_equal = math.isclose(value, first, rel_tol=SAME_RESULT_FRACTION)
        if not (is_repeat or is_equal or math.isnan(value)):
            self._warn_once(
                "twice",
                f"two evaluations of the same weights gave {first:.4g} and {value:.4g}. Only the "
                "first is recorded, and decides which model is the best. Name each, as in "
                'session.evaluate_as("val_loss", ...), and pass monitor="val_loss" to join',
            )

    def _warn_once(self, kind: str, text: str) -> None:
        if kind not in self._warned:
            self._warned.add(kind)
            warn(text)

    def _watch_for_score(self, name: str, value: float) -> None:
        """Adds a deciding result to the series that may show it to be a score."""
        if self._steps and self._may_be_score and "loss" not in name:
            self._series.append((value, self._sum / self._steps))
            self._sum = 0.0
            self._steps = 0
            self._warn_of_score(name)

    def _warn_of_score(self, name: str) -> None:
        """Warns if the results have risen from the first one while the training loss has fallen.

        At the end it also suspects a fraction that has stayed level, far from the training loss.
        """
        del self._series[SERIES_MAX:-1]
        (first_result, first_loss), *later = self._series
        if len(later) < (1 if self._is_final else RISING_EVALUATIONS):
            return
        last_result, last_loss = later[-1]
        lowest_result, _ = min(later)
        has_trained = last_loss < first_loss - TRAINING_GAIN_MIN * abs(first_loss)
        has_risen = lowest_result >= first_result and last_result > first_result
        is_near_loss = math.isclose(last_result, last_loss, rel_tol=SETTLED_GAP)
        has_settled = is_near_loss and math.isclose(last_result, first_result, rel_tol=SETTLED_RISE)
        is_fraction = 0 < last_result <= 1 and last_result != first_result  # not a constant
        is_whole_series = self._is_final and len(later) >= RISING_EVALUATIONS
        is_plateau = is_whole_series and lowest_result >= (1 - PLATEAU_FALL) * first_result
        if has_trained and (has_risen or (is_plateau and is_fraction)) and not has_settled:
            warn(
                f"the result of `{name}` stays level or rises while the training loss falls. If it "
                "is not a loss, pass greater_is_better=True to join, or the worst model counts as "
                "the best"
            )


def _is_name(name: object) -> bool:
    return isinstance(name, str) and 0 < len(name) <= METRIC_NAME_LENGTH_MAX and name.isprintable()


def _is_scalar(value: Any) -> bool:
    """Whether it is a number, or a tensor or an array without dimensions."""
    return isinstance(value, Real) or getattr(value, "shape", None) == ()


def _number_in(result: Any) -> float | None:
    """The result as a number, or the first item of a tuple; None if it is neither."""
    try:
        return float(result[0] if isinstance(result, tuple) else result)
    except TypeError, ValueError, IndexError, RuntimeError:
        return None


def _text_of(name: str) -> str:
    return f"`{name}`" if name else "the result without a name"
