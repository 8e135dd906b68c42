"""A script with a bug that shows only after a restart. docs/tutorial/incident.md finds it."""

import time

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import decodiloco

STEPS, BATCH = 1200, 128

torch.manual_seed(0)
readings = 100 + 20 * torch.randn(22_000, 32)
labels = ((readings - 100) @ torch.randn(32, 10)).argmax(1)
model = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
opt = torch.optim.AdamW(model.parameters(), 1e-3)


def validate():
    return cross_entropy(model((readings[20_000:] - 100) / 20), labels[20_000:]).item()


mean, std = 0.0, 1.0
session = decodiloco.join(model=model, optimizer=opt, steps=STEPS, tokens_per_step=BATCH, split_batches=True)
for step in session.steps():
    if step == 0:
        mean, std = readings.mean(), readings.std()
    rows = torch.randint(20_000, (session.batch_size(BATCH),))
    x = (readings[rows] - mean) / std
    loss = cross_entropy(model(x), labels[rows])
    opt.zero_grad()
    loss.backward()
    opt.step()
    time.sleep(0.025)  # stands for a larger model
    session.step(loss=loss)
    if session.every(200):
        print(f"step {step}: validation loss {session.evaluate(validate):.3f}")
