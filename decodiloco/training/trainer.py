"""The built-in trainer: a learner that trains the model of `[run.model]` on its shard of the text.

A plain loop around a `Session`, which handles rounds, deltas and adoptions.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, closing, nullcontext
from functools import partial
from typing import Any, NoReturn

import numpy as np
import torch
import torch.nn.functional as functional
from blake3 import blake3
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from decodiloco.config import Config, RunConfig, TrainingConfig
from decodiloco.config.resolving import resolve_config, with_values
from decodiloco.config.time_left import seconds_left
from decodiloco.config.times import (
    LEAVE_SECONDS_MAX,
    OPEN_WAIT_SECONDS,
    STOP_NOTICE_MARGIN_SECONDS,
    TRAINER_LOG_SECONDS,
    TRAINER_STEP_LOG_SECONDS,
)
from decodiloco.connect.guest import stay
from decodiloco.connect.retries import retry_denied_blocking
from decodiloco.errors import ConfigInvalid
from decodiloco.learner.data_start import first_window
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.process.logs import get_logger
from decodiloco.process.units import format_age
from decodiloco.session.join import join
from decodiloco.session.session import Session
from decodiloco.store.backends.open_store import open_store
from decodiloco.training.batches import StoppedWaiting, TokenBatches
from decodiloco.training.devices import check_compiler, choose_precision
from decodiloco.training.evaluation import is_packed, logits_of, predict
from decodiloco.training.long_steps import StepWatch, StopNotice
from decodiloco.training.optimizer import build_optimizer
from decodiloco.training.ranks import Ranks, blocks_of, process_group
from decodiloco.training.run_model import build_model, opened_config
from decodiloco.training.text.blocks import TokenBlocks, load_corpus
from decodiloco.training.text.corpus import Corpus, read_corpus
from decodiloco.training.text.encoding import UNTRAINED
from decodiloco.training.text.shards import (
    Batches,
    TextChanged,
    check_batch_split,
    shard_windows,
)

LOG_LINES_FOR_RATE = 20


def run_learner(config: Config, learner_id: str, wait_seconds: float = OPEN_WAIT_SECONDS) -> None:
    """Trains as `learner_id` until the run is finished or a stop signal arrives.

    Raises ConfigInvalid if `here.device` is unusable, UsageError if there is too little text, and
    the session's errors. A signal exits the process, with code 3 if `LearnerLeft` is not delivered.
    """
    stop = StopNotice()
    torch.set_num_threads(config.here.threads)
    with process_group(config.here.device, learner_id) as ranks:
        take_part = partial(_take_part, learner_id, wait_seconds, ranks, stop)
        stay(config, wait_seconds, take_part, stop.end_grace)
        if ranks.count > 1:
            stop.exit_process(0)  # a process group's threads can abort the interpreter's shutdown


def _take_part(
    learner_id: str, wait_seconds: float, ranks: Ranks, stop: StopNotice, config: Config
) -> None:
    """One incarnation, from the run's config to its end."""
    with ExitStack() as stack:
        # Only one rank may read the tape: with keys, a learner has a single consumer for that.
        read_config = partial(opened_config, config, "learner", wait_seconds)
        run = ranks.from_first(lambda: asyncio.run(read_config()).run)
        config = resolve_config(config, run)
        check_batch_split(run.training.batch_sequences, ranks.count)
        run = fit_to_device(run, ranks)
        resume_batches = _open_text(config, ranks, stack, stop)
        model = apply_options(build_model(config, ranks, run.training.precision), run.training)
        ranks.check_same("here.parallel", config.here.parallel)  # also waits for the slowest rank
        model = ranks.distribute(model, config.here.parallel, run.training.precision)
        optimizer = build_optimizer(model, run.training)
        seed_random_states(run, f"{learner_id}/{ranks.rank}" if ranks.rank else learner_id)
        with join(config, learner=learner_id, model=model, optimizer=optimizer) as session:
            stop.is_graceful = True
            try:
                _train(run, session, model, optimizer, resume_batches(session), ranks, stop)
            except StoppedWaiting:
                _leave(session, ranks.from_first(lambda: stop.reason or "asked"), stop, run)


def fit_to_device(run: RunConfig, ranks: Ranks) -> RunConfig:
    """The settings with this learner's own precision. Raises ConfigInvalid without a compiler."""
    # Older transformers get rotary angles from a product, where TF32 rounds positions above 2,048.
    precision = choose_precision(run.training.precision, ranks.device, not run.model.source)
    get_logger("trainer").info("chose the device", device=str(ranks.device), precision=precision)
    ranks.check_same("the precision of the device", precision)
    if run.training.compile:
        check_compiler(ranks.device)
    return with_values(run, {"training.precision": precision})


def _train(
    run: RunConfig,
    session: Session,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    batches: Batches | TokenBatches,
    ranks: Ranks,
    stop: StopNotice,
) -> None:
    model.train()
    logger = get_logger("trainer")
    log_at_seconds = time.monotonic()
    logged: deque[tuple[float, int, int]] = deque(maxlen=LOG_LINES_FOR_RATE)
    warn = logger.bind(device=str(ranks.device), rank=ranks.rank).warning
    watch = StepWatch(warn, TRAINER_STEP_LOG_SECONDS)
    while not session.finished:
        if session.leave_reason is not None:
            _leave(session, session.leave_reason, stop, run)
        clock, rate = session.clock, session.lr
        for group in optimizer.param_groups:
            group["lr"] = rate
        batch = torch.from_numpy(batches.next_batch())
        with watch.step():
            loss, tokens = train_on_batch(model, optimizer, batch, run.training, ranks)
        session.step(tokens=tokens, loss=loss, cursor=batches.cursor, leave=stop.reason)
        if ranks.rank == 0 and time.monotonic() >= log_at_seconds:
            logged.append((time.monotonic(), clock.step, clock.tokens))
            left = time_left_field(session.settings, logged[0], logged[-1])
            with watch.step():  # reading the loss waits for the device
                logger.info("training", run_step=clock.step, loss=round(float(loss), 4), **left)
            log_at_seconds = time.monotonic() + TRAINER_LOG_SECONDS
    logger.info("finished with the run's final model", run_step=session.clock.step)


def time_left_field(
    run: RunConfig, then: tuple[float, int, int], now: tuple[float, int, int]
) -> dict[str, str]:
    """The log field from two readings of seconds, merges and tokens; empty if it is unknown."""
    seconds, merges, tokens = (new - old for new, old in zip(now, then, strict=True))
    rates = (merges / seconds, tokens / seconds) if seconds > 0 else (0.0, 0.0)
    left = seconds_left(run.end, now[1:], rates)
    return {} if left is None else {"time_left": format_age(left)}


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


def _open_text(
    config: Config, ranks: Ranks, stack: ExitStack, stop: StopNotice
) -> Callable[[Session], Batches | TokenBatches]:
    """Checks the text before the learner joins. The result continues at a session's cursor."""
    run = config.run
    log = get_logger("trainer")
    if not run.model.source:
        if config.here.text == "files":
            corpus = read_corpus(run.training, run.model.context)
        else:
            corpus = retry_denied_blocking(partial(load_corpus, config), log)
        ranks.check_same("the digest of the training text", corpus.text_id())
        return partial(_resume_batches, config, corpus)
    blocks = None

    def open_blocks() -> None:
        nonlocal blocks
        store = open_store(config.here.store, config.here.store_endpoint)
        stack.enter_context(closing(store))
        blocks = retry_denied_blocking(partial(TokenBlocks, config, store), log)

    ranks.from_first(open_blocks)
    return lambda session: stack.enter_context(
        closing(
            TokenBatches(
                run, blocks, ranks, session.slot, session.cursor, lambda: bool(stop.reason)
            )
        )
    )


def _resume_batches(config: Config, corpus: Corpus, session: Session) -> Batches:
    run = config.run
    batches = open_batches(
        run.training, run.model.context, corpus, session.slot, run.first_learners
    )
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


def seed_random_states(run: RunConfig, learner: str) -> None:
    """Sets the random states of Python, numpy and torch by the run's seed and the learner's id.

    Dropout draws from them, and checkpoints contain them and must be reproducible.
    """
    drawn = blake3(b"decodiloco draws 1 %d " % run.model.seed + learner.encode()).digest()
    random.seed(drawn)
    np.random.seed(np.frombuffer(drawn, "<u4"))
    torch.manual_seed(int.from_bytes(drawn[:8], "little") >> 1)


def train_one_step(
    model: nn.Module, optimizer: torch.optim.Optimizer, windows: torch.Tensor, clip: float
) -> float:
    """One step on windows (sequences, context + 1); the loss before it, in nats per token."""
    training, ranks = TrainingConfig(clip=clip), Ranks(windows.device)
    return float(train_on_batch(model, optimizer, windows, training, ranks)[0])


def apply_options(model: nn.Module, training: TrainingConfig) -> nn.Module:
    """Checkpoints and compiles each block in place, so parameters keep their names."""
    blocks = blocks_of(model)
    if not blocks and (training.activation_checkpointing or training.compile):
        raise ConfigInvalid(
            f"{type(model).__name__} has no list of blocks; create the run without "
            "training.activation_checkpointing and training.compile"
        )
    for block in blocks:
        if training.compile:
            block.forward = torch.compile(block.forward)
        if training.activation_checkpointing:
            block.forward = partial(checkpoint, block.forward, use_reentrant=False)
    return model


def train_on_batch(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    batch: Tensor,
    training: TrainingConfig,
    ranks: Ranks,
) -> tuple[Tensor, int]:
    """One step on the learner's batch (sequences, context + 1). This rank's mean loss and tokens.

    Only trained tokens count, and each weighs the same in any part and on any rank. All ranks
    make equally many passes, because each has collectives under FSDP. A rank that has run out of
    sequences repeats one with weight 0.
    """
    is_trained, packed = batch[:, 1:] < UNTRAINED, is_packed(batch)
    if not training.compile:  # padding at the end costs time, but so would a new shape there
        batch = batch[:, : int(is_trained.any(0).nonzero().max()) + 2]
    windows = ranks.share_of(batch)
    counts = is_trained.sum(1)[ranks.rank :: ranks.count]
    tokens = int(counts.sum())
    weight = tokens * ranks.count / int(is_trained.sum())  # gradients are averaged over ranks
    longest = math.ceil(len(batch) / ranks.count)
    passes = math.ceil(longest / (training.micro_batch_sequences or longest))
    mean = torch.zeros((), device=ranks.device)
    optimizer.zero_grad(set_to_none=True)
    for number, part in enumerate(windows.tensor_split(passes), 1):
        share = int(counts.tensor_split(passes)[number - 1].sum()) / tokens
        delayed: Any = nullcontext()
        if number < passes and isinstance(model, DistributedDataParallel):
            delayed = model.no_sync()
        with delayed:
            loss, objective = _losses(model, part if share else windows[:1], training, packed)
            torch.autograd.backward(objective * (weight * share))
        mean += loss.detach() * share
    nn.utils.clip_grad_norm_(model.parameters(), training.clip)
    optimizer.step()
    return mean, tokens


def _losses(
    model: nn.Module, windows: Tensor, training: TrainingConfig, packed: bool
) -> tuple[Tensor, Tensor]:
    """The cross-entropy, and that plus the router loss of a mixture of experts that returns one."""
    is_mixed = training.precision == "bf16"
    with torch.autocast(windows.device.type, torch.bfloat16) if is_mixed else nullcontext():
        output, targets = predict(model, windows, packed)
    loss = functional.cross_entropy(logits_of(output), targets)
    router_loss = getattr(output, "aux_loss", None)
    if router_loss is None:
        return loss, loss
    inner: Any = getattr(model, "module", model)
    config = inner.config.get_text_config()
    factor = getattr(config, "router_aux_loss_coef", getattr(config, "aux_loss_coef", 0.0))
    return loss, loss + factor * router_loss
