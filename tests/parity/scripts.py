"""Six users' scripts, converted by the README's lines: `python scripts.py NAME [OPTIONS]`.

Each returns its final validation loss. Under torchrun, `gpt`, `trainer` and `lora` use DDP.
"""

import argparse
import copy
import gzip
import math
import os
import tempfile
import threading
import time
from dataclasses import dataclass, fields
from functools import cache
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, TensorDataset

import decodiloco

DATA = Path(__file__).parents[2] / "runs/study-data"
CONTEXT = 64
RANK, RANKS = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))


@dataclass
class Options:
    """`length` and `lr` are factors. A step on the whole batch lasts at least `step_seconds`."""

    seed: int = 0
    length: float = 1.0
    width: int = 64
    layers: int = 2
    batch: int = 16
    lr: float = 1.0
    step_seconds: float = 0.0
    rows: int = 0  # of this rank of `gpt` under DDP; by default an equal part
    powersgd: int = 0  # the rank of its compressed gradients

    def pace(self, began, fraction):
        """Sleeps as a full GPU would compute: in proportion to this fraction of the batch."""
        if self.step_seconds:
            threading.Event().wait(began + fraction * self.step_seconds - time.monotonic())


def gpt(options):
    """A loop that draws its own batches and sets its own rate, as nanoGPT does."""
    training, validation = text("python")
    torch.manual_seed(options.seed)
    model, steps = Gpt(options.width, options.layers), round(1000 * options.length)
    optimizer = torch.optim.AdamW(model.parameters(), 4e-3 * options.lr, (0.9, 0.99), fused=True)
    trained, batch = model, options.rows or options.batch // RANKS
    if RANKS > 1:
        trained = _under_ddp(model, options.powersgd)
        torch.manual_seed(options.seed + 1000 * RANK)
    length = {"steps": steps, "tokens_per_step": batch * CONTEXT}
    session = decodiloco.join(model=model, optimizer=optimizer, **length, split_batches=True)
    for step in session.steps():
        began, rows = time.monotonic(), session.batch_size(batch)
        optimizer.param_groups[0]["lr"] = 4e-3 * options.lr * schedule(step / steps)
        loss = trained(training[torch.randint(len(training), (rows,))])
        optimizer.zero_grad()
        (loss * (batch * RANKS / options.batch)).backward()  # DDP weighs all ranks alike
        nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=True)
        optimizer.step()
        options.pace(began, rows / options.batch)
        session.step(loss=loss)
    with torch.no_grad():
        return session.evaluate(lambda: model(validation).item())


def trainer(options):
    """Pre-trains a Llama with 4 accumulated batches."""
    model = llama(options.seed, options.width, options.layers)
    return _train(options, model, steps=600, accumulated=4)


def lora(options):
    """Fine-tunes a Llama that knows C++ on Python."""
    import peft

    model = llama(options.seed)
    model.load_state_dict(pretrained())
    torch.manual_seed(options.seed)
    settings = peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear")
    settings.task_type = "CAUSAL_LM"
    return _train(options, peft.get_peft_model(model, settings), steps=240, accumulated=1)


def conv(options):
    """Three convolutions with BatchNorm, under SGD."""
    training, (images, labels) = fashion_mnist("train", 20_000), fashion_mnist("t10k", 10_000)
    torch.manual_seed(options.seed)
    model = nn.Sequential()
    for before, after in ((1, 16), (16, 32), (32, 64)):
        layer = nn.Conv2d(before, after, 3, stride=2, padding=1, bias=False)
        model.extend([layer, nn.BatchNorm2d(after), nn.ReLU()])
    model.extend([nn.Flatten(), nn.Linear(64 * 4 * 4, 10)])
    optimizer = torch.optim.SGD(
        model.parameters(), 0.03 * options.lr, momentum=0.9, weight_decay=5e-4
    )
    loader = DataLoader(TensorDataset(*training), 64, shuffle=True)
    session = _loop(options, model, optimizer, loader, 2, lambda x, y: cross_entropy(model(x), y))
    with torch.no_grad():
        return session.evaluate(lambda: cross_entropy(model.eval()(images), labels).item())


def diffusion(options):
    """Predicts the noise in images of 14 by 14. It prints the loss of its EMA too."""
    parts = fashion_mnist("train", 12_800), fashion_mnist("t10k", 4000)
    training, validation = (nn.functional.avg_pool2d(images, 2) for images, _ in parts)
    torch.manual_seed(options.seed)
    model = Denoiser()
    average, optimizer = (
        copy.deepcopy(model),
        torch.optim.AdamW(model.parameters(), 4e-3 * options.lr),
    )

    def loss_of(images):
        for mean, parameter in zip(average.parameters(), model.parameters(), strict=True):
            mean.data.lerp_(parameter.data, 0.02)
        return model(images)

    @torch.no_grad()
    def validate(net):
        return net(validation, torch.Generator().manual_seed(0)).item()

    loader = DataLoader(TensorDataset(training), 32, shuffle=True)
    session = _loop(options, model, optimizer, loader, 2, loss_of)
    print("loss of the EMA", validate(average))
    return session.evaluate(validate, model)


def factorization(options):
    """Synthetic ratings of rank 8 with noise. A few of the items have most of them."""
    torch.manual_seed(0)
    users = torch.randint(1000, (110_000,))
    items = torch.multinomial(1 / torch.arange(20.0, 1020), len(users), replacement=True)
    tastes, traits = torch.randn(2, 1000, 8) / torch.arange(1, 9) ** 0.25
    ratings = 0.6 * (tastes[users] * traits[items]).sum(1) + 0.5 * torch.randn(len(users))
    data = TensorDataset(users, items, ratings)
    torch.manual_seed(options.seed)
    model = nn.ModuleList(nn.Embedding(1000, 16) for _ in range(2))
    for table in model:
        nn.init.normal_(table.weight, std=0.1)
    optimizer = torch.optim.AdamW(model.parameters(), 0.02 * options.lr, weight_decay=0.05)

    def loss_of(user, item, rating):
        return mse_loss((model[0](user) * model[1](item)).sum(1), rating)

    loader = DataLoader(TensorDataset(*data[10_000:]), 512, shuffle=True)
    session = _loop(options, model, optimizer, loader, 4, loss_of)
    return session.evaluate(lambda: loss_of(*data[:10_000]).item())


SCRIPTS = {each.__name__: each for each in (trainer, gpt, conv, lora, diffusion, factorization)}


def _under_ddp(model, powersgd):
    from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as hooks

    torch.distributed.init_process_group("gloo")
    if not powersgd:
        return nn.parallel.DistributedDataParallel(model)
    trained = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=100)  # fewest round trips
    state = hooks.PowerSGDState(None, powersgd, start_powerSGD_iter=2)
    trained.register_comm_hook(state, hooks.powerSGD_hook)
    return trained


def _loop(options, model, optimizer, loader, epochs, loss_of):
    epochs *= options.length
    scheduler = LambdaLR(optimizer, lambda step: schedule(step / (epochs * len(loader))))
    given = {"scheduler": scheduler, "data": loader, "epochs": epochs}
    session = decodiloco.join(model=model, optimizer=optimizer, **given, split_batches=True)
    for _, batches in session.epochs():
        for batch in batches:
            began, loss = time.monotonic(), loss_of(*batch)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            scheduler.step()
            options.pace(began, len(batch[0]) / loader.batch_size)
            session.step(loss=loss)
    return session


def _train(options, model, steps, accumulated):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from decodiloco.integrations.transformers import TransformersLearner

    class Pace(TrainerCallback):
        def on_step_begin(self, *_, **given):
            self.began, rows[:] = time.monotonic(), []

        def on_optimizer_step(self, *_, **given):
            options.pace(self.began, sum(rows) / options.batch)

    rows, steps = [], round(steps * options.length)
    model.get_input_embeddings().register_forward_pre_hook(lambda _, ids: rows.append(len(ids[0])))
    training, validation = (
        [{"input_ids": x, "labels": x} for x in part] for part in text("python")
    )
    with tempfile.TemporaryDirectory() as folder:
        arguments = TrainingArguments(
            folder,
            max_steps=steps,
            per_device_train_batch_size=options.batch // max(accumulated, RANKS),
            per_device_eval_batch_size=64,
            gradient_accumulation_steps=max(1, accumulated // RANKS),
            learning_rate=4e-3 * options.lr,
            warmup_steps=steps // 20,
            eval_strategy="steps",
            eval_steps=steps,
            save_strategy="no",
            seed=options.seed,
            disable_tqdm=True,
            report_to="none",
            use_cpu=True,
            ddp_find_unused_parameters=False,
        )
        data = {"train_dataset": training, "eval_dataset": validation}
        trainer = Trainer(model, arguments, callbacks=[Pace()], **data)
        trainer.add_callback(TransformersLearner(trainer, split_batches=True))
        trainer.train()
    return [each["eval_loss"] for each in trainer.state.log_history if "eval_loss" in each][-1]


def schedule(done):
    """A warm-up of 5 %, and a cosine."""
    return min(0.02 + 20 * done, 0.51 + 0.49 * math.cos(math.pi * done))


class Gpt(nn.Module):
    def __init__(self, width, layers):
        super().__init__()
        self.tokens, self.places = nn.Embedding(128, width), nn.Embedding(CONTEXT, width)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(width, 4, 4 * width, 0.0, batch_first=True, norm_first=True)
            for _ in range(layers)
        )
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 128))
        for matrix in (each for each in self.parameters() if each.ndim > 1):
            nn.init.normal_(matrix, std=0.02)

    def forward(self, ids):
        x = self.tokens(ids[:, :-1]) + self.places.weight
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        for layer in self.layers:
            x = layer(x, mask, is_causal=True)
        return cross_entropy(self.head(x).flatten(0, 1), ids[:, 1:].flatten())


class Denoiser(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Conv2d(1, 16, 3, padding=1), nn.Conv2d(16, 1, 3, padding=1)
        self.time = nn.Linear(8, 16)
        down = nn.Conv2d(16, 32, 3, 2, 1), nn.GroupNorm(4, 32), nn.SiLU()
        up = nn.Conv2d(32, 32, 3, padding=1), nn.SiLU(), nn.ConvTranspose2d(32, 16, 2, 2)
        self.inner = nn.Sequential(nn.SiLU(), *down, *up)

    def forward(self, images, generator=None):
        angle = torch.rand(len(images), 1, 1, 1, generator=generator) * math.pi / 2
        noise = torch.randn(images.shape, generator=generator)
        x = self.first(angle.cos() * images + angle.sin() * noise)
        x = x + self.time(torch.cos(angle * torch.arange(1, 9))).movedim(3, 1)
        return mse_loss(self.last(nn.functional.silu(x + self.inner(x))), noise)


def llama(seed, width=64, layers=2):
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(seed)
    sizes = {"hidden_size": width, "intermediate_size": width * 11 // 4, "vocab_size": 128}
    shape = {"num_hidden_layers": layers, "num_attention_heads": width // 32}
    return LlamaForCausalLM(LlamaConfig(**sizes, **shape, use_cache=False))


def pretrained():
    if not (path := DATA / "llama-of-c++.safetensors").exists():
        model, (training, _) = llama(0), text("C++")
        optimizer = torch.optim.AdamW(model.parameters())
        for step in range(1000):
            optimizer.param_groups[0]["lr"] = 4e-3 * schedule(step / 1000)
            ids = training[torch.randint(len(training), (16,))]
            model(ids, labels=ids).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        DATA.mkdir(parents=True, exist_ok=True)
        save_file(model.state_dict(), path)
    return load_file(path)


@cache
def text(kind):
    """Rows of characters to train on, and others."""
    files = Path(os.__file__).parent.glob("[a-m]*.py")
    if kind == "C++":
        files = Path(torch.__file__).with_name("include").glob("c10/**/*.h")
    payload = bytearray(b"".join(map(Path.read_bytes, sorted(files))))
    rows = torch.frombuffer(payload, dtype=torch.uint8).unfold(0, CONTEXT + 1, CONTEXT + 1)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))].long() % 128
    return rows[384:], rows[:384]


@cache
def fashion_mnist(part, count):
    images, labels = (
        torch.frombuffer(bytearray(gzip.decompress(file.read_bytes())), dtype=torch.uint8)
        for file in sorted(DATA.glob(f"fashion-mnist/{part}-*.gz"))
    )
    return (images[16:].view(-1, 1, 28, 28)[:count] - 73.0) / 90.0, labels[8:][:count].long()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("name", choices=SCRIPTS)
    for each in fields(Options):
        parser.add_argument(f"--{each.name}", type=each.type, default=each.default)
    given = vars(parser.parse_args())
    print("final loss", SCRIPTS[given.pop("name")](Options(**given)))
