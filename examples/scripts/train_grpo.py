"""TRL's GRPOTrainer: a model is rewarded for each digit that it sorts into the right place.

decodiloco up --learners 2 -- python train_grpo.py
"""

import argparse
import os
import random

if "LOCAL_RANK" not in os.environ:  # without torchrun, TRL would spread the model over all GPUs
    os.environ["CUDA_VISIBLE_DEVICES"] = os.getenv("CUDA_VISIBLE_DEVICES", "0").split(",")[0]

import torch
from datasets import Dataset
from peft import LoraConfig
from trl import GRPOConfig, GRPOTrainer

from decodiloco.integrations.transformers import TransformersLearner

parser = argparse.ArgumentParser()
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M")
parser.add_argument("--rows", type=int, default=1600)
parser.add_argument("--lr", type=float, default=1e-5)
parser.add_argument("--lora", action="store_true")
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--output", default="grpo")
args = parser.parse_args()


def task(number):
    draw = random.Random(number)
    digits = "".join(draw.choices("0123456789", k=draw.randint(6, 9)))
    return {"prompt": f"{digits} sorted:", "answer": "".join(sorted(digits))}


def right_places(completions, answer, **_):
    pairs = zip(map(str.strip, completions), answer, strict=True)
    return [sum(map(str.__eq__, got, right, strict=False)) / max(len(got), len(right)) for got, right in pairs]


rows = Dataset.from_list([task(number) for number in range(64 + args.rows)])
arguments = GRPOConfig(
    args.output,
    num_train_epochs=1,
    per_device_train_batch_size=32,
    per_device_eval_batch_size=256,
    num_generations=8,
    steps_per_generation=2,
    max_completion_length=12,
    learning_rate=args.lr,
    eval_strategy="steps",
    eval_steps=40,
    gradient_checkpointing=False,
    seed=args.seed,
    report_to="none",
    use_cpu=not torch.cuda.is_available(),
    bf16=False,
)
trainer = GRPOTrainer(
    args.model,
    right_places,
    arguments,
    train_dataset=rows.skip(64),
    eval_dataset=rows.take(64),
    peft_config=LoraConfig(target_modules="all-linear") if args.lora else None,
)
trainer.add_callback(TransformersLearner(trainer, split_batches=True))
trainer.train()
trainer.save_model()
