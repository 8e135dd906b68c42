"""The built-in trainer: one learner that trains the built-in decoder on its shard of the text.

A plain loop around a `Session`, which handles rounds, deltas and adoptions.
"""

from __future__ import annotations

import asyncio
import random
import time
from functools import partial
from typing import NoReturn

import numpy as np
import torch
from blake3 import blake3
from torch import nn

from decodiloco.config import Config, RunConfig, TrainingConfig
from decodiloco.config.resolving import resolve_config
from decodiloco.config.times import (
    LEAVE_SECONDS_MAX,
    OPEN_WAIT_SECONDS,
    STOP_NOTICE_MARGIN_SECONDS,
    TRAINER_LOG_SECONDS,
)
from decodiloco.learner.session import Session, join
from decodiloco.learner.state import LeaveReason
from decodiloco.process.logs import get_logger
from decodiloco.training.corpus import Corpus, read_corpus
from decodiloco.training.gpt import batch_loss, build_gpt
from decodiloco.training.learning_rate import learning_rate
from decodiloco.training.opened_config import opened_config
from decodiloco.training.ranks import Ranks, process_group
from decodiloco.training.shards import (
    Batches,
    TextChanged,
    check_batch_split,
    first_window,
    shard_windows,
)
from decodiloco.training.stop_notice import StopNotice

BETAS = (0.9, 0.95)


def run_learner(config: Config, learner_id: str, wait_seconds: float = OPEN_WAIT_SECONDS) -> None:
    """Trains as `learner_id` until the run is finished or a stop signal arrives.

    Raises ConfigInvalid if `here.device` is unusable, AskedWrongly if there is too little text, and
    the session's errors. A signal exits the process, with code 3 if `LearnerLeft` is not delivered.
    """
    stop = StopNotice()
    torch.set_num_threads(config.here.threads)
    with process_group(config.here.device, learner_id) as ranks:
        # Only one rank may read the tape: with keys, a learner has a single consumer for that.
        read_config = partial(opened_config, config, "learner", wait_seconds)
        run = ranks.from_first(lambda: asyncio.run(read_config()).run)
        config = resolve_config(config, run)
        check_batch_split(run.training.batch_sequences, ranks.count)
        corpus = read_corpus(run.training, run.model.context)
        ranks.check_same("the digest of the training text", corpus.text_id())
        ranks.check_same("here.parallel", config.here.parallel)
        gpt = ranks.distribute(build_gpt(run.model), config.here.parallel)
        optimizer = build_adamw(gpt, run.training)
        seed_random_states(run, learner_id)
        with join(config, learner=learner_id, model=gpt, optimizer=optimizer) as session:
            stop.is_graceful = True
            batches = _resume_batches(config, corpus, session)
            _train(run, session, gpt, optimizer, batches, ranks, stop)
        if ranks.count > 1:
            stop.exit_process(0)  # a process group's threads can abort the interpreter's shutdown


def _train(
    run: RunConfig,
    session: Session,
    gpt: nn.Module,
    optimizer: torch.optim.Optimizer,
    batches: Batches,
    ranks: Ranks,
    stop: StopNotice,
) -> None:
    gpt.train()
    logger = get_logger("trainer")
    log_at_seconds = time.monotonic()
    while not session.finished:
        if session.leave_reason is not None:
            _leave(session, session.leave_reason, stop, run)
        clock = session.clock  # read once per step, so that the tape reproduces the rate
        rate = learning_rate(run, clock.step, clock.tokens)
        for group in optimizer.param_groups:
            group["lr"] = rate
        windows, weight = ranks.share_of(torch.from_numpy(batches.next_batch()))
        loss = train_on_share(gpt, optimizer, windows, run.training.clip, weight)
        tokens = windows[:, 1:].numel()
        session.step(tokens=tokens, loss=loss, cursor=batches.cursor, leave=stop.reason)
        if ranks.rank == 0 and time.monotonic() >= log_at_seconds:
            logger.info("training", run_step=clock.step, loss=round(float(loss), 4))
            log_at_seconds = time.monotonic() + TRAINER_LOG_SECONDS
    logger.info("finished: this model is the run's last", run_step=session.clock.step)


def _leave(session: Session, reason: LeaveReason, stop: StopNotice, run: RunConfig) -> NoReturn:
    """Leaves the run within the rest of the notice period, and exits."""
    seconds = max(1.0, min(LEAVE_SECONDS_MAX, stop.remaining_seconds - STOP_NOTICE_MARGIN_SECONDS))
    if not session.leave(reason, seconds):
        stop.exit_process(
            3,
            f"run {run.name}: this learner stopped ({reason}), but could not deliver "
            f"LearnerLeft; it counts as lost after {run.times.lost_seconds:.0f} s; "
            "the same command joins again",
        )
    get_logger("trainer").info("left the run; the same command joins again", reason=reason)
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
    return float(train_on_share(gpt, optimizer, windows, clip, 1.0))


def train_on_share(
    gpt: nn.Module,
    optimizer: torch.optim.Optimizer,
    windows: torch.Tensor,
    clip: float,
    weight: float,
) -> torch.Tensor:
    """One step of a rank, whose gradient counts `weight` times. The loss stays on the device."""
    loss = batch_loss(gpt, windows)
    optimizer.zero_grad(set_to_none=True)
    torch.autograd.backward(loss * weight)  # what loss.backward() calls, with types
    nn.utils.clip_grad_norm_(gpt.parameters(), clip)
    optimizer.step()
    return loss.detach()
