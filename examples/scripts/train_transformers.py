"""A Trainer: a small Llama on Python's own source. docs/tutorial/your-script.md has its diff."""

import argparse
from pathlib import Path

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

from decodiloco.integrations.transformers import TransformersLearner

parser = argparse.ArgumentParser()
parser.add_argument("--rows", type=int, default=8000)
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--output", default="llama")
args = parser.parse_args()

text = b"".join(map(Path.read_bytes, sorted(Path(argparse.__file__).parent.glob("*.py"))))
rows = [{"input_ids": x, "labels": x} for x in torch.tensor([*text[: args.rows * 64]]).split(64)]
held_out = rows[::10]
del rows[::10]

torch.manual_seed(args.seed)
sizes = {"hidden_size": 128, "intermediate_size": 256, "num_attention_heads": 4}
model = LlamaForCausalLM(LlamaConfig(vocab_size=256, num_hidden_layers=2, **sizes))
arguments = TrainingArguments(
    args.output,
    num_train_epochs=3,
    per_device_train_batch_size=16,
    learning_rate=3e-3,
    warmup_steps=40,
    eval_strategy="epoch",
    seed=args.seed,
    report_to="none",
    use_cpu=not torch.cuda.is_available(),
)
trainer = Trainer(model, arguments, train_dataset=rows, eval_dataset=held_out)
trainer.add_callback(TransformersLearner(trainer, split_batches=True))
trainer.train()
trainer.save_model()
