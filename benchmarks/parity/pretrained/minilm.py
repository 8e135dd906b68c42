"""Fine-tunes MiniLM to classify the questions of BANKING77, with the Trainer of transformers."""

import argparse
import csv
import gzip
import os
from pathlib import Path

from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    Trainer,
    TrainingArguments,
    set_seed,
)

from decodiloco.integrations.transformers import TransformersLearner

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
TOKENS_MAX = 16


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, required=True, help="folder with banking77-*.csv.gz")
    parser.add_argument("--lr", type=float, required=True)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--steps", type=int, default=150)
    options = parser.parse_args()

    set_seed(options.seed)
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    arguments = TrainingArguments(
        "output",
        max_steps=options.steps,
        per_device_train_batch_size=32 // int(os.environ.get("WORLD_SIZE", "1")),
        per_device_eval_batch_size=64,
        learning_rate=options.lr,
        warmup_steps=options.steps // 10,
        seed=options.seed,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
        ddp_find_unused_parameters=False,
    )
    trainer = Trainer(
        AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=77),
        arguments,
        train_dataset=banking77(options.data, "train", tokenizer),
        eval_dataset=banking77(options.data, "test", tokenizer),
        processing_class=tokenizer,
        compute_metrics=accuracy,
    )
    trainer.add_callback(TransformersLearner(trainer, split_batches=True))
    trainer.train()
    metrics = trainer.evaluate()
    print(f"final loss {metrics['eval_loss']:.4f} accuracy {metrics['eval_accuracy']:.4f}")


def accuracy(output):
    return {"accuracy": (output.predictions.argmax(1) == output.label_ids).mean()}


def banking77(folder, part, tokenizer):
    with gzip.open(folder / f"banking77-{part}.csv.gz", "rt", encoding="utf-8") as file:
        rows = list(csv.DictReader(file))
    categories = sorted({row["category"] for row in rows})
    return [
        {
            **tokenizer(row["text"], truncation=True, max_length=TOKENS_MAX),
            "label": categories.index(row["category"]),
        }
        for row in rows
    ]


if __name__ == "__main__":
    main()
