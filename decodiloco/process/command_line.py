"""What the programs `decodiloco` and `replay` share: entry point, help style and options.

Imports only typer, so that `--help` is fast.
"""

from __future__ import annotations

import atexit
import gc
import os
import shutil
import sys
import traceback
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperCommand

from decodiloco.errors import check_system
from decodiloco.process.script_command import COMMAND_FILE
from streams.errors import Failure, UsageError
from streams.sanitize import sanitize_lines

INTERRUPTED = 130  # the shell's code for SIGINT
DEFAULT_RUN = "run.toml"
PAGE_PORT = 8642  # of the dashboard, if it is free

AsJson = Annotated[bool, typer.Option("--json", help="One JSON object as the last line of stdout.")]
StoreEndpoint = Annotated[
    str | None, typer.Option("--store-endpoint", metavar="URL", help="S3 endpoint, if not AWS.")
]


class TakesCommand(TyperCommand):
    """Keeps the words after `--` in `context.meta["command"]`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if "--" in args and not _is_only_the_run(rest := args[args.index("--") + 1 :]):
            ctx.meta["command"], args = rest, args[: args.index("--")]
        elif any(_is_script(word, before) for before, word in pairwise(["", *args])):
            raise UsageError("put `--` before your command, as in `-- python train.py`")
        return super().parse_args(ctx, args)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "[-- COMMAND ...]"]


def _is_script(word: str, before: str) -> bool:
    """Python files may also be the training text."""
    return word.endswith(".py") and "=" not in word and before != "--data"


def _is_only_the_run(words: list[str]) -> bool:
    """As in `up -- run.toml`, where `--` only ends the options."""
    if len(words) != 1 or words[0].endswith((".py", ".sh")):
        return False
    is_data = os.access(words[0], os.F_OK) and not shutil.which(words[0])
    return is_data or "://" in words[0] or words[0].endswith((".toml", ".invite"))


def default_config() -> Path:
    """run.toml in the current folder. Raises UsageError if there is none."""
    if not Path(DEFAULT_RUN).exists():
        raise UsageError(
            "no run.toml here; name the run as the first argument, or write one with "
            "`decodiloco init`"
        )
    return Path(DEFAULT_RUN)


def default_run() -> str:
    """The run that run.toml in the current folder stands for.

    The run.toml of `decodiloco init` has no addresses: `up` chooses them, and writes them into the
    run's folder. That folder is then the run. A script needs no run.toml: its run is the only one
    in runs/, or the only one that is under way.
    """
    from decodiloco.config.loading import read_tables

    scripted = sorted(each.parent for each in Path("runs").glob(f"*/{COMMAND_FILE}"))
    if scripted and not Path(DEFAULT_RUN).exists():
        live = [each for each in scripted if (each / "processes.json").exists()]
        first, *others = map(str, live or scripted)
        if others:
            raise UsageError(f"name the run as an argument: {first} or {' or '.join(others[-8:])}")
        typer.echo(sanitize_lines(f"using {first}"), err=True)
        return first
    match read_tables(default_config()):
        case {"here": {"store": _}}:
            pass
        case {"run": {"name": str(name)}} if os.path.isfile(f"runs/{name}/{DEFAULT_RUN}"):  # noqa: PTH113
            note = f"{DEFAULT_RUN} names no store; using runs/{name}, where `up` ran it"
            typer.echo(sanitize_lines(note), err=True)
            return f"runs/{name}"
    return DEFAULT_RUN


def run_argument(text: str) -> Any:
    """The first argument of a command, whose default must be DEFAULT_RUN."""

    def find(context: typer.Context, parameter: typer.CallbackParam, run: str) -> str:
        source = context.get_parameter_source(str(parameter.name))
        is_left_out = source is not None and source.name == "DEFAULT"
        return default_run() if is_left_out or (run == DEFAULT_RUN and Path(run).exists()) else run

    return typer.Argument(metavar="RUN", help=text, callback=find)


def either_spelling(values: dict[str, int | None]) -> int | None:
    """The value of an option that has a released spelling too. Raises UsageError for both."""
    given = [value for value in values.values() if value is not None]
    if len(given) > 1:
        raise UsageError(f"{' and '.join(values)} mean the same; give only one of them")
    return given[0] if given else None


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


def _skip_last_collections() -> None:
    """With torch loaded, they take a second. But without them Triton reports leaks on stderr."""
    if "triton" not in sys.modules:
        gc.freeze()


def run_program(app: typer.Typer) -> None:
    """Runs the command in `sys.argv`. A Failure becomes a line on stderr and its exit code."""
    name = app.info.name
    end = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)  # a user's command may follow
    ours, rest = sys.argv[1:end], sys.argv[end:]
    debug = "--debug" in ours
    atexit.register(_skip_last_collections)
    try:
        check_system()
        app([*(each for each in ours if each != "--debug"), *rest], prog_name=name)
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
