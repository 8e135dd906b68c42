"""An Accelerate loop as a learner, of one rank or several.

Start a NATS server and a syncer (docs/reference/scripts.md), then each learner:
python examples/gpt2_accelerate.py examples/gpt2.toml a
"""

import sys

import torch
from accelerate import Accelerator
from tiny_gpt2 import build_dataset, build_model
from torch.utils.data import DataLoader

import decodiloco
from decodiloco.integrations.data import ResumableBatches

config, learner = sys.argv[1:3]
accelerator = Accelerator(gradient_accumulation_steps=4, cpu=not torch.cuda.is_available())
model = build_model()
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
loader = DataLoader(build_dataset(), batch_size=2, shuffle=True)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)

decodiloco.open_run(config, model, exist_ok=True)
with decodiloco.join(config, learner, model, optimizer) as session:
    session.attach(optimizer)
    batches = ResumableBatches(loader, session.slot, session.cursor)
    while not session.finished:
        batch = next(batches)
        with accelerator.accumulate(model):
            loss = model(**batch).loss
            session.record(batch["input_ids"].numel(), loss, batches.cursor)
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
print(f"learner {learner} finished: {session.clock}")
