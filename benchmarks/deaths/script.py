"""A script whose learner dies once: `script.py LEARNER MOMENT`. A step sleeps.

Each learner appends the time of each step to LEARNER.times, and then that of the final model.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path

import torch

import decodiloco

STEPS = 60
STEP_SECONDS = 0.25
ROWS = 12


def main(victim: str, fatal_moment: str) -> None:
    learner = os.environ["DECODILOCO_LEARNER"]

    def reach(moment: str) -> None:
        if (learner, moment) == (victim, fatal_moment) and not Path("died").exists():
            Path("died").touch()
            signal.raise_signal(signal.SIGKILL)

    def note_time() -> None:
        with Path(f"{learner}.times").open("a") as file:
            print(time.time(), file=file)

    model = torch.nn.Linear(64, 64)
    optimizer = torch.optim.AdamW(model.parameters())
    reach("join")
    session = decodiloco.join(
        model=model, optimizer=optimizer, steps=STEPS, tokens_per_step=ROWS, split_batches=True
    )
    for step in session.steps():
        loss = model(torch.randn(session.batch_size(ROWS), 64)).square().mean()
        optimizer.zero_grad()
        loss.backward()
        reach("step")
        optimizer.step()
        time.sleep(STEP_SECONDS)
        note_time()
        if step == STEPS - 1:
            reach("end")
        session.step(loss=loss)
    note_time()


if __name__ == "__main__":
    main(*sys.argv[1:])
