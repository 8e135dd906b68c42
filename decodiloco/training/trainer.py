"""The built-in trainer: one learner that trains the built-in decoder on its shard of the text.

A plain loop around a `Session`, which handles rounds, deltas and adoptions.
"""

from __future__ import annotations

import asyncio
import random
import time
from typing import NoReturn

import numpy as np
import torch
from blake3 import blake3
from torch import nn

from decodiloco.config import Config, RunConfig, TrainingConfig
from decodiloco.config.times import (
    LEAVE_SECONDS_MAX,
    STOP_NOTICE_MARGIN_SECONDS,
    TRAINER_LOG_SECONDS,
)
from decodiloco.learner.session import Session, join
from decodiloco.process.logs import get_logger
from decodiloco.training.corpus import Corpus, read_corpus
from decodiloco.training.gpt import Gpt, batch_loss, build_gpt
from decodiloco.training.learning_rate import learning_rate
from decodiloco.training.opened_config import opened_config
from decodiloco.training.ranks import usable_device
from decodiloco.training.shards import Batches, TextChanged, first_window, shard_windows
from decodiloco.training.stop_notice import StopNotice

BETAS = (0.9, 0.95)


def run_learner(config: Config, learner_id: str) -> None:
    """Trains as `learner_id` until the run is finished or a stop signal arrives.

    Raises ConfigInvalid if `here.device` is unusable, AskedWrongly if there is too little text, and
    the session's errors. A signal exits the process, with code 3 if `LearnerLeft` is not delivered.
    """
    stop = StopNotice()
    torch.set_num_threads(config.here.threads)
    device = usable_device(config.here.device)
    config = asyncio.run(opened_config(config, learner_id))
    run = config.run
    corpus = read_corpus(run.training, run.model.context)
    gpt = build_gpt(run.model).to(device)
    optimizer = build_adamw(gpt, run.training)
    seed_random_states(run, learner_id)
    with join(config, learner=learner_id, model=gpt, optimizer=optimizer) as session:
        stop.is_graceful = True
        _train(config, session, gpt, optimizer, corpus, stop)


def _train(
    config: Config,
    session: Session,
    gpt: Gpt,
    optimizer: torch.optim.Optimizer,
    corpus: Corpus,
    stop: StopNotice,
) -> None:
    run = config.run
    batches = _resume_batches(config, corpus, session)
    device = next(gpt.parameters()).device
    gpt.train()
    logger = get_logger("trainer")
    log_at_seconds = time.monotonic()
    while not session.finished:
        clock = session.clock  # read once per step, so that the tape reproduces the rate
        rate = learning_rate(run, clock.step, clock.tokens)
        for group in optimizer.param_groups:
            group["lr"] = rate
        windows = torch.from_numpy(batches.next_batch()).to(device)
        loss = train_one_step(gpt, optimizer, windows, run.training.clip)
        tokens = windows[:, 1:].numel()
        session.step(tokens=tokens, loss=loss, cursor=batches.cursor)
        if time.monotonic() >= log_at_seconds:
            logger.info("training", run_step=clock.step, loss=round(loss, 4))
            log_at_seconds = time.monotonic() + TRAINER_LOG_SECONDS
        if stop.reason is not None:
            _leave(session, stop, run)
    logger.info("finished: this model is the run's last", run_step=session.clock.step)


def _leave(session: Session, stop: StopNotice, run: RunConfig) -> NoReturn:
    """Leaves the run within the rest of the notice period, and exits."""
    assert stop.reason is not None
    seconds = max(1.0, min(LEAVE_SECONDS_MAX, stop.remaining_seconds - STOP_NOTICE_MARGIN_SECONDS))
    if not session.leave(stop.reason, seconds):
        stop.exit_process(
            3,
            f"run {run.name}: this learner stopped ({stop.reason}), but could not deliver "
            f"LearnerLeft; it counts as lost after {run.times.lost_seconds:.0f} s; "
            "the same command joins again",
        )
    get_logger("trainer").info("left the run; the same command joins again", reason=stop.reason)
    stop.exit_process(0)


def _resume_batches(config: Config, corpus: Corpus, session: Session) -> Batches:
    run = config.run
    batches = open_batches(run.training, run.model.context, corpus, session.slot, run.learners_min)
    try:
        if session.cursor is not None and not session.finished:
            batches.resume(session.cursor)
    except TextChanged:
        if not config.here.accept_changed_text:
            raise
        get_logger("trainer").warning("the training text has changed; starting a new pass")
        batches.skip_pass(session.cursor)
    return batches


def open_batches(
    training: TrainingConfig, context: int, corpus: Corpus, slot: int, learners_min: int = 1
) -> Batches:
    """The batches of the learner in `slot`: all text from a start of its own, or one fixed shard.

    Under the reader `bytes` the cursor does not name the text: older releases would refuse it.
    """
    text_id = corpus.text_id() if training.reader == "documents" else ""
    if training.shards == "auto":
        windows = shard_windows(corpus.training, context, 0, 1)
        start = first_window(slot, learners_min, len(windows))
        return Batches(windows, 0, training.batch_sequences, start, text_id)
    shard = slot % training.shards
    windows = shard_windows(corpus.training, context, shard, training.shards)
    return Batches(windows, shard, training.batch_sequences, 0, text_id)


def build_adamw(gpt: nn.Module, training: TrainingConfig) -> torch.optim.AdamW:
    """AdamW that decays matrices and embeddings, and leaves the gains of norms alone."""
    matrices = [parameter for parameter in gpt.parameters() if parameter.ndim >= 2]
    gains = [parameter for parameter in gpt.parameters() if parameter.ndim < 2]
    groups = [
        {"params": matrices, "weight_decay": training.weight_decay},
        {"params": gains, "weight_decay": 0.0},
    ]
    return torch.optim.AdamW(groups, lr=training.lr, betas=BETAS)


def seed_random_states(run: RunConfig, learner: str) -> None:
    """Sets the random states of Python, numpy and torch by the run's seed and the learner's id.

    The trainer draws nothing, but checkpoints contain these states and must be reproducible.
    """
    drawn = blake3(b"decodiloco draws 1 %d " % run.model.seed + learner.encode()).digest()
    random.seed(drawn)
    np.random.seed(np.frombuffer(drawn, "<u4"))
    torch.manual_seed(int.from_bytes(drawn[:8], "little") >> 1)


def train_one_step(
    gpt: nn.Module, optimizer: torch.optim.Optimizer, windows: torch.Tensor, clip: float
) -> float:
    """One step on windows (sequences, context + 1); the loss before it, in nats per token."""
    loss = batch_loss(gpt, windows)
    optimizer.zero_grad(set_to_none=True)
    torch.autograd.backward(loss)  # what loss.backward() calls, with types
    nn.utils.clip_grad_norm_(gpt.parameters(), clip)
    optimizer.step()
    return float(loss.detach())
