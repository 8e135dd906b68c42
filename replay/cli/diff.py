"""The `replay diff` command. Heavy modules are imported late to keep `--help` fast."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.process.command_line import AsJson, StoreEndpoint
from replay.cli.options import TAPE_HELP, ignore_broken_pipe, print_json, print_note
from replay.progress import progress

if TYPE_CHECKING:
    from replay.diff.blobs import BlobComparison
    from replay.diff.comparison import Comparison
    from replay.diff.opened_tapes import OpenedTape
    from replay.progress import ReportProgress
    from streams.events import Event

STORE_HELP = "Blob store of {}, instead of the one on its tape."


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
    from replay.diff.opened_tapes import open_tapes
    from replay.diff.report import comparison_as_json, report_lines
    from replay.tape.source import find_source

    sources = [
        find_source(source, store, store_endpoint) for source, store in ((a, store_a), (b, store_b))
    ]
    tapes = open_tapes(sources[0], sources[1])
    try:
        with progress("comparing") as report_progress:
            comparison = compare(tapes[0].side(report_progress), tapes[1].side(report_progress))
            compared = (
                _compare_bytes(comparison, tapes, merges, report_progress)
                if compare_bytes
                else None
            )
    finally:
        for tape in tapes:
            tape.close()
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


def _compare_bytes(
    comparison: Comparison,
    tapes: tuple[OpenedTape, OpenedTape],
    merges: int,
    report_progress: ReportProgress,
) -> BlobComparison | None:
    """Compares both copies of each blob in the common prefix, and the merges that are shown."""
    from itertools import islice

    from decodiloco.store.keys import blobs_named_by
    from replay.diff.blobs import BlobComparison, compare_copies, compare_merges
    from replay.diff.merges import first_differing
    from replay.diff.opened_tapes import read_available
    from streams.manifest import Manifest

    one, other = tapes
    if one.store is None or other.store is None:
        print_note("no bytes are compared: a store is not found")
        return None
    compared = BlobComparison()
    horizons = [each.horizon() for each in tapes]
    if any(horizon.position for horizon in horizons):
        positions = (
            f"A's is position {horizons[0].position}, B's is position {horizons[1].position}"
        )
        print_note(f"bytes beyond a horizon are not compared: {positions}")
    if comparison.same_run and one.store.url == other.store.url:
        print_note(f"both tapes name one store, {one.store.url}; name a copy of it with --store-b")
    elif comparison.same_run:

        def named() -> Iterator[tuple[str, Manifest]]:
            for envelope in islice(read_available(one.source, []), comparison.agreed.position):
                report_progress(envelope.position, comparison.agreed.position)
                if not all(horizon.has_blobs_at(envelope.position) for horizon in horizons):
                    continue
                if _is_deleted_checkpoint(envelope.event, tapes):
                    continue
                yield from blobs_named_by(one.source.run, envelope.event, one.opening)

        compare_copies(compared, named(), one.store, other.store)
    shown = [
        pair
        for pair in first_differing(comparison.pairs, merges)
        if all(
            merge is None or horizon.has_blobs_at(merge.position)
            for merge, horizon in zip((pair.one, pair.other), horizons, strict=True)
        )
    ]
    runs = one.source.run, other.source.run
    compare_merges(compared, shown, runs, one.store, other.store)
    return compared


def _is_deleted_checkpoint(event: Event, tapes: Iterable[OpenedTape]) -> bool:
    """Whether retention has deleted this checkpoint in one of the stores."""
    from replay.tape.checkpoints import is_deleted_from

    return any(
        is_deleted_from(each.store, each.opening.run, event)
        for each in tapes
        if each.store is not None and each.opening is not None
    )


def _broken_lines(tapes: tuple[OpenedTape, OpenedTape]) -> Iterator[str]:
    for name, tape in zip("AB", tapes, strict=True):
        if tape.broken:
            yield f"BROKEN: {name} cannot be read further: {tape.broken}"


def _bytes_lines(compared: BlobComparison | None) -> Iterator[str]:
    from decodiloco.monitor.status.describe import format_bytes

    if compared is None:
        return
    yield ""
    size = format_bytes(compared.bytes)
    yield f"{compared.blobs} blobs compared ({size}); {compared.count} differ"
    for each in compared.differences:
        yield f"    {each.key}: {each.description}"


def _bytes_as_json(compared: BlobComparison) -> dict[str, object]:
    return {
        "blobs": compared.blobs,
        "bytes": compared.bytes,
        "differ": compared.count,
        "unlike": [{"key": each.key, "what": each.description} for each in compared.differences],
    }


def _print_coloured(line: str) -> None:
    """On a terminal, A's lines are red and B's green."""
    colour = {"- ": typer.colors.RED, "+ ": typer.colors.GREEN}.get(line[:2])
    typer.secho(line, fg=colour)
