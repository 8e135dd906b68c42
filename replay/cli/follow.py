"""The `replay follow` command. Heavy modules are imported late to keep `--help` fast."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.process.command_line import AsJson, StoreEndpoint
from replay.cli.options import (
    RUN_HELP,
    THREADS_MAX,
    StoreOption,
    ignore_broken_pipe,
    print_json,
    print_note,
)
from streams.errors import AskedWrongly
from streams.json_text import to_json

if TYPE_CHECKING:
    from replay.tape.source import TapeSource
    from replay.verify.live_report import Alarm, FollowResult
    from replay.verify.live_verifier import FollowOutput


def follow(
    run: Annotated[str, typer.Argument(metavar="RUN", help=RUN_HELP)],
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

    if not verify and (alarm or store or store_endpoint or threads != 1):
        raise AskedWrongly("--alarm, --store, --store-endpoint and --threads require --verify")
    source = find_live_run(run, store, store_endpoint)
    if not verify:
        from replay.tables.printing import print_live

        with ignore_broken_pipe():
            fields = asyncio.run(print_live(source, first))
        if as_json:
            print_json(fields)
        return
    result = asyncio.run(_verify(source, first, threads))
    if result.alarm is not None:
        _report_alarm(result.alarm, alarm, as_json)
    if as_json:
        print_json(result.as_json())
    else:
        print(result.format())
    if result.alarm is not None:
        raise typer.Exit(1)


async def _verify(source: TapeSource, start: str, threads: int) -> FollowResult:
    import asyncio

    from decodiloco.connect.run_connection import whole_tape
    from replay.verify.live_verifier import LiveVerifier
    from replay.verify.startup import CLIENT, open_blobs, parse_first, start_shadow, stop_on_signal
    from streams.nats.connection import connect

    assert source.url is not None
    stop = asyncio.Event()
    stop_on_signal(stop)
    connection = await connect(source.url, CLIENT)
    try:
        tape = whole_tape(connection, source.run)
        blobs, opened = await open_blobs(tape, source)
        try:
            first = await parse_first(tape, start)
            with _open_output() as output:
                shadow = await start_shadow(tape, blobs, opened, first, output.note)
                verifier = LiveVerifier(tape, shadow, threads, output)
                verifier.stop = stop
                return await verifier.run()
        finally:
            await asyncio.to_thread(blobs.close)
    finally:
        await connection.close()


@contextmanager
def _open_output() -> Iterator[FollowOutput]:
    """Notes go to stderr; a terminal also gets a status line that updates in place."""
    from replay.verify.live_verifier import FollowOutput

    if not sys.stderr.isatty():
        yield FollowOutput(print_note)
        return
    from rich.console import Console

    with Console(stderr=True).status("following") as status:
        yield FollowOutput(print_note, lambda line: status.update(line))


def _report_alarm(alarm: Alarm, path: Path | None, as_json: bool) -> None:
    """Reports the alarm on stderr, with --json on stdout, and atomically in the alarm file."""
    print_note(alarm.format())
    if as_json:
        print_json(alarm.as_json())
    if path is None:
        return
    temporary = path.with_name(f".{path.name}.aside")
    try:
        temporary.write_text(to_json(alarm.as_json()) + "\n", encoding="utf-8")
        temporary.replace(path)
    except OSError as error:
        print_note(f"alarm file {path}: {error.strerror or error}; it was not written")
