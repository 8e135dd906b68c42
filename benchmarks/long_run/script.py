"""The script of `benchmarks.long_run`: a tiny model, so that its run merges many times a second.

While the file `hold` exists, a learner stops at its 50th step after a start, and says so by a file.
"""

import os
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import decodiloco

torch.manual_seed(0)
model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(8)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
rows = torch.randn(4096, 8)
loader = DataLoader(TensorDataset(rows), 8, shuffle=True)


def loss_of(batch):
    return nn.functional.mse_loss(model(batch), batch.flip(1))


session = decodiloco.join(model=model, optimizer=optimizer, data=loader, epochs=10_000)
steps = 0
for _, loader in session.epochs():
    for (batch,) in loader:
        loss = loss_of(batch)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        time.sleep(0.005)
        session.step(loss=loss)
        steps += 1
        while steps == 50 and Path("hold").exists():
            Path(f"held-{os.getpid()}").touch()
            time.sleep(0.5)
    session.evaluate(lambda: loss_of(rows[:64]).item())
