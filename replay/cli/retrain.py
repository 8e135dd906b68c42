"""The `replay retrain` command. Heavy imports are local to keep `replay --help` fast."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.process.command_line import DEFAULT_RUN, AsJson, StoreEndpoint
from replay.cli.options import (
    StoreOption,
    TapeArgument,
    print_json,
    print_note,
)
from replay.progress import progress

if TYPE_CHECKING:
    from replay.progress import ReportProgress
    from replay.retrain.result import RetrainResult
    from replay.retrain.retraining import RetrainScope
    from replay.tape.source import TapeSource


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
    from replay.retrain.retraining import RetrainScope
    from replay.tape.source import find_source

    started_seconds = time.perf_counter()
    source = find_source(place, store, store_endpoint)
    print_note(source.note)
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


def retrain_source(
    source: TapeSource, data: str | None, scope: RetrainScope, report_progress: ReportProgress
) -> RetrainResult:
    """Retrains a tape. `data` overrides the location of the training text."""
    from decodiloco.errors import BlobMissing, ConfigInvalid
    from decodiloco.training.text.corpus import read_corpus
    from replay.errors import NotReached
    from replay.retrain.retraining import check_reproducible, retrain_tape
    from replay.state.checked_fold import fold_checked
    from replay.state.rebuild import opening_event, read_opening
    from replay.tape.horizon import horizon_of
    from streams.events import LearnerJoined

    records = list(source.envelopes())
    opened = opening_event(records[0] if records else None, source)
    events = (record.event for record in records)
    known = sorted({event.learner for event in events if isinstance(event, LearnerJoined)})
    for name in scope.learners:
        if name not in known:
            raise NotReached(
                f"run {source.run}: no learner {name} on this tape; there are {', '.join(known)}"
            )
    horizon = horizon_of(records)
    if scope.learners and horizon.position:
        raise horizon.beyond_horizon(
            source.run, "the stored work of the learners that are not retrained"
        )
    store = source.open_store(opened)
    try:
        opening = read_opening(store, opened)
        for _ in fold_checked(records, opening):
            pass  # reject an invalid tape before training
        run = opening.run
        check_reproducible(run)
        training = run.training if data is None else run.training.model_copy(update={"data": data})
        try:
            corpus = read_corpus(training, run.model.context)
        except ConfigInvalid as error:
            hint = "" if data is not None else "; pass the run's training text with --data"
            raise ConfigInvalid(f"{error}{hint}") from None
        return retrain_tape(records, opening, store, corpus, scope, report_progress)
    except BlobMissing as error:
        if not horizon.position:
            raise
        raise horizon.beyond_horizon(source.run, f"a required blob ({error})") from error
    finally:
        store.close()
