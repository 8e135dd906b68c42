"""One learner process of a soak: the built-in model in a paced loop around `decodiloco.join`.

It journals step times and acknowledged messages. A step computes for a few milliseconds and sleeps
for the rest of its pace, so a late step means a stall and not a busy machine. It never speeds up to
make up for a stall.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import torch

from decodiloco.config import Config, TrainingConfig, load_config
from decodiloco.connect.backends import Backends, open_backends
from decodiloco.learner import runtime
from decodiloco.process.logs import configure_logging
from decodiloco.session.join import join
from decodiloco.session.session import Session
from decodiloco.training.gpt import build_gpt
from decodiloco.training.optimizer import build_optimizer
from decodiloco.training.text.corpus import read_corpus
from decodiloco.training.text.shards import Batches
from decodiloco.training.trainer import (
    open_batches,
    seed_random_states,
    train_one_step,
)
from streams.errors import Failure
from streams.inbox import Inbox
from tests.chaos.soak.journal import Journal, JournalledInbox
from tests.chaos.soak.poison import PoisonedInbox

GATE_SECONDS = 0.02
BLOW_UP_FACTOR = 1000.0


def main(argv: Sequence[str] | None = None) -> None:
    args = _parse_args(argv)
    config = load_config(args.config, args.set)
    configure_logging(run=config.run.name, role="learner", id=args.id)
    try:
        _learn(config, args)
    except Failure as failure:
        print(f"learner {args.id}: {type(failure).__name__}: {failure}", file=sys.stderr)
        sys.exit(failure.exit_code)


def _learn(config: Config, args: argparse.Namespace) -> None:
    run, notice = config.run, threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: notice.set())
    torch.set_num_threads(1)
    corpus = read_corpus(run.training, run.model.context)
    gpt = build_gpt(run.model)
    optimizer = build_optimizer(gpt, run.training)
    seed_random_states(run, args.id)
    folder = Path(args.config).parent
    _journal_messages(Journal(folder / "journals" / f"inbox-{args.slot}.jsonl"), args.poison)
    steps = Journal(folder / "steps" / f"{args.slot}.jsonl")
    while args.gate is not None and not args.gate.exists():
        if notice.wait(GATE_SECONDS):
            return
    with join(config, learner=args.id, model=gpt, optimizer=optimizer) as session:
        steps.note(pid=os.getpid(), incarnation=session.incarnation, at=time.monotonic())
        batches = open_batches(run.training, run.model.context, corpus, session.slot)
        if session.cursor is not None:
            batches.resume(session.cursor)
        step = _Step(gpt, optimizer, batches, run.training, folder / args.slot)
        _train(session, step, steps, args.pace, notice)


class _Step:
    """One step of the built-in trainer at a constant rate. Files named `flags`.* inject faults."""

    def __init__(
        self,
        gpt: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        batches: Batches,
        training: TrainingConfig,
        flags: Path,
    ) -> None:
        self.batches = batches
        self._gpt, self._optimizer, self._training, self._flags = gpt, optimizer, training, flags

    def make(self) -> tuple[float, int]:
        """Loss in nats per token, and tokens."""
        windows = torch.from_numpy(self.batches.next_batch())
        factor = BLOW_UP_FACTOR if self._flags.with_suffix(".blow-up").exists() else 1.0
        for group in self._optimizer.param_groups:
            group["lr"] = factor * self._training.lr
        loss = train_one_step(self._gpt, self._optimizer, windows, self._training.clip)
        if self._flags.with_suffix(".nan-loss").exists():
            loss = math.nan
        return loss, windows[:, 1:].numel()


def _train(
    session: Session, step: _Step, steps: Journal, pace_seconds: float, notice: threading.Event
) -> None:
    due_seconds = time.monotonic()
    while not session.finished:
        notice.wait(max(0.0, due_seconds - time.monotonic()))
        began_seconds = time.monotonic()
        steps.note(at=began_seconds)
        loss, tokens = step.make()
        session.step(tokens=tokens, loss=loss, cursor=step.batches.cursor)
        if notice.is_set():
            session.leave("preempted")
            steps.note(left="preempted", at=time.monotonic())
            return
        due_seconds = max(due_seconds, began_seconds - 0.1 * pace_seconds) + pace_seconds
    steps.note(finished=True, at=time.monotonic())


def _journal_messages(journal: Journal, poison: str | None) -> None:
    """Makes the sessions of this process send through journalled inboxes."""

    async def open_journalled(config: Config, name: str) -> Backends:
        backends = await open_backends(config, name)
        inboxes: dict[str, Inbox] = {}
        for region, inbox in backends.inboxes.items():
            inboxes[region] = JournalledInbox(inbox, journal)
            if poison is not None:
                inboxes[region] = PoisonedInbox(inboxes[region], backends.store, poison)
        return replace(backends, inboxes=inboxes)

    assert hasattr(runtime, "open_backends")
    runtime.open_backends = open_journalled


def _parse_args(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="One learner of a soak.")
    parser.add_argument("--config", required=True)
    parser.add_argument("--id", required=True)
    parser.add_argument("--slot", required=True, help="name of its journals")
    parser.add_argument("--pace", type=float, required=True, help="seconds from step to step")
    parser.add_argument("--poison", choices=("nan", "huge", "shape"))
    parser.add_argument("--gate", type=Path, help="wait for this file before joining")
    parser.add_argument("--set", action="append", default=[])
    return parser.parse_args(argv)


if __name__ == "__main__":
    main()
