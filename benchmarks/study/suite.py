"""The models on which defaults are chosen, each as its user would train it on one machine."""

from __future__ import annotations

import copy
import gzip
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import accumulate
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from benchmarks.study.suite_cases import KINDS
from decodiloco.config import ModelConfig, TrainingConfig
from decodiloco.config.rate_schedule import lr_fraction
from decodiloco.training.gpt import build_gpt
from decodiloco.training.optimizer import build_optimizer
from decodiloco.training.text.corpus import read_corpus
from streams.errors import UsageError

DATA = Path(__file__).parents[2] / "runs/study-data"
CONTEXT, NOVELS, PASSAGE_BYTES = 64, 40, 20_000
WARMUP_SHARE, SCHEDULE = 0.03, "linear"
HELD_OUT_BATCHES, BASE_STEPS = 16, 1500

Draw = Callable[[np.random.Generator, int, bool], tuple[Tensor, Tensor]]
"""Inputs and targets of so many samples, held out or not."""


@dataclass(frozen=True)
class Task:
    """`batch` is that of one machine, and `rate` within a factor of two of its best."""

    build: Callable[[], nn.Module]
    draw: Draw
    optimizer: str
    rate: float
    batch: int
    steps: int
    has_constant_rate: bool = False  # it ignores the rate that a schedule gives
    kinds: tuple[str, ...] = ()  # of text, if each learner has its own

    def of_learner(self, slot: int) -> Task:
        return replace(self, draw=partial(_windows, self.kinds[slot])) if self.kinds else self

    def model(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return self.build()

    def optimizer_of(self, model: nn.Module) -> torch.optim.Optimizer:
        if self.optimizer == "muon":
            settings = TrainingConfig(optimizer="muon", betas=(0.8, 0.99), weight_decay=0.02)
            return build_optimizer(model, settings)
        trained = [each for each in model.parameters() if each.requires_grad]
        if self.optimizer == "sgd":
            return torch.optim.SGD(trained, self.rate, momentum=0.9, weight_decay=5e-4)
        groups = [
            {"params": [each for each in trained if each.ndim > 1], "weight_decay": 0.1},
            {"params": [each for each in trained if each.ndim < 2], "weight_decay": 0.0},
        ]
        return torch.optim.AdamW(groups, self.rate, (0.9, 0.99), fused=True)

    def step(self, model, optimizer, draws: np.random.Generator, batch: int, rate: float) -> float:
        for group in optimizer.param_groups:
            group["lr"] = self.rate if self.has_constant_rate else rate
        loss = _loss(model, *self.draw(draws, batch, False))
        loss.backward()
        if self.optimizer != "sgd":
            trained = [each for group in optimizer.param_groups for each in group["params"]]
            nn.utils.clip_grad_norm_(trained, 1.0, foreach=True)
        optimizer.step()
        optimizer.zero_grad()
        return loss.item()

    @torch.no_grad()
    def held_out_loss(self, model: nn.Module) -> float:
        draws = np.random.default_rng(0)
        batches = (self.draw(draws, 16 * self.batch, True) for _ in range(HELD_OUT_BATCHES))
        return sum(_loss(model, *batch).item() for batch in batches) / HELD_OUT_BATCHES

    def train_alone(self, seed: int, batches: Sequence[int], rate: float) -> nn.Module:
        """A plain loop. With the batches of all learners, it is data parallelism."""
        model, draws = self.model(seed), np.random.default_rng([seed, 0])
        optimizer = self.optimizer_of(model)
        for done, batch in zip(accumulate(batches, initial=0), batches, strict=False):
            share = lr_fraction(done / sum(batches), WARMUP_SHARE, SCHEDULE)
            self.step(model, optimizer, draws, batch, rate * share)
        return model


def _loss(model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
    output = model(inputs)
    return cross_entropy(getattr(output, "logits", output).flatten(0, -2), targets.flatten())


def _files(folder: str, pattern: str, count: int) -> list[Path]:
    found = sorted((DATA / folder).glob(pattern))[:count]
    if len(found) < count:
        raise UsageError(
            f"{DATA / folder} needs {count} files {pattern}; docs/explanation/study.md#method says "
            "where they are published"
        )
    return found


@cache
def _texts(kind: str) -> tuple[np.ndarray, np.ndarray]:
    if kind == "code":
        corpus = read_corpus(TrainingConfig(), CONTEXT)
        return corpus.training, corpus.held_out
    if kind == "C++":
        headers = sorted((Path(torch.__file__).parent / "include/c10").rglob("*.h"))
        text = b"".join(file.read_bytes() for file in headers)
    elif kind == "numbers":
        rows = _fashion_mnist("t10k")[0][:1000].view(-1, 28).tolist()
        text = "\n".join(",".join(map(str, row)) for row in rows).encode()
    else:
        text = b"".join(file.read_bytes() for file in _files("novels", "*.txt", NOVELS))
    is_held = np.arange(len(text)) // PASSAGE_BYTES % 16 == 0
    return np.frombuffer(text, np.uint8)[~is_held], np.frombuffer(text, np.uint8)[is_held]


def _windows(kind: str, draws: np.random.Generator, count: int, is_held: bool):
    text = _texts(kind)[is_held]
    starts = draws.integers(len(text) - CONTEXT, size=(count, 1))
    windows = torch.from_numpy(text[starts + np.arange(CONTEXT + 1)]).long()
    return windows[:, :-1], windows[:, 1:]


def _all_kinds(draws: np.random.Generator, count: int, is_held: bool):
    parts = (_windows(kind, draws, count // len(KINDS), is_held) for kind in KINDS)
    return tuple(map(torch.cat, zip(*parts, strict=True)))


@cache
def _fashion_mnist(part: str) -> tuple[Tensor, Tensor]:
    images, labels = (
        torch.frombuffer(bytearray(gzip.decompress(file.read_bytes())), dtype=torch.uint8)
        for file in _files("fashion-mnist", f"{part}-*.gz", 2)
    )
    return images[16:].view(-1, 1, 28, 28), labels[8:].long()


def _images(draws: np.random.Generator, count: int, is_held: bool):
    images, labels = _fashion_mnist("t10k" if is_held else "train")
    chosen = draws.integers(len(labels), size=count)
    return (images[chosen] - 73.0) / 90.0, labels[chosen]


def _decoder(width: int = 64, layers: int = 2) -> nn.Module:
    shape = {"width": width, "layers": layers, "heads": width // 32, "context": CONTEXT}
    return build_gpt(ModelConfig(**shape, tied=True, seed=torch.initial_seed()))


def _llama() -> nn.Module:
    from transformers import LlamaConfig, LlamaForCausalLM

    return LlamaForCausalLM(
        LlamaConfig(
            vocab_size=256,
            hidden_size=64,
            intermediate_size=176,
            num_hidden_layers=2,
            num_attention_heads=2,
            use_cache=False,
        )
    )


def _mixtral() -> nn.Module:
    """Without a balancing loss, so that each kind of text leaves some experts idle."""
    from transformers import MixtralConfig, MixtralForCausalLM

    sizes = {"vocab_size": 256, "hidden_size": 64, "intermediate_size": 48, "num_hidden_layers": 2}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
    return MixtralForCausalLM(MixtralConfig(**sizes, **heads, num_local_experts=8, use_cache=False))


@cache
def _base() -> nn.Module:
    with torch.random.fork_rng():
        return TASKS["llama"].train_alone(0, [16] * BASE_STEPS, TASKS["llama"].rate)


def _pretrained() -> nn.Module:
    return copy.deepcopy(_base())


def _adapter() -> nn.Module:
    import peft

    settings = peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear")
    return peft.get_peft_model(_pretrained(), settings)


def _convolutional() -> nn.Module:
    layers = []
    for before, after in ((1, 16), (16, 32), (32, 64)):
        norm = nn.BatchNorm2d(after, track_running_stats=False)
        layers += [nn.Conv2d(before, after, 3, stride=2, padding=1, bias=False), norm, nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(64 * 4 * 4, 10))


def _perceptron() -> nn.Module:
    hidden = nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU()
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(128, 10))


_code, _prose = partial(_windows, "code"), partial(_windows, "prose")

TASKS = {
    "decoder": Task(_decoder, _code, "adamw", 0.004, 4, 1000),
    "llama": Task(_llama, _prose, "adamw", 0.004, 4, 1000),
    "muon": Task(_decoder, _code, "muon", 0.016, 4, 2000),
    "large": Task(partial(_decoder, 256, 4), _code, "adamw", 0.001, 4, 500),
    "conv": Task(_convolutional, _images, "sgd", 0.02, 32, 480),
    "mlp": Task(_perceptron, _images, "adamw", 0.002, 32, 480),
    "tuning": Task(_pretrained, _code, "adamw", 0.004, 4, 240),
    "experts": Task(_mixtral, _all_kinds, "adamw", 0.004, 4, 600, kinds=KINDS),
    "lora": Task(_adapter, _code, "adamw", 0.004, 4, 240),
}
