"""The `replay retrain` command. Heavy imports are local to keep `replay --help` fast."""

from __future__ import annotations

import time
from typing import Annotated

import typer

from decodiloco.process.command_line import DEFAULT_RUN, AsJson, StoreEndpoint
from replay.cli.options import (
    StoreOption,
    TapeArgument,
    find_tape,
    print_json,
)
from replay.progress import progress


def retrain(
    place: TapeArgument = DEFAULT_RUN,
    data: Annotated[
        str | None,
        typer.Option(metavar="GLOB", help="The run's training text, if it has moved."),
    ] = None,
    learner: Annotated[
        list[str] | None,
        typer.Option(
            metavar="ID",
            help="Retrain only this learner (repeatable); use the stored deltas of the others.",
        ),
    ] = None,
    until: Annotated[
        int | None, typer.Option(min=1, metavar="POSITION", help="Stop after this position.")
    ] = None,
    evaluate: Annotated[
        int | None,
        typer.Option(min=1, metavar="MERGES", help="Report the held-out loss every MERGES merges."),
    ] = None,
    store: StoreOption = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """Retrain the learners of a run and compare every delta with the tape.

    The learners read the same text from the same cursors, adopt the same versions at the same
    steps, and stop and rejoin as recorded. Each merge is recomputed from their deltas.

    If this machine has the recorded fingerprint (processor, versions, threads), every delta, every
    merge and the final model must match bit for bit. Otherwise the command reports the first
    difference and exits 1. On another machine it only measures the distance to the stored deltas,
    which proves nothing, and exits 0.

    A blob that differs is replaced by the stored one so that the rest can still be compared. If
    that is missing, the exit code is 1, or 3 if retention deleted it. On a synthetic tape nothing
    is compared, and the command reports the loss of the merged model.
    """
    from replay.retrain.result import report_lines, result_as_json
    from replay.retrain.retraining import RetrainScope, retrain_source

    started_seconds = time.perf_counter()
    source = find_tape(place, store, store_endpoint)
    scope = RetrainScope(tuple(learner or ()), until, evaluate)
    with progress("retraining") as report_progress:
        result = retrain_source(source, data, scope, report_progress)
    for line in report_lines(result):
        print(line)
    if as_json:
        seconds = time.perf_counter() - started_seconds
        print_json(result_as_json(result, seconds))
    if result.unread and result.horizon.position and result.first_failure is None:
        raise result.horizon.beyond_horizon(result.run, "the stored copy of a blob that differs")
    if not result.ok:
        raise typer.Exit(1)
