"""Options and output functions that the `replay` commands share. Imports nothing heavy."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.process.command_line import run_argument
from streams.errors import UsageError
from streams.json_text import to_json

if TYPE_CHECKING:
    from replay.tape.source import TapeSource

TAPE_HELP = "A run folder, run.toml, nats://host:port/run, tape file, or archive: s3://bucket/run."
RUN_HELP = "A live run: a run folder, its run.toml, or nats://host:port/run."
STORE_HELP = "Blob store to use instead of the one on the tape: file:///folder or s3://bucket."
THREADS_MAX = 256

TapeArgument = Annotated[str, run_argument(TAPE_HELP)]
LiveRunArgument = Annotated[str, run_argument(RUN_HELP)]
PositionOption = Annotated[
    int | None, typer.Option("--at", min=1, metavar="POSITION", help="After this position.")
]
MergeOption = Annotated[int | None, typer.Option(min=0, help="After this merge; 0: the start.")]
StepOption = Annotated[int | None, typer.Option(min=0, hidden=True)]  # released for --merge
StoreOption = Annotated[str | None, typer.Option("--store", metavar="URL", help=STORE_HELP)]


def refuse_options(why: str, given: Mapping[str, object]) -> None:
    """Raises UsageError if any of these options, by name, has a value."""
    names = [name for name, value in given.items() if value is not None and value is not False]
    if names:
        raise UsageError(f"{', '.join(names)}: {why}")


def print_note(text: str) -> None:
    """Prints a note to stderr, unless it is empty."""
    if text:
        print(f"replay: {text}", file=sys.stderr, flush=True)


def find_tape(place: str, store: str | None = None, endpoint: str | None = None) -> TapeSource:
    """Resolves a command's run, and prints why a preferred source was skipped."""
    from replay.tape.source import find_source

    source = find_source(place, store, endpoint)
    print_note(source.note)
    return source


def print_json(fields: Mapping[str, object]) -> None:
    """Prints the result of `--json`: one object on one line."""
    print(to_json(fields), flush=True)


@contextmanager
def ignore_broken_pipe() -> Iterator[None]:
    """Discards further output once the reader of stdout, such as `head`, has closed the pipe."""
    try:
        yield
        sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
