"""A user's script in three styles: `python -m tests.scripts.tiny STYLE [FAULT]`.

It writes the samples and the rate of each step to ID.jsonl, and its model to ID.safetensors.
"""

import json
import multiprocessing
import os
import signal
import sys
import time
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader

import decodiloco
from streams.errors import UsageError

SAMPLES, BATCH, EPOCHS, RATE = 800, 8, 3, 0.02
STEPS = EPOCHS * SAMPLES // BATCH


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(
            nn.Linear(4, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 1)
        )
        self.on_batch = lambda ids: None

    def forward(self, x, labels, ids):
        if self.training:
            self.on_batch(ids.tolist())
        return {"loss": (self.layers(x)[:, 0] - labels).square().mean()}


def rows(count):
    inputs = torch.randn(count, 4, generator=torch.Generator().manual_seed(count))
    return [{"x": x, "labels": x.abs().sum() - 3, "ids": n} for n, x in enumerate(inputs)]


def held_out_loss(model):
    return model(**next(iter(DataLoader(rows(64), 64))))["loss"].item()


def linear_decay(optimizer, steps=STEPS):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)


def loop(model, optimizer):
    data, scheduler = DataLoader(rows(SAMPLES), BATCH, shuffle=True), linear_decay(optimizer)
    session = decodiloco.join(
        model=model, optimizer=optimizer, scheduler=scheduler, data=data, epochs=EPOCHS
    )
    for _, loader in session.epochs():
        for number, batch in enumerate(loader):
            loss = model(**batch)["loss"]
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            scheduler.step()
            session.step(loss=loss)
            if "stops" in sys.argv and number == 19:
                break
        session.evaluate(held_out_loss, model)
    child = multiprocessing.get_context("fork").Process(
        target=signal.raise_signal, args=[signal.SIGTERM]
    )
    child.start()
    child.join()
    assert child.exitcode == -signal.SIGTERM, "a pool could not end its processes"
    if session.finished and session.is_main:
        with Path("main.txt").open("a") as file:
            print(os.environ["DECODILOCO_LEARNER"], file=file)
    if session.finished:
        with pytest.raises(UsageError, match="trains a second time"):
            decodiloco.join(model=model, optimizer=optimizer)


def transformers(model, optimizer):
    from transformers import Trainer, TrainingArguments

    from decodiloco.integrations.transformers import TransformersLearner

    options = {"eval_strategy": "epoch", "report_to": "none", "use_cpu": True}
    options["gradient_accumulation_steps"] = 2 if "accumulates" in sys.argv else 1
    arguments = TrainingArguments("out", per_device_train_batch_size=BATCH, **options)
    data = {"train_dataset": rows(SAMPLES), "eval_dataset": rows(64)}
    trainer = Trainer(model, arguments, optimizers=(optimizer, None), **data)
    trainer.add_callback(TransformersLearner(trainer))
    trainer.train()


def lightning(model, optimizer):
    from lightning import LightningModule, Trainer

    from decodiloco.integrations.lightning import LightningLearner

    class Module(LightningModule):
        def training_step(self, batch):
            return model(**batch)

        def validation_step(self, batch):
            self.log("val_loss", model(**batch)["loss"])

        def configure_optimizers(self):
            scheduler = linear_decay(optimizer, self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    module = Module()
    module.net = model
    trainer = Trainer(max_epochs=EPOCHS, callbacks=[LightningLearner(model=model)])
    trainer.fit(module, DataLoader(rows(SAMPLES), BATCH, shuffle=True), DataLoader(rows(64), 64))


def main(style, fault=""):
    torch.manual_seed(0)
    model, learner = Net(), os.environ["DECODILOCO_LEARNER"]
    optimizer, log = torch.optim.Adam(model.parameters(), RATE), Path(f"{learner}.jsonl")

    assert (fault, learner) != ("broken", "b"), "its GPU has fallen off the bus"

    def on_batch(ids):
        assert fault != "raises", "a mistake in the script"
        with log.open("a") as file:
            print(json.dumps([ids, optimizer.param_groups[0]["lr"]]), file=file)
        if (fault, learner) == ("dies", "b") and log.read_text().count("\n") == 30:
            signal.raise_signal(signal.SIGKILL)
        time.sleep(0.03)  # as a GPU would take

    model.on_batch = on_batch
    {"loop": loop, "transformers": transformers, "lightning": lightning}[style](model, optimizer)
    save_file(model.state_dict(), f"{learner}.safetensors")


if __name__ == "__main__":
    main(*sys.argv[1:3])
