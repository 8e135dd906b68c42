"""Fine-tunes SmolLM2-135M with LoRA on the text of BANKING77's questions, in a plain loop."""

import argparse
import csv
import gzip
import random
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer, get_linear_schedule_with_warmup

import decodiloco

MODEL = "HuggingFaceTB/SmolLM2-135M"
STEPS = 100
BATCH = 8
CONTEXT = 12
# With adapters in the last 8 of 30 layers only, the backward pass is short.
LAYERS = range(22, 30)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, required=True, help="folder with banking77-*.csv.gz")
    parser.add_argument("--lr", type=float, required=True)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()

    torch.manual_seed(options.seed)
    model = lora_model().train()
    loader = DataLoader(questions(options.data, "train", STEPS * BATCH), BATCH, shuffle=True)
    opt = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], options.lr)
    sched = get_linear_schedule_with_warmup(opt, STEPS // 10, STEPS)

    session = decodiloco.join(
        model=model, optimizer=opt, scheduler=sched, data=loader, epochs=1, split_batches=True
    )
    for _, loader in session.epochs():
        for ids in loader:
            loss = cross_entropy(*predict(model, ids))
            opt.zero_grad()
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            opt.step()
            sched.step()
            session.step(loss=loss)
    session.evaluate(validate, model, questions(options.data, "test", 256))


def lora_model():
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32, use_cache=False)
    targets = [f"{kind}_proj" for kind in ("q", "k", "v", "o", "gate", "up", "down")]
    settings = LoraConfig(r=8, lora_alpha=16, target_modules=targets, layers_to_transform=[*LAYERS])
    return get_peft_model(model, settings)


def predict(model, ids):
    """The logits of each next token, and that token."""
    return model(ids[:, :-1]).logits.flatten(0, 1), ids[:, 1:].flatten()


@torch.no_grad()
def validate(model, validation):
    model.eval()
    losses, hits = [], []
    for ids in validation.split(32):
        logits, targets = predict(model, ids)
        losses.append(cross_entropy(logits, targets, reduction="none"))
        hits.append(logits.argmax(1) == targets)
    loss = torch.cat(losses).mean().item()
    print(f"final loss {loss:.4f} accuracy {torch.cat(hits).float().mean():.4f}")
    return loss


def questions(folder, part, count):
    """The first tokens of `count` questions that are long enough to need no padding."""
    with gzip.open(folder / f"banking77-{part}.csv.gz", "rt", encoding="utf-8") as file:
        texts = [row["text"].strip() for row in csv.DictReader(file)]
    rows = AutoTokenizer.from_pretrained(MODEL)(texts).input_ids
    rows = [ids[: CONTEXT + 1] for ids in rows if len(ids) > CONTEXT]
    return torch.tensor(random.Random(0).sample(rows, count))


if __name__ == "__main__":
    main()
