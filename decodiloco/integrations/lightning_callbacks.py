"""What a restart needs of Lightning's callbacks: their state, and the files that they saved."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from decodiloco.integrations.progress import StatePart


def state_of(callback: Any, callback_types: Any) -> StatePart:
    """The functions that save and load a callback's state, so that it survives a restart.

    `callback_types` is Lightning's module `callbacks`.
    """

    def checkpoint_state() -> dict[str, Any]:
        """The state of a ModelCheckpoint, without what would grow or differ between starts."""
        state = dict(callback.state_dict())
        state.pop("dirpath", None)  # a logger makes one at each start, which would void the scores
        if callback.save_top_k == -1:  # the list grows, and only its best entry is ever used
            best = callback.best_model_path
            scores = callback.best_k_models
            state["best_k_models"] = {best: scores[best]} if best in scores else {}
        return state

    is_checkpointer = isinstance(callback, callback_types.ModelCheckpoint)
    get = checkpoint_state if is_checkpointer else callback.state_dict
    return StatePart(type(callback).__name__, get, callback.load_state_dict)


def why_not_resumable(callback: Any, callback_types: Any) -> str:
    """Why this callback's state cannot be saved with each step for a restart; empty if it can."""
    if isinstance(callback, callback_types.StochasticWeightAveraging):
        return "it holds a copy of the model"
    if type(callback).__name__ == "SpikeDetection":
        return "it cannot load its own state"
    if isinstance(callback, callback_types.BaseFinetuning):
        return "it changes which parameters are trained"
    # By name, since a callback may have the `Callback` of the other package as its base.
    if type(callback).on_load_checkpoint.__qualname__ != "Callback.on_load_checkpoint":
        return "it needs a whole checkpoint, in on_load_checkpoint"
    return ""


def name_beside(resumed: Path, name: Callable[..., str], *args: Any, **given: Any) -> str:
    """Wraps ModelCheckpoint's `name` function, so that it never names the `resumed` file.

    That file would be overwritten as the last or best checkpoint. It gets the next version number
    instead, which is Lightning's argument `ver`.
    """
    path = name(*args, **given)
    later = {**given, "ver": (given.get("ver") or 0) + 1}
    return name(*args, **later) if Path(path).absolute() == resumed else path
