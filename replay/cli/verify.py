"""The checks: `replay verify`, `retrain` and `diff`. Imports are deferred to keep --help fast."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.process.command_line import DEFAULT_RUN, AsJson, StoreEndpoint
from decodiloco.process.progress import progress
from replay.cli.options import (
    TAPE_HELP,
    THREADS_MAX,
    LiveRunArgument,
    StoreOption,
    TapeArgument,
    find_tape,
    ignore_broken_pipe,
    print_json,
    print_note,
    refuse_options,
)
from streams.atomic_file import write_atomically
from streams.errors import Corrupt, UsageError
from streams.json_text import to_json

if TYPE_CHECKING:
    from replay.diff.blobs import BlobComparison
    from replay.diff.opened_tapes import OpenedTape
    from replay.tape.source import TapeSource
    from replay.verify.live_report import Alarm
    from replay.verify.live_verifier import FollowOutput

STORE_HELP = "Blob store of {}, instead of the one on its tape."


def verify(
    place: TapeArgument = DEFAULT_RUN,
    threads: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=THREADS_MAX,
            help="Merges to recompute in parallel; each needs its own memory. The result is the "
            "same. Default: the number of usable cores, or 1 with --follow.",
            show_default=False,
        ),
    ] = None,
    fragments: Annotated[
        bool, typer.Option("--fragments", help="Break the token table down by fragment.")
    ] = False,
    invariants: Annotated[
        bool,
        typer.Option("--invariants", help="Also check every invariant and print the counts."),
    ] = False,
    following: Annotated[
        bool, typer.Option("--follow", help="Verify a live run as it goes, until it is closed.")
    ] = False,
    first: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="POSITION",
            help="With --follow: start from the nearest snapshot before this position, or `now`.",
        ),
    ] = None,
    alarm: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="With --follow: also write an alarm to this file, as JSON."
        ),
    ] = None,
    store: StoreOption = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
    parent: Annotated[
        str | None,
        typer.Option(metavar="RUN", help="For a fork: its parent, if not found automatically."),
    ] = None,
) -> None:
    """Verify a run: check its hash chain and every digest, and recompute every merge.

    Reads all weights and deltas of the run. Reports the first difference and exits with 1.

    --follow continues across server and syncer restarts, and exits with 0 on SIGTERM. It only
    reads: a viewer's key is enough.
    """
    if following:
        once = {"--fragments": fragments, "--invariants": invariants, "--parent": parent}
        refuse_options("not with --follow", once)
        follow(
            place,
            verify=True,
            first=first or "1",
            threads=threads or 1,
            alarm=alarm,
            store=store,
            store_endpoint=store_endpoint,
            as_json=as_json,
        )
    else:
        refuse_options("only with --follow", {"--from": first, "--alarm": alarm})
        places = place, store, store_endpoint
        _verify_once(places, parent, threads, fragments, invariants, as_json)


def _verify_once(
    places: tuple[str, str | None, str | None],
    parent: str | None,
    threads: int | None,
    fragments: bool,
    invariants: bool,
    as_json: bool,
) -> None:
    """Verifies a run as far as its tape goes now, prints the report, and exits 1 on a failure.

    `places` are the run, its store and that store's endpoint. If all agrees, a fork is also
    compared with its parent, and the `invariants` are checked if asked for.
    """
    from decodiloco.process.resources import usable_cores
    from replay.tape.source import find_source
    from replay.verify.check_pool import difference_from
    from replay.verify.fork_parent import check_parent
    from replay.verify.report import report_lines, result_as_json
    from replay.verify.verification import VerificationResult, verify_run

    try:
        source = find_source(*places)
    except Corrupt as error:  # the tape file's header is corrupt
        if as_json:
            result = VerificationResult("", places[0], first_difference=difference_from(error))
            print_json(result_as_json(result))
        raise
    if source.url is not None:
        from decodiloco.connect.run_connection import check_reader_key

        check_reader_key(source.url, needs_all=True)
    print_note(source.note)
    with progress("verifying") as report_progress:
        result = verify_run(source, threads or min(usable_cores(), THREADS_MAX), report_progress)
    for line in report_lines(result, by_fragment=fragments, place=places[0]):
        print(line)
    fields = dict(result_as_json(result))
    if result.ok:
        agrees, line = check_parent(source, parent)
        if line:
            fields |= {"ok": agrees is not False, "parent_agrees": agrees}
            print(line)
    if invariants and fields["ok"]:
        fields |= _check_invariants(source, with_bytes=not result.synthetic)
    if as_json:
        print_json(fields)
    if not fields["ok"]:
        raise typer.Exit(1)


def _check_invariants(source: TapeSource, with_bytes: bool) -> dict[str, object]:
    """Checks and prints every invariant. Returns the fields for `--json`."""
    from replay.invariants.recorded_run import check_recorded_run

    with progress("invariants") as report_progress:
        invariants, broken = check_recorded_run(source, report_progress, with_bytes)
    for invariant in invariants.all:
        if invariant.checked:
            print(f"{invariant.checked:>12,}  {invariant.name}: {invariant.description()}")
    unchecked = {
        invariant.name: invariant.unchecked for invariant in invariants.all if invariant.unchecked
    }
    for name, why in unchecked.items():
        print(f"UNCHECKED: {name}: {why}; only its own code has recomputed it")
    if broken is not None:
        print(f"BROKEN: {broken}")
    counts = {
        invariant.name: invariant.checked for invariant in invariants.all if invariant.checked
    }
    return {"ok": broken is None, "invariants": counts, "invariants_unchecked": unchecked}


def follow(
    run: LiveRunArgument = DEFAULT_RUN,
    verify: Annotated[
        bool, typer.Option("--verify", help="Recompute every merge; stop at a difference.")
    ] = False,
    first: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="POSITION",
            help="First position, or `now`. --verify starts from the nearest snapshot before it.",
        ),
    ] = "1",
    threads: Annotated[
        int, typer.Option(min=1, max=THREADS_MAX, help="Merges to recompute in parallel.")
    ] = 1,
    alarm: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Also write an alarm to this file, as JSON."),
    ] = None,
    store: StoreOption = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """Follow a live run: print its events as they arrive, or verify them.

    Continues across server and syncer restarts until the run is closed (exit 0), something differs
    (exit 1), or SIGTERM (exit 0). Read-only: a viewer's key is enough.
    """
    import asyncio

    from replay.tape.source import find_live_run
    from replay.verify.live_verifier import verify_live

    if not verify and (alarm or store or store_endpoint or threads != 1):
        raise UsageError("--alarm, --store, --store-endpoint and --threads require --verify")
    source = find_live_run(run, store, store_endpoint)
    if not verify:
        from replay.tables.live import print_live

        with ignore_broken_pipe():
            fields = asyncio.run(print_live(source, first))
        if as_json:
            print_json(fields)
        return
    with _open_output() as output:
        result = asyncio.run(verify_live(source, first, threads, output))
    if result.alarm is not None:
        _report_alarm(result.alarm, alarm, as_json)
    if as_json:
        print_json(result.as_json())
    else:
        print(result.format())
    if result.alarm is not None:
        raise typer.Exit(1)


@contextmanager
def _open_output() -> Iterator[FollowOutput]:
    """Notes go to stderr; a terminal also gets a status line that updates in place."""
    from replay.verify.live_verifier import FollowOutput

    if not sys.stderr.isatty():
        yield FollowOutput(print_note)
        return
    from rich.console import Console

    with Console(stderr=True).status("following") as status:
        yield FollowOutput(print_note, status.update)


def _report_alarm(alarm: Alarm, path: Path | None, as_json: bool) -> None:
    """Reports the alarm on stderr, with --json on stdout, and atomically in the alarm file."""
    print_note(alarm.format())
    if as_json:
        print_json(alarm.as_json())
    if path is None:
        return
    try:
        write_atomically(path, to_json(alarm.as_json()) + "\n")
    except OSError as error:
        print_note(f"alarm file {path}: {error.strerror or error}; it was not written")


def retrain(
    context: typer.Context,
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
    until_merge: Annotated[
        int | None, typer.Option(min=1, metavar="MERGE", help="Stop after this merge.")
    ] = None,
    evaluate: Annotated[
        int | None,
        typer.Option(min=1, metavar="MERGES", help="Report validation loss every MERGES merges."),
    ] = None,
    store: StoreOption = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """Retrain the learners of a run and compare every delta with the tape.

    The learners read the same data, apply the same merges at the same steps, and stop and rejoin as
    recorded. For a script's run, add `-- COMMAND`: it runs in a sandbox that protects your files,
    and may use a debugger. For the built-in trainer, each merge is recomputed too.

    If this machine has the recorded fingerprint (processor, versions, threads), all must match bit
    for bit, or the command reports the first difference and exits 1. On another machine, or for a
    run on GPUs without `deterministic`, it only measures the distance to the stored deltas,
    which proves nothing, and exits 0.

    A blob that differs is replaced by the stored one so that the rest can still be compared. If
    that is missing, the exit code is 1, or 3 if retention deleted it. On a synthetic tape nothing
    is compared, and the command reports the loss of the merged model.
    """
    from decodiloco.cli.options import given_command
    from replay.retrain.report import report_lines, result_as_json
    from replay.retrain.retraining import RetrainScope, retrain_source
    from replay.retrain.script_retraining import retrain_script

    started_seconds = time.perf_counter()
    if until and until_merge:
        raise UsageError("give only one of --until and --until-merge")
    source = find_tape(place, store, store_endpoint)
    scope = RetrainScope(tuple(learner or ()), until, evaluate, until_merge)
    if command := given_command(context):
        if data or evaluate:
            raise UsageError("--data and --evaluate are for the built-in trainer, not for a script")
        result = retrain_script(source, scope, command, print_note)
    else:
        with progress("retraining") as report_progress:
            result = retrain_source(source, data, scope, report_progress)
    for line in report_lines(result):
        print(line)
    if as_json:
        seconds = time.perf_counter() - started_seconds
        print_json(result_as_json(result, seconds))
    may_lack_deleted_blob = result.unread and result.horizon.position
    if may_lack_deleted_blob and result.first_failure is None:
        raise result.horizon.beyond_horizon(result.run, "the stored copy of a blob that differs")
    if not result.ok:
        raise typer.Exit(1)


def diff(
    a: Annotated[str, typer.Argument(metavar="A", help=TAPE_HELP)],
    b: Annotated[str, typer.Argument(metavar="B", help=TAPE_HELP)],
    merges: Annotated[
        int, typer.Option(min=0, help="Differing merges to show, at most one per fragment.")
    ] = 3,
    compare_bytes: Annotated[
        bool,
        typer.Option("--bytes", help="Also compare the blobs that both name, in both stores."),
    ] = False,
    store_a: Annotated[
        str | None, typer.Option("--store-a", metavar="URL", help=STORE_HELP.format("A"))
    ] = None,
    store_b: Annotated[
        str | None, typer.Option("--store-b", metavar="URL", help=STORE_HELP.format("B"))
    ] = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """Show where two tapes diverge, each syncer's state there, and the effect on later merges.

    Exits with 0 when one tape is a prefix of the other, like a recording of a live run. Exits with
    1 when they diverge, belong to different runs, or one is corrupt; with --bytes also when a blob
    differs.
    """
    from replay.diff.comparison import compare
    from replay.diff.opened_tapes import compare_stores, open_tapes
    from replay.diff.report import comparison_as_json, report_lines
    from replay.tape.source import find_source

    sources = find_source(a, store_a, store_endpoint), find_source(b, store_b, store_endpoint)
    tapes = open_tapes(*sources)
    with closing(tapes[0]), closing(tapes[1]), progress("comparing") as report_progress:
        comparison = compare(tapes[0].side(report_progress), tapes[1].side(report_progress))
        compared = None
        if compare_bytes:
            compared = compare_stores(comparison, tapes, merges, report_progress, print_note)
    notes = [source.note for source in sources] + tapes[0].notes + tapes[1].notes
    for note in dict.fromkeys(notes):
        print_note(note)
    with ignore_broken_pipe():
        for line in report_lines(
            comparison, (sources[0].description, sources[1].description), merges
        ):
            _print_coloured(line)
        for line in (*_broken_lines(tapes), *_bytes_lines(compared)):
            print(line)
    agrees = comparison.agrees and not any(tape.broken for tape in tapes)
    agrees = agrees and (compared is None or not compared.count)
    if as_json:
        fields = {**comparison_as_json(comparison, merges), "agrees": agrees}
        fields["broken"] = [tape.broken or None for tape in tapes]
        if compared is not None:
            fields["bytes"] = _bytes_as_json(compared)
        print_json(fields)
    if not agrees:
        raise typer.Exit(1)


def _broken_lines(tapes: tuple[OpenedTape, OpenedTape]) -> Iterator[str]:
    for name, tape in zip("AB", tapes, strict=True):
        if tape.broken:
            yield f"BROKEN: {name} cannot be read further: {tape.broken}"


def _bytes_lines(compared: BlobComparison | None) -> Iterator[str]:
    """Yields the report of `diff --bytes`: how many blobs differ, and how the first ones do."""
    from decodiloco.monitor.status.describe import format_bytes

    if compared is None:
        return
    yield ""
    size = format_bytes(compared.bytes)
    yield f"{compared.blobs} blobs compared ({size}); {compared.count} differ"
    for key, what in compared.differences:
        yield f"    {key}: {what}"


def _bytes_as_json(compared: BlobComparison) -> dict[str, object]:
    return {
        "blobs": compared.blobs,
        "bytes": compared.bytes,
        "differ": compared.count,
        "unlike": [{"key": key, "what": what} for key, what in compared.differences],
    }


def _print_coloured(line: str) -> None:
    """On a terminal, A's lines are red and B's green."""
    colour = {"- ": typer.colors.RED, "+ ": typer.colors.GREEN}.get(line[:2])
    typer.secho(line, fg=colour)
