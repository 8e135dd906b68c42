"""What a restart needs of Lightning's callbacks: their state, and the files that they saved."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from decodiloco.integrations.progress import StatePart


def state_of(callback: Any, kinds: Any) -> StatePart:
    """A callback's state for the cursor. `kinds` is the module of Lightning's callbacks."""

    def checkpoint_state() -> dict[str, Any]:
        """The state of a ModelCheckpoint, without what would grow or differ between starts."""
        state = dict(callback.state_dict())
        state.pop("dirpath", None)  # a logger makes one at each start, which would void the scores
        if callback.save_top_k == -1:  # the list grows, and only its best entry is ever used
            best = callback.best_model_path
            scores = callback.best_k_models
            state["best_k_models"] = {best: scores[best]} if best in scores else {}
        return state

    get = checkpoint_state if isinstance(callback, kinds.ModelCheckpoint) else callback.state_dict
    return StatePart(type(callback).__name__, get, callback.load_state_dict)


def why_not_resumable(callback: Any, kinds: Any) -> str:
    """Why a cursor cannot keep this callback's state; empty if it can."""
    if isinstance(callback, kinds.StochasticWeightAveraging):
        return "it holds a copy of the model"
    if type(callback).__name__ == "SpikeDetection":
        return "it cannot load its own state"
    if isinstance(callback, kinds.BaseFinetuning):
        return "it changes which parameters are trained"
    # By name, since a callback may have the `Callback` of the other package as its base.
    if type(callback).on_load_checkpoint.__qualname__ != "Callback.on_load_checkpoint":
        return "it needs a whole checkpoint, in on_load_checkpoint"
    return ""


def name_beside(resumed: Path, name: Callable[..., str], *args: Any, **given: Any) -> str:
    """The checkpoint's path from `name`, or its next version if that is the `resumed` file.

    ModelCheckpoint would write over its own last or best file.
    """
    path = name(*args, **given)
    later = {**given, "ver": (given.get("ver") or 0) + 1}
    return name(*args, **later) if Path(path).absolute() == resumed else path
