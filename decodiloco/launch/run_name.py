"""Names the run of `decodiloco up -- COMMAND`, which has no config file to give it a name."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

from decodiloco.config.loading import read_tables
from decodiloco.gateway.access import FOLDER as ACCESS_FOLDER
from decodiloco.launch.earlier_run import is_replaceable
from decodiloco.launch.folder import existing_config
from decodiloco.process.script_command import COMMAND_FILE, command_suffix
from streams.errors import Failure


def script_tables(
    command: Sequence[str], folder: Path | None, in_use: Sequence[Path] = ()
) -> dict[str, Any]:
    """The config tables for a script that has no config file, which give the run its name.

    A run is named after its folder, or else after its script: train, train-2 and so on. The same
    command continues an unfinished run. After a finished one it trains anew, as the script alone
    would, and so it does if that run's folder is `in_use` by another launcher.
    """
    if folder is not None:
        existing = existing_config(folder)
        if existing and existing.here.fork_of:  # only its run.toml has a fork's settings
            return read_tables(folder / "run.toml")
        name = existing.run.name if existing else _as_name(folder.resolve().name)
    else:
        scripts = (Path(word).stem for word in command if word.endswith((".py", ".sh")))
        stem = _as_name(next(scripts, ""))
        name = _unfinished_name(stem, command, in_use) or _free_name(stem, in_use)
    return {"run": {"name": name}}


def _unfinished_name(stem: str, command: Sequence[str], in_use: Sequence[Path]) -> str | None:
    """The name of the newest run in runs/ that this command can continue."""
    command_files = Path("runs").glob(f"{stem}*/{COMMAND_FILE}")
    for path in sorted(command_files, key=lambda path: -path.stat().st_mtime):
        folder = path.parent
        if folder in in_use:
            continue
        if re.fullmatch(rf"{stem}(-\d+)?", folder.name) and is_continued(folder, command):
            return folder.name
    return None


def _free_name(stem: str, in_use: Sequence[Path]) -> str:
    """The first of `stem`, `stem-2` and so on whose folder in runs/ can take a new run."""
    names = (f"{stem}-{number}" if number > 1 else stem for number in count(1))
    unused = (name for name in names if Path("runs", name) not in in_use)
    return next(name for name in unused if _is_free(Path("runs", name)))


def is_continued(folder: Path, command: Sequence[str]) -> bool:
    """Whether the folder has an unfinished run of this command."""
    is_finished = (folder / "summary.json").exists()
    return command_suffix(folder) == f" -- {command_text(command)}" and not is_finished


def _is_free(folder: Path) -> bool:
    """Whether a new run may use the folder: also if a script has failed there before any merge."""
    if not folder.exists():
        return True
    if [*folder.glob("*")] == [folder / ACCESS_FOLDER]:  # the backup of a lost host's keys
        return True
    is_running = (folder / "processes.json").exists()
    is_finished = (folder / "summary.json").exists()
    has_script = bool(command_suffix(folder))
    if has_script and not (is_running or is_finished):
        with suppress(Failure):
            existing = existing_config(folder)
            return existing is None or is_replaceable(folder, existing)
    return False


def command_text(command: Sequence[str]) -> str:
    return shlex.join(command).encode(errors="replace").decode()


def _as_name(text: str) -> str:
    return re.sub(r"[^a-z0-9]+", "-", text.lower())[:40].strip("-") or "script"
