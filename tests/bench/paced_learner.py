"""The built-in decoder, trained for real but no faster than a given step time.

paced_learner CONFIG NAME STEP_SECONDS    prints "joined", then the held-out loss of the final model
"""

from __future__ import annotations

import asyncio
import sys
import time
from pathlib import Path
from threading import Event

import torch

import decodiloco
from decodiloco.config import load_config
from decodiloco.config.rate_schedule import learning_rate
from decodiloco.training.evaluation import held_out_loss
from decodiloco.training.gpt import build_gpt
from decodiloco.training.optimizer import build_optimizer
from decodiloco.training.run_model import opened_config
from decodiloco.training.text.corpus import read_corpus
from decodiloco.training.trainer import open_batches, train_one_step

SEED_SLOTS = 8  # each seed begins at other places in the text


def main():
    path, name, step_seconds = sys.argv[1:]
    torch.set_num_threads(1)
    run = asyncio.run(opened_config(load_config(Path(path)), "learner", 60.0)).run
    corpus, model, never = (
        read_corpus(run.training, run.model.context),
        build_gpt(run.model),
        Event(),
    )
    optimizer = build_optimizer(model, run.training)
    with decodiloco.join(path, name, model, optimizer) as session:
        slot = (2 * run.model.seed + session.slot) % SEED_SLOTS
        batches = open_batches(run.training, run.model.context, corpus, slot, SEED_SLOTS)
        print("joined", flush=True)
        due = time.monotonic()
        while not session.finished:
            for group in optimizer.param_groups:
                group["lr"] = learning_rate(run, session.clock.step, session.clock.tokens)
            windows = torch.from_numpy(batches.next_batch())
            loss = train_one_step(model, optimizer, windows, run.training.clip)
            due += float(step_seconds)  # a late step is made up for, so load does not count
            never.wait(due - time.monotonic())
            session.step(tokens=windows[:, 1:].numel(), loss=loss, cursor=batches.cursor)
    print(held_out_loss(model, corpus, run.training.evaluate_tokens))


if __name__ == "__main__":
    main()
