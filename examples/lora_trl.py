"""TRL's SFTTrainer as a learner that trains a LoRA adapter on chats.

Install trl, start a NATS server and a syncer (docs/reference/scripts.md), then each learner:
python examples/lora_trl.py examples/lora_trl.toml a HuggingFaceTB/SmolLM2-135M-Instruct chats.jsonl

Each line of the file is a chat, {"messages": [...]}, whose last answer is trained on.
`decodiloco export examples/lora_trl.toml -o adapter` writes the result.
"""

import os
import sys

if "LOCAL_RANK" not in os.environ:  # without torchrun, TRL would spread the model over all GPUs
    os.environ["CUDA_VISIBLE_DEVICES"] = os.getenv("CUDA_VISIBLE_DEVICES", "0").split(",")[0]

import torch
from datasets import load_dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

from decodiloco.integrations.transformers import TransformersLearner

config, learner, model, path = sys.argv[1:5]
chats = load_dataset("json", data_files=path, split="train").map(
    lambda chat: {"prompt": chat["messages"][:-1], "completion": chat["messages"][-1:]},
    remove_columns="messages",
)
arguments = SFTConfig(
    per_device_train_batch_size=4,
    learning_rate=2e-4,
    lr_scheduler_type="constant",
    max_steps=1_000_000,  # the run ends earlier
    save_strategy="no",
    report_to="none",
    use_cpu=not torch.cuda.is_available(),
    bf16=torch.cuda.is_available() and torch.cuda.is_bf16_supported(including_emulation=False),
)
lora = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")
trainer = SFTTrainer(model, arguments, train_dataset=chats, peft_config=lora)


def answer_tokens(batch):
    """A delta weighs by these. Without it, prompts and padding count too."""
    return int((batch["labels"][:, 1:] != -100).sum())


trainer.add_callback(TransformersLearner(trainer, config, learner, count_tokens=answer_tokens))
trainer.train()
