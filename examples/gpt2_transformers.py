"""The Trainer of transformers as a learner, of one rank or several.

Start a NATS server and a syncer (docs/reference/scripts.md), then each learner:
python examples/gpt2_transformers.py examples/gpt2.toml a
"""

import sys

import torch
from tiny_gpt2 import build_dataset, build_model
from transformers import Trainer, TrainingArguments

from decodiloco.integrations.transformers import TransformersLearner

config, learner = sys.argv[1:3]
arguments = TrainingArguments(
    per_device_train_batch_size=2,
    gradient_accumulation_steps=4,
    learning_rate=3e-3,
    lr_scheduler_type="constant_with_warmup",
    warmup_steps=50,
    max_steps=1_000_000,  # the run ends earlier
    save_strategy="no",
    report_to="none",
    use_cpu=not torch.cuda.is_available(),
)
trainer = Trainer(build_model(), arguments, train_dataset=build_dataset())
trainer.add_callback(TransformersLearner(trainer, config, learner))
trainer.train()
