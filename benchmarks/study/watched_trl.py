"""Runs a script of TRL, watched: `python -m benchmarks.study.watched_trl KILL_AT SCRIPT ...`.

Each batch whose loss is trained becomes a line of ID.jsonl. Learner b gets SIGKILL at that line.
"""

import json
import os
import runpy
import signal
import sys
from pathlib import Path

from trl import DPOTrainer, GRPOTrainer


def watch(kind, log, kill_at):
    compute_loss = kind.compute_loss
    lines = len(log.read_text().splitlines()) if log.exists() else 0

    def watched(trainer, model, inputs, *args, **kwargs):
        nonlocal lines
        if model.training:
            mask = inputs["completion_mask"]
            line = {"pid": os.getpid(), "samples": len(mask) // (2 if kind is DPOTrainer else 1)}
            with log.open("a") as file:
                print(json.dumps(line), file=file)
            if (lines := lines + 1) == kill_at:
                os.kill(os.getpid(), signal.SIGKILL)
        return compute_loss(trainer, model, inputs, *args, **kwargs)

    kind.compute_loss = watched


if __name__ == "__main__":
    learner, kill_at = os.environ.get("DECODILOCO_LEARNER", "alone"), int(sys.argv[1])
    for each in (DPOTrainer, GRPOTrainer):
        watch(each, Path(f"{learner}.jsonl"), kill_at if learner == "b" else 0)
    del sys.argv[:2]
    runpy.run_path(sys.argv[0], run_name="__main__")
