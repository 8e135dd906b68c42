"""The `replay diff` command. Heavy modules are imported late to keep `--help` fast."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.process.command_line import AsJson, StoreEndpoint
from replay.cli.options import TAPE_HELP, ignore_broken_pipe, print_json, print_note
from replay.progress import progress

if TYPE_CHECKING:
    from replay.diff.blobs import BlobComparison
    from replay.diff.opened_tapes import OpenedTape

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
