"""Which weights a script's model holds, so that it saves those that it has evaluated.

Where the session hands out batches or steps, the merged weights stay after an evaluation until
training goes on. After the run's end, the model holds the final weights.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch

from decodiloco.fragments.part import local_tensor
from decodiloco.fragments.trained_tensors import reshard
from decodiloco.fragments.untrained import running_statistics
from decodiloco.learner.checkpoint.inner_state import fingerprint
from decodiloco.learner.checkpoint.registered import Pairs
from decodiloco.learner.membership import Member
from decodiloco.learner.step_hook import with_hooks
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.session import warn
from decodiloco.session.siblings import AFTER_EVALUATION, LAST_LINES, FileTurns

LOSS_KEYS = ("val_loss", "eval_loss", "val", "loss")
SCORE_KEYS = ("score", "accuracy", "val_acc", "acc", "acc1")
STALE_STEPS_MIN, STALE_SHARE_MAX = 16, 0.25  # of steps whose gradient is at the merged weights
EARLY_PROGRESS = 0.1  # from a later start, a true loss may only rise
RISING_EVALUATIONS, SERIES_MAX, TRAINING_GAIN_MIN = 3, 64, 0.05


class ShownWeights:
    """Every rank must make the same calls."""

    def __init__(self, trained: UserModel, member: Member) -> None:
        self.turns = FileTurns()
        self._trained, self._member = trained, member
        self._is_shown = False
        self._marked: list[object] = []  # fingerprints, as the script got the weights
        self._copies: Pairs = []  # live tensors and their values, if the script may train them
        self._own: Pairs = []  # see `set_aside`
        self._writes: list[int] = []  # torch's count for each parameter, as the script got them
        self._writes_between_steps = False  # after the last step, too, as when it clamps them
        self._steps = self._stale_steps = 0

    @property
    def are_loaded(self) -> bool:
        """Whether the model holds weights that the script has put there, such as its best."""
        if self._own:  # its best weights may be those that it has just evaluated
            has_changed = any(not live.cpu().equal(values) for live, values in self._own)
            return has_changed or (self._is_shown and self._are_overwritten)
        if self._is_shown:
            return bool(self.changed())
        return self._are_overwritten and not self._writes_between_steps

    @property
    def are_converted(self) -> bool:
        """Whether the script has moved or cast the model since `set_aside`."""
        pairs = zip(self._own, self._parameters(), strict=False)
        return any(old.data_ptr() != new.data_ptr() for (old, _), new in pairs)

    def mark(self, is_training: bool = False) -> None:
        """From here on, a write to all parameters is a load, unless the script `is_training`."""
        if is_training and self._writes:
            self._writes_between_steps = self._are_overwritten
        parameters = () if is_training else self._trained.state.trained
        self._writes = [each._version for each in parameters]

    def show(self) -> None:
        self.turns.end(AFTER_EVALUATION)
        if not self._is_shown:
            self._own = []
            self._member.show_merged()
            self._is_shown = True

    def set_aside(self) -> None:
        """When the loop is left: keeps its work for the last merge, in case the script loads."""
        if not self.are_loaded:
            self.mark()
            self._own = _copies_of(self._parameters())

    @contextmanager
    def own(self) -> Iterator[None]:
        """For the last merges. Weights that the script has loaded come back afterwards."""
        statistics = running_statistics(self._trained.module).values()
        loaded = _copies_of([*self._parameters(), *statistics]) if self.are_loaded else []
        if loaded and not (self._own or self._is_shown):
            warn(
                "the weights that the script has loaded are merged as its last training, which "
                "changes the run's final model; call session.finish() before you load them"
            )
        _write(self._own if loaded else [])
        self._marked = []
        self.hide()
        yield
        self._writes_between_steps = False
        self.mark()
        _write(loaded)

    def keep(self, has_batch: bool) -> None:
        """Until `hide`. A loop that `has_batch` makes its next step from the merged weights."""
        if has_batch and self._stale_steps > STALE_STEPS_MIN + STALE_SHARE_MAX * self._steps:
            warn("evaluations are too frequent for saving their weights; evaluate after the step")
            self.hide()
            return
        self._marked = [*map(fingerprint, parameters := self._parameters())]
        self._copies = _copies_of(parameters if has_batch else [])
        self.mark(is_training=has_batch)

    def hide(self, has_stepped: bool = False) -> None:
        """Gives the learner its own weights back, with what the script has done since `keep`."""
        self._steps += has_stepped
        self._own = []
        if not self._is_shown or self._member.view.has_ended:
            return
        replaced = [] if has_stepped else _copies_of(self.changed())
        moves = [(live, _take_back(live, old)) for live, old in self._copies if has_stepped]
        self._is_shown = False
        self._marked = []
        self._copies = []
        self._stale_steps += has_stepped
        self.turns.end(AFTER_EVALUATION)
        self._member.hide_merged()
        for live, move in moves:
            live.add_(move.to(live.device))
        _write(replaced)
        if replaced:
            warn(
                "training goes on from weights that the script changed after an evaluation; to "
                "evaluate other weights, such as an EMA, swap them in and out within that function"
            )

    def changed(self) -> list[torch.Tensor]:
        """The parameters that are no longer as the script got them."""
        marked = zip(self._parameters() if self._marked else (), self._marked, strict=False)
        return [each for each, mark in marked if fingerprint(each) != mark]

    def finish(self, may_train: bool, is_lazy: bool = False) -> None:
        """When the model has the final weights. A loop `may_train` on batches read ahead.

        Each replica holds a whole copy for that. With `is_lazy`, for a loop that has shown no
        sign of it, the weights are copied only when another step comes.
        """

        def copy_weights(*_: object) -> None:
            if len(self._copies) == len(others):
                self._copies += _copies_of(self._parameters())

        self._marked = [*map(fingerprint, self._parameters())]
        self._copies = _copies_of(others := self._statistics() if may_train else [])
        if may_train and is_lazy:
            untraced: Any = torch.compiler.disable
            for optimizer in self._trained.optimizers:
                with_hooks(optimizer).register_step_pre_hook(untraced(copy_weights))
        elif may_train:
            copy_weights()
        self.turns.take(LAST_LINES)

    def restore_final(self) -> None:
        """Undoes what the loop has done to the model and its averages since `finish`."""
        final = *self._statistics(), *self._parameters()
        for live, (_, values) in zip(final, self._copies, strict=False):
            live.data.copy_(values)

    def restore_averages(self) -> None:
        """A loop updates them once more after its last step. Loaded weights keep their own."""
        if not self.changed():
            self.restore_final()

    @property
    def _are_overwritten(self) -> bool:
        counts = zip(self._trained.state.trained, self._writes, strict=False)
        return bool(self._writes) and all(each._version != old for each, old in counts)

    def _statistics(self) -> list[torch.Tensor]:
        others = running_statistics(self._trained.module) | self._trained.state.averages()
        return [*others.values()]

    def _parameters(self) -> list[torch.Tensor]:
        reshard(self._trained.module)
        return [*map(local_tensor, self._trained.state.trained)]


def _copies_of(tensors: list[torch.Tensor]) -> Pairs:
    return [(each, each.to("cpu", copy=True)) for each in tensors]


def _write(pairs: Pairs) -> None:
    for live, values in pairs:
        live.copy_(values)


def _take_back(live: torch.Tensor, old: torch.Tensor) -> torch.Tensor:
    """Restores `live`, and returns how far it had moved, in the memory of `old`."""
    move = live.cpu() - old
    live.copy_(old)
    return old.copy_(move)


class ValidationResults:
    """Takes the loss from what an evaluation returns, and notices if that is a score."""

    def __init__(self, greater_is_better: bool, progress: float) -> None:
        self._may_be_score = not greater_is_better and progress < EARLY_PROGRESS
        self.sign = -1 if greater_is_better else 1
        self._sum, self._steps = 0.0, 0  # of the training loss, since the last evaluation
        self._series: list[tuple[float, float]] = []  # results, and mean training losses

    def note_step(self, loss: float) -> None:
        self._sum, self._steps = self._sum + loss, self._steps + 1

    def read(self, result: Any, name: str, is_final: bool) -> float | None:
        """`name` is that of the function. One that returns nothing has nothing to record."""
        keys = LOSS_KEYS if self.sign > 0 else SCORE_KEYS
        if isinstance(result, Mapping):
            name, result = next(((x, result[x]) for x in keys if x in result), (name, result))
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
            self._sum, self._steps = 0.0, 0
            self._warn_of_score(name, is_final)
        return value

    def _warn_of_score(self, name: str, is_final: bool) -> None:
        del self._series[SERIES_MAX:-1]
        (first, trained), *later = self._series
        if (
            len(later) >= (1 if is_final else RISING_EVALUATIONS)
            and later[-1][1] < trained - TRAINING_GAIN_MIN * abs(trained)
            and min(later)[0] >= first < later[-1][0]
        ):
            warn(
                f"the result of `{name}` rises while the training loss falls. If it is not a loss, "
                "pass greater_is_better=True to join, or the worst model counts as the best"
            )
