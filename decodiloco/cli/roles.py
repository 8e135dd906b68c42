"""The commands that run one process of a run. Imports are deferred to keep --help fast."""

from __future__ import annotations

import gc
from typing import Annotated

import typer

from decodiloco.cli.options import (
    ConfigArgument,
    ConfigOption,
    ProcessId,
    Settings,
    WaitForOpen,
    find_config,
    given_command,
    prepare_process,
)
from decodiloco.config.times import OPEN_WAIT_SECONDS
from decodiloco.errors import ScriptedRun


def learner(
    context: typer.Context,
    run: ConfigArgument = None,
    config: ConfigOption = None,
    id_: ProcessId = None,
    settings: Settings = None,
    wait_seconds: WaitForOpen = OPEN_WAIT_SECONDS,
) -> None:
    """Train as one learner until the run is closed. SIGTERM stops it gracefully.

    With `-- COMMAND`, your script trains, and is restarted if it dies. Otherwise the built-in
    trainer does; under `torchrun -m decodiloco learner`, all its ranks together are one learner.
    """
    command = given_command(context)
    path = find_config(run, config)
    loaded, process_id = prepare_process(path, settings, "learner", id_)
    if command:
        from decodiloco.launch.single_script import SingleScript

        SingleScript(loaded, process_id, path, settings or (), command).train(wait_seconds)
    else:
        from decodiloco.training.trainer import run_learner

        run_learner(loaded, process_id, wait_seconds)


def evaluator(
    run: ConfigArgument = None,
    config: ConfigOption = None,
    id_: Annotated[str, typer.Option("--id", help="Id of this process.")] = "evaluator",
    settings: Settings = None,
    wait_seconds: WaitForOpen = OPEN_WAIT_SECONDS,
) -> None:
    """Report the merged model's loss on validation text until the run is closed."""
    loaded, process_id = prepare_process(find_config(run, config), settings, "evaluator", id_)
    from decodiloco.training.evaluator import run_evaluator

    try:
        run_evaluator(loaded, process_id, wait_seconds)
    except ScriptedRun:
        typer.echo(f"run {loaded.run.name} needs no evaluator: its script evaluates the model")


def tokenize(
    run: ConfigArgument = None,
    config: ConfigOption = None,
    settings: Settings = None,
    wait_seconds: WaitForOpen = OPEN_WAIT_SECONDS,
    follow: Annotated[
        bool,
        typer.Option("--follow", help="Only stay two blocks ahead of each learner, until the end."),
    ] = False,
) -> None:
    """Tokenize all text of a run into its store. Run it again to continue.

    Optional: learners tokenize what is missing. Afterwards they need no access to the text, if
    they set here.text=run. `up --listen` runs it with --follow.
    """
    loaded, _ = prepare_process(find_config(run, config), settings, "open", "opener")
    import asyncio

    from decodiloco.training.run_model import opened_config
    from decodiloco.training.text.ahead import follow_learners
    from decodiloco.training.text.blocks import fill_cache

    try:
        opened = asyncio.run(opened_config(loaded, "tokenize", wait_seconds))
    except ScriptedRun:
        typer.echo(f"run {loaded.run.name} has no text to tokenize: its script reads the data")
        return
    is_followed = follow and opened.run.model.source  # the built-in GPT's learners hold all text
    counts = asyncio.run(follow_learners(opened)) if is_followed else fill_cache(opened)
    typer.echo(
        "{tokens:,} training tokens in {blocks:,} blocks, {new_blocks:,} new".format(**counts)
    )


def syncer(
    run: ConfigArgument = None,
    config: ConfigOption = None,
    id_: ProcessId = None,
    settings: Settings = None,
    wait_seconds: WaitForOpen = OPEN_WAIT_SECONDS,
) -> None:
    """Run a syncer: it leads, or stands by to take over, until the run is closed."""
    loaded, process_id = prepare_process(find_config(run, config), settings, "syncer", id_)
    from decodiloco.connect.wait_for_open import wait_for_open
    from decodiloco.merge import kernel_loading
    from decodiloco.process.signals import run_until_stopped
    from decodiloco.syncer.service import run_syncer

    wait_for_open(loaded, "syncer", wait_seconds)
    kernel_loading.defer()  # a standby needs no kernels, and a leader must not wait for the JIT
    _use_one_blas_thread()
    gc.freeze()  # loading the kernels causes full collections, which need not visit our modules
    gc.set_threshold(10_000)  # most objects of a round are gone by then, and need no visit
    run_until_stopped(run_syncer(loaded, process_id))


def merger(
    run: ConfigArgument = None,
    config: ConfigOption = None,
    id_: ProcessId = None,
    settings: Settings = None,
    wait_seconds: WaitForOpen = OPEN_WAIT_SECONDS,
) -> None:
    """Compute merges for the leading syncer, on any host, until the run is closed."""
    loaded, process_id = prepare_process(find_config(run, config), settings, "merger", id_)
    from decodiloco.connect.wait_for_open import wait_for_open
    from decodiloco.merger.service import run_merger
    from decodiloco.process.signals import run_until_stopped

    wait_for_open(loaded, "merger", wait_seconds)
    _use_one_blas_thread()
    run_until_stopped(run_merger(loaded, process_id))


def _use_one_blas_thread() -> None:
    """A merge has `here.threads`. Those of numpy's BLAS would spin on the learners' cores."""
    from threadpoolctl import threadpool_limits

    threadpool_limits(1, user_api="blas")
