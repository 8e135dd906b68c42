"""Notices that a kill came between a script's best evaluation and the checkpoint of its `state`.

The restart then has an older best loss, and a model between the two replaces the best file.
"""

from __future__ import annotations

import math
from contextlib import suppress
from pathlib import Path

from decodiloco.errors import warn
from decodiloco.learner.checkpoint.registered import RegisteredState


class LostBestWatch:
    """Keeps the lowest validation loss in a file beside the launcher's `stage_file`.

    The file is written before the script hears of a loss, so it survives a kill that `state` does
    not.
    """

    def __init__(self, state: RegisteredState, stage_file: str, is_restart: bool) -> None:
        self._state = state
        self._lowest = math.inf  # of all incarnations
        self._path = Path(stage_file).with_suffix(".lowest") if stage_file else None
        # Whether the script's best loss is worse than one that it has forgotten.
        self._is_replaced = False
        self._own_before: float | None = None  # see `follow_own`
        self.may_save = True  # until the script hears that another learner is the main one
        with suppress(OSError, ValueError):
            if self._path and is_restart:
                self._lowest = float(self._path.read_text("ascii"))
            elif self._path:
                self._path.unlink()  # of another run

    def note(self, loss: float) -> None:
        """Records a validation loss in `state` and in the file, where it is their lowest."""
        if loss < self._state.lowest_loss:
            self._state.lowest_loss = loss
            self._is_replaced = loss > self._lowest
        if self._path and loss < self._lowest:
            self._lowest = loss
            with suppress(OSError):  # a full disk must not end the training
                self._path.write_text(repr(loss), "ascii")

    def follow_own(self) -> None:
        """For an evaluation without a result: if the script's best then falls, that is the loss."""
        self._own_before = self._state.best_number()

    def note_own_best(self) -> None:
        """Completes `follow_own`. Call it when the script has dealt with its last evaluation."""
        before, self._own_before = self._own_before, None
        if before is not None and (own := self._state.best_number()) is not None and own < before:
            self.note(own)

    def warn_if_replaced(self, sign: int) -> None:
        """Warns once if a worse model may have replaced the best file. `sign` is -1 for a score.

        Call it at the end, since a better model may yet come.
        """
        self.note_own_best()
        was_replaced = self._is_replaced
        self._is_replaced = False
        if was_replaced and self.may_save and self._state.has_best():
            warn(
                f"killed before `state` saved the best result, {sign * self._lowest:.6g}, so the "
                f"best file may have {sign * self._state.lowest_loss:.6g}; compare it with "
                "`decodiloco export RUN --best -o best`"
            )
