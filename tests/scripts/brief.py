"""A script of a second or so, with ways to go wrong: `python -m tests.scripts.brief --help`."""

import argparse
import time
from pathlib import Path

import torch

import decodiloco
from decodiloco.errors import warn
from decodiloco.process.launch import Launch


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--decay", type=float, default=0.0)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--gpus", type=int, default=1, help="a trainer's batch grows with them")
    parser.add_argument("--warns", action="store_true")
    parser.add_argument("--exits", help="this learner, once the file `exit` exists")
    parser.add_argument("--fails", help="this learner, for good")
    options = parser.parse_args()
    learner = Launch.read().learner
    model = torch.nn.Linear(8, 8)
    optimizer = torch.optim.AdamW(model.parameters(), weight_decay=options.decay)
    session = decodiloco.join(
        model=model, optimizer=optimizer, steps=options.steps, tokens_per_step=4 * options.gpus
    )
    print("is main:", session.is_main, flush=True)
    if options.warns:
        warn("a finding")
    with session:
        for taken, _ in enumerate(session.steps()):
            loss = model(torch.randn(4, 8)).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            session.step(loss=loss)
            time.sleep(0.005)  # as a GPU would take
            if session.every(5) and learner == options.exits and Path("exit").exists():
                raise SystemExit(0)
            if learner == options.fails and taken == (5 if Launch.read().check else 20):
                session.step()  # a usage error, which is not restarted
    if session.is_main:
        Path("main.txt").write_text(learner)


if __name__ == "__main__":
    main()
