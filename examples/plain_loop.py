"""A custom model with a tied weight and a bf16 layer, trained in a plain loop.

Start a NATS server, then the first learner, which creates the run; then a syncer:
python examples/plain_loop.py examples/plain_loop.toml a        (b, c, ... from other terminals)
decodiloco syncer examples/plain_loop.toml --id s
"""

import sys

import torch
from torch import nn

import decodiloco

config, learner = sys.argv[1:3]
torch.manual_seed(0)
embedding, hidden = nn.Embedding(64, 32), nn.Linear(32, 32, dtype=torch.bfloat16)
head = nn.Linear(32, 64, bias=False)
head.weight = embedding.weight  # tied: one tensor of the run
model = nn.ModuleList([embedding, hidden, head])
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

decodiloco.open_run(config, model, exist_ok=True)
with decodiloco.join(config, learner=learner, model=model, optimizer=optimizer) as session:
    generator = torch.Generator().manual_seed(session.slot)
    while not session.finished:
        text = torch.randint(0, 64, (16,), generator=generator)
        logits = head(torch.relu(hidden(embedding(text).bfloat16())).float())
        loss = nn.functional.cross_entropy(logits, (text + 1) % 64)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        session.step(tokens=text.numel(), loss=loss, cursor=session.clock.step)
    print(f"learner {learner} finished: loss {float(loss.detach()):.3f}, {session.clock}")
