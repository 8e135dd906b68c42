"""A script whose learners all write one file at their end, and then hold other weights."""

from pathlib import Path

import torch

import decodiloco

if __name__ == "__main__":
    model = torch.nn.Linear(8, 8)
    session = decodiloco.join(model=model, steps=200, tokens_per_step=1)
    for _ in session.steps():
        model.weight.data += 0.001 * torch.randn(8, 8)
        session.step(loss=1.0)
    with Path("turns.txt").open("ab", buffering=0) as file:
        for _ in range(200_000):
            file.write(b"m" if session.is_main else b"s")
    model.weight.data += session.is_main
