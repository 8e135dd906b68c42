"""The folder and the config of `decodiloco up -- COMMAND`, which needs no file."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

from decodiloco.config import Config
from decodiloco.config.resolving import continued_config
from decodiloco.local.earlier_run import is_replaceable, set_aside, stored_settings
from decodiloco.local.run_folder import (
    COMMAND_FILE,
    check_same_run,
    command_suffix,
    existing_config,
    existing_summary,
    write_atomically,
)
from streams.errors import AskedWrongly, Failure


def script_tables(command: Sequence[str], folder: Path | None) -> dict[str, Any]:
    """A run is named after its folder, or else after its script: train, train-2 and so on.

    The same command continues an unfinished run. After a finished one it trains anew, as the
    script alone would.
    """
    if folder is not None:
        existing = existing_config(folder)
        return {"run": {"name": existing.run.name if existing else _as_name(folder.resolve().name)}}
    scripts = (Path(word).stem for word in command if word.endswith((".py", ".sh")))
    stem = _as_name(next(scripts, ""))
    taken = sorted(Path("runs").glob(f"{stem}*/{COMMAND_FILE}"), key=lambda x: -x.stat().st_mtime)
    for each in (path.parent for path in taken):
        if re.fullmatch(rf"{stem}(-\d+)?", each.name) and _is_continued(each, command):
            return {"run": {"name": each.name}}
    names = (f"{stem}-{number}" if number > 1 else stem for number in count(1))
    return {"run": {"name": next(name for name in names if _is_free(Path("runs", name)))}}


def prepare_script_folder(
    folder: Path, requested: Config, command: Sequence[str], note: Callable[[str], None]
) -> Config:
    """The config to run with. A run that has merged nothing gives way: the script may be mended."""
    if requested.run.model.source:
        raise AskedWrongly(
            "run.model.from is for the built-in trainer, and a script builds its own model; remove "
            "that setting, or the command after `--`"
        )
    config, existing = requested, existing_config(folder)
    if existing and is_replaceable(folder, existing):
        kept = set_aside(folder, existing)
        note(f"the earlier run here merged nothing; starting anew, its logs are in {kept}")
    elif existing:
        check_same_run(folder, requested, stored_settings(existing))
        config = continued_config(existing, requested)
        if not _is_continued(folder, command):
            earlier = command_suffix(folder).removeprefix(" -- ") or "the built-in trainer"
            note(f"WARNING: this continues a run of {earlier}; for a new run, use another --dir")
    write_atomically(folder / COMMAND_FILE, _as_text(command) + "\n")
    note(f"run {config.run.name} is in {folder}")
    return config


def _is_continued(folder: Path, command: Sequence[str]) -> bool:
    return command_suffix(folder) == f" -- {_as_text(command)}" and not existing_summary(folder)


def _is_free(folder: Path) -> bool:
    """Also if a script has failed there before its first merge."""
    if not folder.exists():
        return True
    if command_suffix(folder) and not any(
        (folder / each).exists() for each in ("processes.json", "summary.json")
    ):
        with suppress(Failure):
            existing = existing_config(folder)
            return existing is None or is_replaceable(folder, existing)
    return False


def _as_text(command: Sequence[str]) -> str:
    return shlex.join(command).encode(errors="replace").decode()


def _as_name(text: str) -> str:
    return re.sub(r"[^a-z0-9]+", "-", text.lower())[:40].strip("-") or "script"
