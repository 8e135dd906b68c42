"""One learner whose model and optimizer state are sharded by FSDP2.

Start a NATS server and a syncer (docs/reference/scripts.md), then each learner:
torchrun --standalone --nproc-per-node 2 examples/fsdp.py examples/ranks.toml a
"""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import decodiloco

config, learner = sys.argv[1:3]
device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if device == "cuda" else "gloo")

torch.manual_seed(0)
block = nn.Sequential(nn.Linear(32, 128), nn.GELU(), nn.Linear(128, 32))
model = nn.Sequential(nn.Embedding(64, 32), block, nn.Linear(32, 64)).to(device)
fully_shard(block)
fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)  # after sharding

decodiloco.open_run(config, model, exist_ok=True)
with decodiloco.join(config, learner=learner, model=model, optimizer=optimizer) as session:
    step = session.cursor or 0
    while not session.finished:
        generator = torch.Generator().manual_seed(hash((session.slot, dist.get_rank(), step)))
        text = torch.randint(0, 64, (16,), generator=generator).to(device)
        loss = nn.functional.cross_entropy(model(text), (text + 1) % 64)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1
        session.step(tokens=text.numel(), loss=loss, cursor=step)
print(f"learner {learner}, rank {dist.get_rank()} finished: {session.clock}")
dist.destroy_process_group()
