"""Trains a model with two learners, then plainly on the same batches, and prints both curves.

It starts its own NATS server (extra `local`) and syncer, in a temporary folder. The learners take
turns in this process. The last row is the run's final model; the others are the first learner's.
"""

import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from pathlib import Path

import torch

import decodiloco
from streams.nats.server import NatsServer

BATCH, LEARNING_RATE, STEPS_PER_ROW = 16, 2e-3, 100


def compare(path, build_model, draw_batch):
    """`model(inputs, targets)` is the loss; `draw_batch(size, generator)` makes its arguments."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model, generator = build_model(), torch.Generator().manual_seed(1)
    held_out = draw_batch(1024, generator, is_held_out=True)
    with local_run(path, model) as config:
        steps, curve = train_learners(config, model, lambda: draw_batch(BATCH, generator), held_out)
    optimizer, tokens = torch.optim.AdamW(model.parameters(), LEARNING_RATE), 0
    print("   tokens  two learners   plain   (validation loss)")
    for step, batches in enumerate(steps, 1):
        inputs, targets = map(torch.cat, zip(*batches, strict=True))
        train_step(model, optimizer, inputs, targets)
        tokens += targets.numel()
        if step in curve:
            print(f"{tokens:9} {curve[step]:13.3f} {evaluate(model, held_out):7.3f}")


def train_learners(config, initial, next_batch, held_out):
    """The batches of each step, and the validation loss at some steps."""
    learners, steps, curve = {}, [], {}
    with ExitStack() as stack:
        for name in "ab":
            model = deepcopy(initial)
            optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE)
            session = stack.enter_context(decodiloco.join(config, name, model, optimizer))
            learners[session] = model, optimizer
        first, _ = next(iter(learners.values()))
        while training := [session for session in learners if not session.finished]:
            steps.append([next_batch() for _ in training])
            for session, (inputs, targets) in zip(training, steps[-1], strict=True):
                session.step(targets.numel(), train_step(*learners[session], inputs, targets))
            if len(steps) % STEPS_PER_ROW == 0:
                curve[len(steps)] = evaluate(first, held_out)
    return steps, curve | {len(steps): evaluate(first, held_out)}


def train_step(model, optimizer, inputs, targets):
    loss = model.train()(inputs, targets)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    return loss


@torch.no_grad()
def evaluate(model, batch):
    return float(model.eval()(*batch))


@contextmanager
def local_run(path, model):
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        server = NatsServer.start(Path(folder, "nats"))
        stack.callback(server.stop)
        config = Path(folder, "run.toml")
        here = f'\n[here]\nnats = "{server.url}"\nstore = "file://{folder}/store"\n'
        config.write_text(Path(path).read_text() + here)
        decodiloco.open_run(config, model)
        command = [sys.executable, "-m", "decodiloco", "syncer", config, "--id", "s"]
        stack.callback(stack.enter_context(subprocess.Popen(command)).terminate)
        yield config
