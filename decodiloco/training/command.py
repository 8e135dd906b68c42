"""The commands `learner` and `evaluator`. Imports are deferred to keep --help fast."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.commands.options import (
    ConfigFile,
    ProcessId,
    Settings,
    WaitForOpen,
)
from decodiloco.commands.prepare import prepare_process
from decodiloco.config.times import OPEN_WAIT_SECONDS

if TYPE_CHECKING:
    from decodiloco.config import Config


def learner(
    config: ConfigFile,
    id_: ProcessId = None,
    settings: Settings = None,
    wait_seconds: WaitForOpen = OPEN_WAIT_SECONDS,
) -> None:
    """Train with the built-in trainer until the run is closed. SIGTERM stops it gracefully."""
    loaded, process_id = prepare_process(config, settings, "learner", id_)
    _wait_for_run(loaded, "learner", wait_seconds)
    from decodiloco.training.trainer import run_learner

    run_learner(loaded, process_id)


def evaluator(
    config: ConfigFile,
    id_: Annotated[str, typer.Option("--id", help="Id of this process.")] = "evaluator",
    settings: Settings = None,
    wait_seconds: WaitForOpen = OPEN_WAIT_SECONDS,
) -> None:
    """Report the merged model's loss on held-out text until the run is closed."""
    loaded, process_id = prepare_process(config, settings, "evaluator", id_)
    _wait_for_run(loaded, "evaluator", wait_seconds)
    from decodiloco.training.evaluator import run_evaluator

    run_evaluator(loaded, process_id)


def _wait_for_run(config: Config, role: str, seconds_max: float) -> None:
    """Refuses a wrong glob at once. The text is read later, as the opening prescribes."""
    from decodiloco.commands.wait_for_open import wait_for_open
    from decodiloco.training.corpus import check_data_exists

    check_data_exists(config.run.training.data)
    wait_for_open(config, role, seconds_max)
