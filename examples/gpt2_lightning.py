"""A Lightning Trainer as a learner, of one rank or several.

Start a NATS server and a syncer (docs/reference/scripts.md), then each learner:
python examples/gpt2_lightning.py examples/gpt2.toml a
"""

import os
import sys

import lightning
import torch
from tiny_gpt2 import build_dataset, build_model
from torch.utils.data import DataLoader, DistributedSampler

from decodiloco.integrations.lightning import LightningLearner


class LanguageModel(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = build_model()

    def training_step(self, batch):
        return self.model(**batch).loss

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=3e-3)
        warmup = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, step / 50))
        return [optimizer], [{"scheduler": warmup, "interval": "step"}]


def build_loader(slot):
    dataset = build_dataset()
    sampler = DistributedSampler(dataset, trainer.world_size, trainer.global_rank, seed=slot << 20)
    return DataLoader(dataset, batch_size=2, sampler=sampler)


module = LanguageModel()
learner = LightningLearner(*sys.argv[1:3], model=module.model)
trainer = lightning.Trainer(
    callbacks=[learner],
    devices=int(os.environ.get("LOCAL_WORLD_SIZE", 1)),  # set by torchrun
    accumulate_grad_batches=4,
    max_epochs=-1,  # until the run ends
    enable_checkpointing=False,
    logger=False,
)
trainer.fit(module, learner.batches(build_loader))
