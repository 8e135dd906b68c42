"""`python -m tests.support.endless_script [INVITATION]`: a user's loop that outlasts any test."""

import sys

import torch

import decodiloco

if __name__ == "__main__":
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    session = decodiloco.join(
        *sys.argv[1:], model=model, optimizer=optimizer, steps=10**8, tokens_per_step=8
    )
    for _ in session.steps():
        loss = (model(torch.randn(8, 4)) - 1).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        session.step(loss=loss)
