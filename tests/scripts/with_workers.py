"""A script whose loaders have workers, to be stopped or to hang: `python -m ... --help`.

It appends what happens to the file `notes`, and trains slowly until the file `hurry` exists.
"""

import argparse
import ctypes
import multiprocessing
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from multiprocessing.connection import wait
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, DistributedSampler

import decodiloco
from decodiloco.launch.placement import stay_on_loopback

STEP_SECONDS = 0.03  # as a GPU would take
HANG_STEP = 12


def note(text):
    with Path("notes").open("a") as file:
        print(os.environ["DECODILOCO_LEARNER"], text, file=file)


def hang_once(options, place):
    """Only the last rank of the last learner does, and only in its first start."""
    is_last = int(os.environ.get("RANK", 0)) == options.ranks - 1
    is_chosen = place == options.hang and os.environ["DECODILOCO_LEARNER"] == options.hanging
    if is_last and is_chosen and not Path("hung").exists():
        Path("hung").touch()
        if place == "gil":
            while True:  # one call after the other, without a moment for another thread
                sys.setswitchinterval(3600)
                ctypes.PyDLL(None).pause()
        threading.Event().wait()


class Rows(Dataset):
    def __init__(self, count, options):
        self.count, self.options = count, options

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        if Path("armed").exists():
            hang_once(self.options, "loader")
        return torch.randn(4, generator=torch.Generator().manual_seed(index))


def loader_of(rows, options):
    data = Rows(rows, options)
    return DataLoader(
        data,
        4,
        sampler=DistributedSampler(data) if options.ranks > 1 else None,
        num_workers=options.workers,
        persistent_workers=options.persistent,
        multiprocessing_context=options.start if options.workers else None,
    )


def loss_of(model, batch):
    return (model(batch) - batch.sin()).square().mean()


def validate(model, loader, options):
    note("validates")
    time.sleep(options.validation_seconds)
    while options.endless_validation and not Path("hurry").exists():
        sum(loss_of(model, batch).item() for batch in loader)
    return sum(loss_of(model, batch).item() for batch in loader)


def train(options):
    hang_once(options, "start")
    torch.manual_seed(0)
    model = bare = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 4))
    if options.ranks > 1:
        model = DistributedDataParallel(model)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    data = loader_of(4 * options.batches * options.ranks, options)
    validation = loader_of(16, options)
    if options.early:
        next(iter(validation))
    session = decodiloco.join(model=model, optimizer=optimizer, data=data, epochs=options.epochs)
    steps = 0
    try:
        for _, loader in session.epochs():
            for batch in loader:
                steps += 1
                if steps == HANG_STEP:
                    if os.environ["DECODILOCO_LEARNER"] == options.hanging:
                        Path("armed").touch()
                    hang_once(options, "step")
                    hang_once(options, "gil")
                    hang_once(options, "collective")  # the other rank waits in `backward`
                loss = loss_of(model, batch)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                time.sleep(0 if Path("hurry").exists() else STEP_SECONDS)
                session.step(loss=loss)
                if steps == 3:
                    note("trains")
            session.evaluate(validate, bare, validation, options)
    except KeyboardInterrupt:
        with session.merged_weights():
            note("is interrupted")
            print("saved after Ctrl-C")
    finally:
        note("cleans up")


def run_rank(rank, options, store):
    os.setsid()
    os.environ["RANK"] = str(rank)
    dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=options.ranks)
    train(options)


def run_ranks(options):
    """As torchrun does, which would listen on all interfaces."""

    def pass_on(number, *_):
        for rank in ranks:
            with suppress(ProcessLookupError):
                os.killpg(rank.pid, number)
        received.append(number)

    store, received = Path(f"store-{os.getpid()}").resolve(), []
    process = multiprocessing.get_context("fork").Process
    ranks = [process(target=run_rank, args=(rank, options, store)) for rank in range(options.ranks)]
    for rank in ranks:
        rank.start()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, pass_on)
    wait([rank.sentinel for rank in ranks])
    for rank in ranks:
        rank.join()
    sys.exit(any(received) or any(rank.exitcode for rank in ranks))


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=20)
    parser.add_argument("--batches", type=int, default=40)
    parser.add_argument("--ranks", type=int, default=1)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--start", default="fork")
    parser.add_argument("--persistent", action="store_true")
    parser.add_argument("--early", action="store_true", help="start some workers before the join")
    parser.add_argument("--validation-seconds", type=float, default=0.0)
    parser.add_argument("--endless-validation", action="store_true")
    parser.add_argument("--hang", choices=["start", "loader", "step", "collective", "gil"])
    parser.add_argument("--hanging", default="a", help="the learner")
    options = parser.parse_args()
    stay_on_loopback()
    if "RANK" in os.environ:  # under torchrun
        dist.init_process_group("gloo")
    elif options.ranks > 1:
        run_ranks(options)
    train(options)


if __name__ == "__main__":
    main()
