"""A plain loop with gradient accumulation that resumes its data after a crash.

Start a NATS server and a syncer (docs/reference/scripts.md), then each learner:
python examples/gpt2_loop.py examples/gpt2.toml a
"""

import sys
from itertools import islice

import torch
from tiny_gpt2 import build_dataset, build_model
from torch.utils.data import DataLoader

import decodiloco
from decodiloco.integrations.data import ResumableBatches

config, learner = sys.argv[1:3]
model = build_model()
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
loader = DataLoader(build_dataset(), batch_size=2, shuffle=True)

decodiloco.open_run(config, model, exist_ok=True)
with decodiloco.join(config, learner, model, optimizer) as session:
    session.attach(optimizer)
    batches = ResumableBatches(loader, session.slot, session.cursor)
    while not session.finished:
        for batch in islice(batches, 4):
            loss = model(**batch).loss
            session.record(batch["input_ids"].numel(), loss, batches.cursor)
            (loss / 4).backward()
        optimizer.step()
        optimizer.zero_grad()
print(f"learner {learner} finished: {session.clock}")
