"""The checkpoints of a `transformers.Trainer` that is restarted, or shares its folder."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch.distributed as dist

from decodiloco.errors import warn
from streams.errors import UsageError


class TrainerFiles:
    """Keeps the checkpoints of earlier starts, and finds the best one of this machine."""

    def __init__(self, trainer: Any) -> None:
        self.resumed: Any = None  # the argument `resume_from_checkpoint`
        self._trainer = trainer
        self._earlier_checkpoints: set[str] = set()  # their names; they are never overwritten

    def check_best(self, state: Any) -> None:
        """Forgets the best checkpoint, with a warning, if it is not on this machine."""
        if not Path(state.best_model_checkpoint or ".").is_dir():
            warn(f"the best checkpoint so far, {state.best_model_checkpoint}, is missing")
            state.best_model_checkpoint = None

    def note_earlier_checkpoints(self, args: Any, state: Any, shares_length: bool) -> None:
        """Notes the checkpoints of earlier starts, so that `save` leaves them alone.

        Raises UsageError if a new training could load one of them as its best.
        """
        # The trainer writes this file last, so it marks a complete checkpoint.
        saved = self._output_dir().glob("checkpoint-*/trainer_state.json")
        is_overwritten = shares_length and not self.resumed  # as the script alone would
        self._earlier_checkpoints = (
            set() if is_overwritten else {path.parent.name for path in saved}
        )
        is_new = not (self.resumed or state.global_step)
        may_load_one = self._earlier_checkpoints and args.load_best_model_at_end
        if is_new and may_load_one:
            example = min(self._earlier_checkpoints)
            raise UsageError(
                f"{self._output_dir()} has {example} from another training, which is never "
                "overwritten and which load_best_model_at_end could load; use another output_dir, "
                "or pass resume_from_checkpoint"
            )

    def save(self, save: Callable[[], None]) -> None:
        """Saves a checkpoint, unless an earlier start has one for this step."""
        state = self._trainer.state
        folder = self._output_dir() / f"checkpoint-{state.global_step}"
        decision = [folder.name in self._earlier_checkpoints and folder.is_dir()]
        if dist.is_available() and dist.is_initialized():
            # All ranks must save or none, so they take rank 0's decision.
            # Without a device, NCCL would take the current one.
            dist.broadcast_object_list(decision, device=self._trainer.args.device)
        [is_earlier] = decision
        if not is_earlier:
            save()
            return
        warn(f"{folder} is from an earlier start and is kept; this step is not saved")
        if state.best_global_step == state.global_step:
            state.best_model_checkpoint = str(folder)

    def load_best(self, stage_file: Path, load: Callable[[], None]) -> None:
        """Makes the trainer's `load` take the best checkpoint of any learner on this machine.

        Each learner writes its best metric and checkpoint to a `.best` file beside its
        `stage_file`, in a folder that they share. They end in turn, so the last to save has the
        best of all.
        """
        state = self._trainer.state
        choose = max if self._trainer.args.greater_is_better else min
        own: list[Any] = [float(state.best_metric), state.best_model_checkpoint]
        found = [own]
        for path in stage_file.parent.glob("*.best"):
            with suppress(ValueError):  # it is being written
                found.append(json.loads(path.read_bytes()))
        with suppress(OSError):  # a script in a container may not have that folder
            stage_file.with_suffix(".best").write_text(json.dumps(own))
        kept = [[metric, folder] for metric, folder in found if Path(folder).is_dir()]
        state.best_metric, state.best_model_checkpoint = choose(kept, default=own)
        load()

    def _output_dir(self) -> Path:
        return Path(self._trainer._get_output_dir(None))
