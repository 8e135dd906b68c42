"""The control run of a soak: the same config, at the same time, without faults.

Its loss is evaluated at the token count at which the soak ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path

from decodiloco.config import Config
from decodiloco.launch.folder import write_config
from decodiloco.open_run import open_run
from decodiloco.training.evaluation import held_out_loss, load_parameters
from decodiloco.training.gpt import build_gpt
from decodiloco.training.text.corpus import read_corpus
from replay.state.rebuild import state_at
from replay.state.rebuilt_state import StateAt
from replay.tape.recording import RecordOutput, record_tape
from replay.tape.source import find_source
from streams.envelope import Envelope
from streams.errors import TransientError
from streams.events import RoundOpened
from streams.nats.connection import connect
from streams.nats.server import NatsServer
from tests.chaos.soak.processes import SoakProcesses
from tests.chaos.soak.settings import LEARNERS, PACE_SECONDS, SYNCERS, tables
from tests.chaos.soak.watcher import SoakWatcher

NAME = "control"


@asynccontextmanager
async def control_run(folder: Path) -> AsyncIterator[SoakWatcher]:
    """Runs the control in this folder. On exit, records its tape there as `run.tape`."""
    server = await asyncio.to_thread(NatsServer.start, folder / "nats")
    processes = SoakProcesses(folder / "logs")
    try:
        here = {"nats": server.url, "store": f"file://{folder}/store"}
        config = write_config(folder, {"run": tables(NAME), "here": here})
        await asyncio.to_thread(open_run, config, build_gpt(config.run.model))
        arguments = ("--config", str(folder / "run.toml"))
        for name in SYNCERS[:1]:
            slot = ("-m", "tests.chaos.soak.syncer", *arguments, "--id", name, "--slot", name)
            processes.start(name, slot)
        for name in LEARNERS:
            slot = ("-m", "tests.chaos.soak.learner", *arguments, "--id", name, "--slot", name)
            processes.start(name, (*slot, "--pace", str(PACE_SECONDS)))
        connection = await connect(server.url, "watcher")
        watcher = SoakWatcher(connection, NAME)
        watching = asyncio.create_task(watcher.follow())
        try:
            yield watcher
            await processes.stop()
            await record_tape(
                connection.tape(NAME), folder / "run.tape", RecordOutput(lambda note: None)
            )
        finally:
            watching.cancel()
            await connection.close()
    finally:
        await processes.stop()
        await asyncio.to_thread(server.stop)


def position_at(tokens: int, tape: Iterable[Envelope]) -> int:
    """The position of the first round with this many tokens trained.

    Raises TransientError if none.
    """
    for envelope in tape:
        if isinstance(envelope.event, RoundOpened) and envelope.event.tokens >= tokens:
            return envelope.position
    raise TransientError(f"the control run never trained {tokens:,} tokens; see its logs")


def loss_of(config: Config, state: StateAt) -> float:
    """The held-out loss, in nats per token, of the merged model in a state."""
    run = config.run
    gpt = build_gpt(run.model)
    load_parameters(gpt, state.parameters())
    corpus = read_corpus(run.training, run.model.context)
    return held_out_loss(gpt, corpus, run.training.evaluate_tokens)


def control_loss(config: Config, tokens: int, folder: Path) -> float:
    """The loss of the control run in this folder after this many tokens."""
    position = position_at(tokens, find_source(folder / "run.tape").envelopes())
    state = state_at(folder / "run.tape", position)
    try:
        return loss_of(config, state)
    finally:
        state.close()
