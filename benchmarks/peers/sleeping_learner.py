"""A learner that sleeps in place of steps, like hivemind_learner.py.

sleeping_learner CONFIG NAME STEP_SECONDS FOLDER. Each step appends to FOLDER/NAME.steps the
monotonic time, the model's run step, and the seconds spent in `session.step`.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from threading import Event

import torch

import decodiloco
from decodiloco.config import load_config
from decodiloco.training.gpt import build_gpt

TOKENS = 16


def main() -> None:
    path, name, step_seconds, folder = sys.argv[1:]
    torch.set_num_threads(1)
    never = Event()
    model = build_gpt(load_config(Path(path)).run.model)
    inner = torch.optim.SGD(model.parameters(), lr=1e-6)
    with (
        (Path(folder) / f"{name}.steps").open("a", buffering=1) as log,
        decodiloco.join(path, name, model, inner) as session,
    ):
        while not session.finished:
            for parameter in model.parameters():
                parameter.grad = torch.ones_like(parameter)
            never.wait(float(step_seconds))
            inner.step()
            begun = time.monotonic()
            session.step(tokens=TOKENS, loss=1.0)
            ended = time.monotonic()
            print(ended, session.clock.step, ended - begun, file=log)


if __name__ == "__main__":
    main()
