"""TRL's DPOTrainer: a model learns to prefer sorted digits to almost sorted ones.

decodiloco up --learners 2 -- python train_dpo.py
"""

import argparse
import os
import random

if "LOCAL_RANK" not in os.environ:  # without torchrun, TRL would spread the model over all GPUs
    os.environ["CUDA_VISIBLE_DEVICES"] = os.getenv("CUDA_VISIBLE_DEVICES", "0").split(",")[0]

import torch
from datasets import Dataset
from peft import LoraConfig
from trl import DPOConfig, DPOTrainer

from decodiloco.integrations.transformers import TransformersLearner

parser = argparse.ArgumentParser()
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M")
parser.add_argument("--rows", type=int, default=4800)
parser.add_argument("--lr", type=float, default=1e-5)
parser.add_argument("--lora", action="store_true")
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--output", default="dpo")
args = parser.parse_args()


def pair(number):
    draw = random.Random(number)
    digits = "".join(draw.choices("0123456789", k=draw.randint(6, 9)))
    right, at = "".join(sorted(digits)), draw.randrange(len(digits))
    wrong = right[:at] + str((int(right[at]) + draw.choice([1, 9])) % 10) + right[at + 1 :]
    return {"prompt": f"{digits} sorted:", "chosen": right, "rejected": wrong}


rows = Dataset.from_list([pair(number) for number in range(256 + args.rows)])
arguments = DPOConfig(
    args.output,
    num_train_epochs=2,
    per_device_train_batch_size=16,
    per_device_eval_batch_size=64,
    learning_rate=args.lr,
    eval_strategy="steps",
    eval_steps=50,
    gradient_checkpointing=False,
    seed=args.seed,
    report_to="none",
    use_cpu=not torch.cuda.is_available(),
    bf16=False,
)
trainer = DPOTrainer(
    args.model,
    args=arguments,
    train_dataset=rows.skip(256),
    eval_dataset=rows.take(256),
    peft_config=LoraConfig(target_modules="all-linear") if args.lora else None,
)
trainer.add_callback(TransformersLearner(trainer, split_batches=True))
trainer.train()
trainer.save_model()
