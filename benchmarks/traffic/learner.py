"""The processes of sockets.py that hold a model: tensors of a decoder's shapes, never evaluated.

learner CONFIG MODEL open
learner CONFIG MODEL NAME STEP_SECONDS    prints step and merge at the join and after each step

MODEL is a name in MODELS, or a number of parameters; that one has no optimizer state at any size.
"""

from __future__ import annotations

import math
import resource
import sys
import time
from threading import Event

import torch
from torch import nn

import decodiloco

STEP_TOKENS = 16
MODELS = {
    "4m": (4096, 256, 4),
    "24m": (23_000, 512, 4),
    "82m": (50257, 768, 6),
    "1b": (128256, 2048, 15),
}
"""Vocabulary, width and layers."""
ADAMW_PARAMETERS_MAX = 10**8  # the moments and gradients of a larger model do not fit beside it


def dimensions(parameters):
    """A quarter of them are in the embedding."""
    width = 2 ** round(math.log2(2 * parameters ** (1 / 3)))
    layers = max(1, round(0.75 * parameters / (12 * width**2)))
    return max(1, parameters // width - 12 * width * layers), width, layers


def build(name):
    vocabulary, width, layers = MODELS.get(name) or dimensions(int(name))
    sides = ((1, 3), (1, 1), (1, 4), (4, 1))
    blocks = [
        nn.ModuleList([nn.Linear(a * width, b * width), nn.LayerNorm(width)][: 1 + (b == 1)])
        for _ in range(layers)
        for a, b in sides
    ]
    return nn.ModuleList([nn.Embedding(vocabulary, width), *blocks])


def train(path, model, name, step_seconds, may_use_adamw):
    """AdamW on random gradients; a model too large for that shrinks one eighth of its tensors."""
    parameters, never = list(model.parameters()), Event()
    is_small = may_use_adamw and sum(each.numel() for each in parameters) <= ADAMW_PARAMETERS_MAX
    inner = torch.optim.AdamW(parameters, lr=1e-4, fused=True)
    for each in parameters if is_small else ():
        each.grad = torch.randn_like(each)
    with decodiloco.join(path, name, model, inner) as session:
        steps = 0
        while not session.finished:
            print(steps, session.clock.step, flush=True)
            begun = time.monotonic()
            inner.step()
            for each in () if is_small else parameters[steps % 8 :: 8]:
                each.detach().mul_(0.999)
            never.wait(max(0.0, begun + step_seconds - time.monotonic()))
            session.step(tokens=STEP_TOKENS, loss=1.0)
            steps += 1
    print(steps, session.clock.step, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, flush=True)


def main():
    path, model, name, *step_seconds = sys.argv[1:]
    torch.set_num_threads(1)
    if name == "open":
        decodiloco.open_run(path, build(model))
    else:
        train(path, build(model), name, float(step_seconds[0]), model in MODELS)


if __name__ == "__main__":
    main()
