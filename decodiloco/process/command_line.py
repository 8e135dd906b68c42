"""What the programs `decodiloco` and `replay` share: entry point, help style and options.

Imports only typer, so that `--help` is fast.
"""

from __future__ import annotations

import os
import sys
import traceback
from typing import Annotated, Any

import typer

from streams.errors import Failure
from streams.sanitize import sanitize_lines

INTERRUPTED = 130  # the shell's code for SIGINT

AsJson = Annotated[bool, typer.Option("--json", help="One JSON object as the last line of stdout.")]
StoreEndpoint = Annotated[
    str | None, typer.Option("--store-endpoint", metavar="URL", help="S3 endpoint, if not AWS.")
]


def examples(*lines: str) -> str:
    """A help epilog whose lines are not rewrapped."""
    return "\b\nExamples:\n" + "\n".join(f"  {line}" for line in lines)


def new_program(name: str, summary: str, **options: Any) -> typer.Typer:
    """A program without commands. It has `--version` and `-h`, and prints plain text."""
    app = typer.Typer(
        name=name,
        help=f"{summary}\n\nExit codes: 0 success, 1 mismatch, 2 usage error, 3 external failure. "
        "Add --debug to any command to see the traceback of an error.",
        no_args_is_help=True,
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
        **options,
    )

    def print_version(requested: bool) -> None:
        if requested:
            from importlib.metadata import version

            typer.echo(f"{name} {version('decodiloco')}")
            raise typer.Exit

    @app.callback()
    def global_options(
        version: bool = typer.Option(
            False, "--version", callback=print_version, is_eager=True, help="Print the version."
        ),
    ) -> None:
        pass

    return app


def run_program(app: typer.Typer) -> None:
    """Runs the command in `sys.argv`. A Failure becomes a line on stderr and its exit code."""
    name = app.info.name
    debug = "--debug" in sys.argv
    try:
        app([argument for argument in sys.argv[1:] if argument != "--debug"], prog_name=name)
    except Failure as failure:
        if debug:
            traceback.print_exc()
        typer.echo(f"{name}: {sanitize_lines(str(failure))}", err=True)
        sys.exit(failure.exit_code)
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
    except BrokenPipeError:  # the reader, such as `head`, has exited
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    except Exception:  # Python's own exit code, 1, would tell a supervisor that the data differs
        traceback.print_exc()
        sys.exit(Failure.exit_code)
