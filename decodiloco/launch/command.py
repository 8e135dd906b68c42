"""What the launcher tells a script about its command: the files, and how to start it again."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from fnmatch import fnmatch
from pathlib import Path

from decodiloco.launch.folder import free_name_beside

# Code and configs. Other files are data, which has its own comparison, or the script's output.
SCRIPT_FILES = ("*.py", "*.sh", "*.yaml", "*.yml", "*.toml", "*config*.json", "*args*.json")
UP_FLAGS = ("--json", "--page", "--no-page", "--main-output")  # they take no value


def named_files(command: Sequence[str]) -> list[str]:
    """The files of code and configs that a command names, also as `--option=FILE`.

    The paths are absolute, since a script may change its folder.
    """
    found = []
    for word in command:
        path = word.rpartition("=")[2]
        is_code = any(fnmatch(path, pattern) for pattern in SCRIPT_FILES)
        if is_code and os.path.isfile(path):  # noqa: PTH113 (never raises)
            found.append(str(Path(path).absolute()))
    return found


def up_advice(argv: Sequence[str], folder: Path, run: str, command: Sequence[str]) -> str:
    """Advice for a user whose script is not the one that began the run in `folder`.

    It gives one command that continues that run anyway, and one that starts a new run beside it.
    `argv` is the command line of `decodiloco up`.
    """
    # The words between `up` and the `--` before the script's command.
    options = argv[argv.index("up") + 1 : -len(command) - 1] if "up" in argv else ()
    new_folder = free_name_beside(folder, run)
    new_options = [
        *_without_folder(options, folder),
        "--dir",
        str(new_folder),
        "--set",
        f"name={new_folder.name}",
    ]
    script = shlex.join(command)
    same_arguments = shlex.join([*options, "--", *command])
    return (
        f"If that is intended, let it run; `decodiloco up {same_arguments}` continues it. "
        f"To start anew: `decodiloco up {shlex.join(new_options)} -- {script}`"
    )


def learner_advice(command: Sequence[str]) -> str:
    """As `up_advice`, for a learner of a run that was created elsewhere."""
    return (
        "To continue the run as it began, stop this learner, and repeat its command with the "
        f"host's script and arguments. To start anew: `decodiloco up -- {shlex.join(command)}`"
    )


def _without_folder(options: Sequence[str], folder: Path) -> list[str]:
    """The options of `up` without those that name the old run: folder, run.toml and --restore."""
    run_paths = folder, folder / "run.toml"
    kept: list[str] = []
    for word in options:
        previous = kept[-1] if kept else ""
        names_run = Path(word.removeprefix("--dir=").removeprefix("--config=")) in run_paths
        is_value = previous.startswith("--") and "=" not in previous and previous not in UP_FLAGS
        is_dropped = names_run or word == "--restore"
        if names_run and previous in ("--dir", "--config"):
            kept.pop()
        elif is_value or not is_dropped:  # the value of another option always stays
            kept.append(word)
    return kept
