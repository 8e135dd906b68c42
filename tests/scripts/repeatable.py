"""A user's script with dropout, shuffling and split batches: `repeatable.py loop|trainer`.

It saves files, its evaluations steer its learning rate, and only its main learner draws samples.
"""

import argparse
import threading
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader

import decodiloco

parser = argparse.ArgumentParser()
parser.add_argument("style")
parser.add_argument("--epochs", type=int, default=8)
parser.add_argument("--row-seconds", type=float, default=0.0)
parser.add_argument("--out", type=Path, default="out")
parser.add_argument("--mislabel", type=int, help="Prints the steps that have this sample.")
parser.add_argument("--break-at", type=int)


class Net(nn.Module):
    def __init__(self, options):
        super().__init__()
        hidden = nn.Linear(8, 32), nn.ReLU(), nn.Dropout(0.1), nn.Linear(32, 32), nn.ReLU()
        self.layers = nn.Sequential(*hidden, nn.Linear(32, 4))
        self.options, self.step = options, 1
        register_optimizer_step_post_hook(lambda *_: setattr(self, "step", self.step + 1))

    def forward(self, x, labels, ids):
        if self.training:
            threading.Event().wait(len(x) * self.options.row_seconds)  # as a GPU would take
            if self.options.mislabel in ids.tolist():
                print(f"the changed label is in step {self.step}")
            if self.step == self.options.break_at:
                breakpoint()
        return {"loss": nn.functional.cross_entropy(self.layers(x), labels)}


def rows(count, mislabel=None):
    inputs = torch.randn(count, 8, generator=torch.Generator().manual_seed(count))
    labels = (inputs[:, :4] * inputs[:, 4:]).argmax(1).tolist()
    return [
        {"x": x, "labels": (labels[n] + (n == mislabel)) % 4, "ids": n}
        for n, x in enumerate(inputs)
    ]


def loop(model, training, validation, options):
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    loader, [held_out] = DataLoader(training, 24, shuffle=True), DataLoader(validation, 256)
    length = {"data": loader, "epochs": options.epochs}
    session = decodiloco.join(model=model, optimizer=optimizer, **length, split_batches=True)
    for _, batches in session.epochs():
        for batch in batches:
            loss = model(**batch)["loss"]
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            session.step(loss=loss)
        result = session.evaluate(lambda: model(**held_out)["loss"].item())
        optimizer.param_groups[0]["lr"] = 0.01 * min(1, result) * (1.05 - session.progress)
        if session.is_main:
            options.out.mkdir(exist_ok=True)
            save_file(model.state_dict() | {"sample": torch.randn(4)}, options.out / "model")


def trainer(model, training, validation, options):
    from transformers import Trainer, TrainingArguments

    from decodiloco.integrations.transformers import TransformersLearner

    arguments = TrainingArguments(
        str(options.out),
        num_train_epochs=options.epochs,
        per_device_train_batch_size=12,
        per_device_eval_batch_size=256,
        gradient_accumulation_steps=2,
        learning_rate=0.01,
        eval_strategy="epoch",
        save_strategy="epoch",
        save_total_limit=1,
        disable_tqdm=True,
        report_to="none",
        use_cpu=True,
    )
    own = Trainer(model, arguments, train_dataset=training, eval_dataset=validation)
    own.add_callback(TransformersLearner(own, split_batches=True))
    own.train()


if __name__ == "__main__":
    given = parser.parse_args()
    torch.manual_seed(0)
    train = {"loop": loop, "trainer": trainer}[given.style]
    train(Net(given), rows(1200, given.mislabel), rows(256), given)
