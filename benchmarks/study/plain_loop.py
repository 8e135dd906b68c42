"""Synchronous DiLoCo in a plain loop, with the product's codecs and the paper's outer step."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from decodiloco.config import RunConfig
from decodiloco.config.rate_schedule import lr_fraction
from decodiloco.config.recipe import with_recipe
from decodiloco.config.resolving import with_defaults
from decodiloco.exact import Floats
from decodiloco.learner.machine.residuals import EncodedResidual
from decodiloco.learner.tensors.delta import encode_delta
from decodiloco.merge import merge_tensor, outer_step
from decodiloco.store.formats.codecs import LOSSLESS, decode, encode, tensor_codec
from decodiloco.training.evaluation import even_windows, mean_loss
from decodiloco.training.gpt import build_gpt
from decodiloco.training.optimizer import build_optimizer
from decodiloco.training.ranks import Ranks
from decodiloco.training.text.corpus import read_corpus
from decodiloco.training.trainer import train_on_batch
from tests.support.copies import copy_with_delta

PRETRAINED = "distilbert/distilgpt2"
PRETRAINED_TEXT_BYTES = 1 << 20

Observe = Callable[[str, Floats], None]
"""Gets "delta" or "step" and a tensor before it is coded."""


@dataclass(frozen=True, slots=True)
class Task:
    """A model, its settings and its tokens."""

    model: nn.Module
    run: RunConfig
    steps: int
    training: NDArray[Any]
    held_out: NDArray[Any]


INNER_OPTIMIZERS = {
    "Muon": {"outer.lr": 0.45, "outer.momentum": 0.7},
    "AdamW": {"training.optimizer": "adamw", "training.lr": 0.004},
}
DECODER = {
    "learners_min": 4,
    "model.width": 64,
    "model.layers": 2,
    "model.heads": 2,
    "model.context": 64,
    "model.tied": True,
    "training.recipe": "auto",
    "training.batch_sequences": 8,
    "training.evaluate_tokens": 32768,
    "codecs.delta": "fp32",
    "outer.lr": 0.7,
    "outer.momentum": 0.5,
}


def decoder_task(settings: dict[str, Any], steps: int, seed: int = 0) -> Task:
    """The small byte decoder with the recipe, and these settings by dotted key."""
    values = {**DECODER, "end.tokens": steps * 32 * 64, "model.seed": seed, **settings}
    run = with_recipe(with_defaults(RunConfig(name="plain"), values))
    corpus = read_corpus(run.training, run.model.context)
    return Task(build_gpt(run.model), run, steps, corpus.training, corpus.held_out)


def pretrained_task(codec: str, steps: int) -> Task:
    """distilgpt2 without dropout on the same text: 2 learners, each with 2 sequences of 64."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    settings = {
        "learners_min": 2,
        "inner_steps": 4,
        "codecs.delta": codec,
        "training.optimizer": "adamw",
        "training.lr": 0.0002,
        "training.batch_sequences": 2,
        "training.evaluate_tokens": 4096,
    }
    task = decoder_task(settings, steps)
    tokenizer = AutoTokenizer.from_pretrained(PRETRAINED)

    def tokens(text: NDArray[Any]) -> NDArray[Any]:
        passages = even_windows(text, 4096, PRETRAINED_TEXT_BYTES).tobytes()
        return np.array(tokenizer(passages.decode(errors="ignore"), verbose=False).input_ids)

    model = AutoModelForCausalLM.from_pretrained(PRETRAINED).eval()
    return replace(
        task, model=model, training=tokens(task.training), held_out=tokens(task.held_out)
    )


class PlainLoop:
    """All learners offer the whole model every H steps and adopt the new version at once."""

    def __init__(self, task: Task, observe: Observe = lambda *_: None) -> None:
        self._task, self._run, self._observe = task, task.run, observe
        self.learners = [copy.deepcopy(task.model) for _ in range(task.run.learners_min)]
        self.optimizers = [build_optimizer(each, task.run.training) for each in self.learners]
        named = task.model.named_parameters()
        self._version = {name: each.detach().numpy() for name, each in named if each.requires_grad}
        self._momentum = {name: np.zeros_like(array) for name, array in self._version.items()}
        self._patch_residual = copy.deepcopy(self._momentum)
        self._delta_residuals: dict[tuple[int, str], EncodedResidual] = {}

    def loss(self) -> float:
        """The held-out loss of the newest version."""
        tokens, context = self._run.training.evaluate_tokens, self._run.model.context
        return mean_loss(self._task.model, even_windows(self._task.held_out, context, tokens), 16)

    def train(self) -> Iterator[int]:
        """Yields the number of each version once the learners have adopted it."""
        training, steps, text = self._run.training, self._task.steps, self._task.training
        draws, window = np.random.default_rng(self._run.model.seed), self._run.model.context + 1
        for step in range(1, steps + 1):
            share = lr_fraction((step - 1) / steps, training.warmup_share, training.schedule)
            for learner, optimizer in zip(self.learners, self.optimizers, strict=True):
                for group in optimizer.param_groups:
                    group["lr"] = training.lr * share
                starts = draws.integers(len(text) - window, size=(training.batch_sequences, 1))
                batch = torch.from_numpy(text[starts + np.arange(window)].astype(np.int64))
                train_on_batch(learner, optimizer, batch, training, Ranks(batch.device))
            if step % self._run.inner_steps == 0 or step == steps:
                for name in self._version:
                    self._merge(name)
                yield -(-step // self._run.inner_steps)

    def _merge(self, name: str) -> None:
        version = self._version[name]
        live = [learner.get_parameter(name).detach().numpy() for learner in self.learners]
        deltas = [self._send(index, name, version - own) for index, own in enumerate(live)]
        stepped = self._step(name, deltas)
        for array in live:
            array[...] = stepped

    def _step(self, name: str, deltas: list[Floats]) -> Floats:
        version = self._version[name]
        gradient = merge_tensor(deltas, [1] * len(deltas), "radial")
        stepped, self._momentum[name] = outer_step(
            version, self._momentum[name], gradient, *self._run.outer.lr_and_momentum
        )
        self._observe("step", stepped - version)
        if self._run.codecs.fragment != LOSSLESS:
            wanted = stepped - version + self._patch_residual[name]
            patch = round_trip(wanted, self._run.codecs.fragment)
            stepped, self._patch_residual[name] = version + patch, wanted - patch
        version[...] = stepped
        return version

    def _send(self, learner: int, name: str, delta: Floats) -> Floats:
        self._observe("delta", delta)
        codec, held = self._run.codecs.delta, self._delta_residuals.get((learner, name))
        if not self._run.codecs.feeds_back:
            return round_trip(delta, codec)
        residuals = [held] if held else []
        blob, residual = encode_delta(copy_with_delta({name: delta}), codec, residuals)
        assert residual is not None
        self._delta_residuals[learner, name] = residual
        sent = decode(blob.parts[1], tensor_codec(codec, delta.shape), delta.size)
        return sent.reshape(delta.shape)


def round_trip(array: Floats, codec: str) -> Floats:
    """The tensor as it comes out of a blob in `codec`."""
    codec = tensor_codec(codec, array.shape)
    return decode(encode(array, codec), codec, array.size).reshape(array.shape)
