"""The commands that run one process of a run. Imports are deferred to keep --help fast."""

from __future__ import annotations

from typing import Annotated

import typer

from decodiloco.cli.options import ConfigFile, ProcessId, Settings, WaitForOpen, prepare_process
from decodiloco.config.times import OPEN_WAIT_SECONDS


def learner(
    config: ConfigFile,
    id_: ProcessId = None,
    settings: Settings = None,
    wait_seconds: WaitForOpen = OPEN_WAIT_SECONDS,
) -> None:
    """Train with the built-in trainer until the run is closed. SIGTERM stops it gracefully.

    Under `torchrun -m decodiloco learner`, all ranks together are one learner.
    """
    loaded, process_id = prepare_process(config, settings, "learner", id_)
    from decodiloco.training.trainer import run_learner

    run_learner(loaded, process_id, wait_seconds)


def evaluator(
    config: ConfigFile,
    id_: Annotated[str, typer.Option("--id", help="Id of this process.")] = "evaluator",
    settings: Settings = None,
    wait_seconds: WaitForOpen = OPEN_WAIT_SECONDS,
) -> None:
    """Report the merged model's loss on held-out text until the run is closed."""
    loaded, process_id = prepare_process(config, settings, "evaluator", id_)
    from decodiloco.training.evaluator import run_evaluator

    run_evaluator(loaded, process_id, wait_seconds)


def tokenize(
    config: ConfigFile,
    settings: Settings = None,
    wait_seconds: WaitForOpen = OPEN_WAIT_SECONDS,
) -> None:
    """Tokenize all text of an open run into its store. Run it again to continue.

    Optional: learners tokenize what they miss. Afterwards they need no access to the text.
    """
    loaded, _ = prepare_process(config, settings, "open", "opener")
    import asyncio

    from decodiloco.training.opened_config import opened_config
    from decodiloco.training.text.blocks import fill_cache

    counts = fill_cache(asyncio.run(opened_config(loaded, "tokenize", wait_seconds)))
    typer.echo(
        "{tokens:,} training tokens in {blocks:,} blocks, {new_blocks:,} new".format(**counts)
    )
