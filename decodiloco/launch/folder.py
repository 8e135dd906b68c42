"""A run folder: its lock, its run.toml and its summary."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from shlex import quote
from typing import Any

from decodiloco.config import Config, RunConfig, load_config
from decodiloco.config.loading import moved_from, read_tables
from decodiloco.config.moved_folder import EMBEDDED_NATS_URL, TOML_HEADER
from decodiloco.config.recipe import with_recipe
from decodiloco.config.resolving import differing_values, folder_differences
from decodiloco.config.table import setting_name
from decodiloco.errors import ConfigDiffers
from decodiloco.gateway.access import AccessFolder
from decodiloco.launch.config import (
    to_toml,
    toml_literal,
)
from decodiloco.process.script_command import command_suffix
from decodiloco.protocol.steering import CHANGEABLE_KEYS, MODEL_KEYS, STORED_TEXT_KEYS
from streams.address import redacted_address
from streams.atomic_file import write_atomically
from streams.errors import TransientError, UsageError, os_errors_as
from streams.file_lock import try_lock
from streams.json_text import to_json

TEXT_ID_FILE = "text.digest"
OPTIONS_FILE = "options.txt"  # `--ranks` and `--bind` of the last start, for advice
SUMMARY_KEYS = {  # every release has written these
    *("dir", "run", "learners", "tokens", "steps", "merges", "refused", "kills", "learner_steps"),
    *("loss_first", "loss_last", "longest_merge_gap_seconds", "left_early", "digests_equal"),
}


class FolderInUse(UsageError):
    """Another process has locked the run folder."""


def is_run_folder(folder: Path) -> bool:
    """Whether `up`, `demo` or `fork` has put a run in this folder.

    Any one of a run's files is enough, since a user may have deleted the others.
    """
    try:
        if holds_tape(folder):
            return True
        config = existing_config(folder)  # raises for a user's own run.toml without `[here]`
        is_finished = (folder / "summary.json").is_file() and (folder / "run.tape").is_file()
        is_fork = config is not None and config.here.fork_of is not None
        return is_finished or is_fork or (folder / TEXT_ID_FILE).is_file()
    except OSError, UsageError:  # whoever reads the config reports it
        return False


def was_locked_by_up(folder: Path) -> bool:
    """Whether the folder has the lock file of `up`, with its logs or a run.toml that it wrote.

    This proves less than `is_run_folder`: `restore --local` leaves a lock and logs beside a user's
    own file too.
    """
    try:
        if not (folder / "lock").is_file():
            return False
        if (folder / "logs").is_dir():
            return True
        return (folder / "run.toml").read_bytes().startswith(TOML_HEADER.encode())
    except OSError:
        return False


def folder_of_config(path: Path) -> Path | None:
    """The run folder that has `path` as its run.toml; None if `path` is a user's own config.

    It is a user's own also if its folder has no tape, while runs/NAME has the tape of its run.
    """
    folder = path.parent
    if path.name != "run.toml" or not is_run_folder(folder):
        return None
    match read_tables(path):
        case {"run": {"name": str(name)}} if holds_tape(Path("runs", name)):
            return folder if holds_tape(folder) else None
    return folder


@contextmanager
def lock_folder(
    folder: Path, refusal: str = "", advice: str = "choose another one with --dir"
) -> Iterator[None]:
    """Create the run folder if needed, and lock it.

    Raises TransientError if it is not writable, FolderInUse if another process has the lock.
    """
    with os_errors_as(TransientError, f"folder {folder}", advice):
        (folder / "logs").mkdir(parents=True, exist_ok=True)
        lock = (folder / "lock").open("a")
    with lock:
        if not try_lock(lock):
            raise FolderInUse(
                refusal
                or f"folder {folder}: another demo or up runs in it; stop that one, or choose "
                "another folder with --dir"
            )
        yield


def existing_config(folder: Path) -> Config | None:
    """The config in the folder's run.toml, if there is one."""
    path = folder / "run.toml"
    return load_config(path) if path.exists() else None


def repeated_options(folder: Path) -> str:
    """The end of an `up` that starts a fork of the folder's run as that was started."""
    path = folder / OPTIONS_FILE
    return (path.read_text("utf-8", "replace") if path.is_file() else "") + command_suffix(folder)


def free_name_beside(folder: Path, run: str) -> Path:
    """A folder for a fork of this run."""
    beside = (folder.resolve() if folder.name in ("", "..") else folder).parent
    candidates = (beside / f"{run[:24]}-{number}" for number in count(2))
    return next(path for path in candidates if not path.exists())


def original_of(folder: Path) -> Path | None:
    """The run folder of which this one is a copy that was not started yet, if that still exists."""
    earlier = moved_from(folder)
    return earlier if earlier is not None and os.access(earlier / "run.toml", os.R_OK) else None


def check_own_store(folder: Path) -> None:
    """Raises UsageError for a copy that shares a store or a server with its original."""
    original = original_of(folder)
    if original is None:
        return
    ours = existing_config(folder)
    theirs = existing_config(original)
    if ours is None or theirs is None:
        return
    if ours.run.name != theirs.run.name:
        return
    is_embedded = ours.here.nats == EMBEDDED_NATS_URL  # then each folder starts its own server
    has_same_server = ours.here.nats == theirs.here.nats and not is_embedded
    if ours.here.store == theirs.here.store:
        shared = ours.here.store
    elif has_same_server and not holds_tape(folder):
        shared = redacted_address(ours.here.nats)
    else:
        return
    raise UsageError(
        f"{folder} and {original} would both write run {ours.run.name} to {shared}. Continue in "
        f"{original}, which may be newer, or rename that folder if it has not trained since it "
        f"was copied. To keep both:\n  decodiloco fork {quote(str(folder))} --name "
        f"{free_name_beside(folder, ours.run.name).name}"
    )


def check_same_run(folder: Path, requested: Config, opened: RunConfig | None = None) -> None:
    """Raise ConfigDiffers, listing the differences, if the folder holds another run.

    `opened` has the values that were chosen at run creation, which run.toml lacks.
    """
    existing = existing_config(folder)
    if existing is None:
        return
    existing = existing.model_copy(update={"run": opened or with_recipe(existing.run)})
    if differences := folder_differences(existing, requested):
        use = "see its summary" if existing_summary(folder) else "continue it"
        raise ConfigDiffers(
            f"folder {folder} holds run {existing.run.name} with other settings:\n"
            + "\n".join(f"  {line}" for line in differences)
            + f"\nuse the same settings to {use}, or choose another folder with --dir"
            + (_continuation_advice(folder, existing.run, requested.run) if opened else "")
        )


def _continuation_advice(folder: Path, opened: RunConfig, requested: RunConfig) -> str:
    """Advice on how to go on with the `requested` settings, where the run has `opened` ones.

    That is `decodiloco set` if a running run can change them, or else a fork. It is empty if the
    model or the name differs.
    """
    values = differing_values(requested, opened)
    if not values or any(key.startswith((*MODEL_KEYS, "name")) for key in values):
        return ""
    if opened.model.source and any(key.startswith(STORED_TEXT_KEYS) for key in values):
        return (
            "\na fork cannot change the data of a run with model.from: export the model, and use "
            "that folder as model.from of a new run, which needs new invitations"
        )
    quoted_folder = quote(str(folder))
    settings = []
    for key, value in values.items():
        text = "none" if value is None else toml_literal(value)
        settings.append(quote(f"{setting_name(f'run.{key}').removeprefix('run.')}={text}"))
    if existing_summary(folder) is None and values.keys() <= {*CHANGEABLE_KEYS}:
        return (
            f"\nto change it while it runs:\n  decodiloco set {quoted_folder} {' '.join(settings)}"
        )
    new_folder = free_name_beside(folder, opened.name)
    address = AccessFolder(folder).address
    return (
        "\nto continue with the requested settings (give `up` your --learners):\n  decodiloco fork "
        f"{quoted_folder} --name {new_folder.name} --set {' --set '.join(settings)}\n"
        f"  decodiloco up {quote(str(new_folder))}"
        + (f" --listen {quote(address)}" if address else "")
        + repeated_options(folder)
    )


def write_config(folder: Path, tables: Mapping[str, Any]) -> Config:
    """Write run.toml atomically and read it back."""
    write_file(folder / "run.toml", to_toml(tables, folder))
    return load_config(folder / "run.toml")


def write_summary(folder: Path, summary: Mapping[str, Any]) -> None:
    """Store a finished run's summary. Parts of it come from heartbeats and are not on the tape."""
    write_file(folder / "summary.json", to_json(summary, indent=2) + "\n")


def existing_summary(folder: Path) -> dict[str, Any] | None:
    """The summary of the finished run in this folder, or None.

    Raises UsageError for one that cannot be read: only its owner knows if it is worth keeping.
    """
    path = folder / "summary.json"
    if not path.exists():
        return None
    try:
        summary = json.loads(path.read_bytes())
    except (OSError, ValueError, RecursionError) as error:
        why = getattr(error, "strerror", "it is not JSON")
    else:
        if isinstance(summary, dict) and summary.keys() >= SUMMARY_KEYS:
            return summary
        why = "it is not the summary of a run"
    raise UsageError(
        f"{path} cannot be read: {why}; delete it, and the same command writes it again from the "
        "run's tape"
    )


def folder_bytes(folder: Path) -> int:
    """The size of all files in it; one that is deleted meanwhile does not count."""
    size = 0
    for path in folder.rglob("*"):
        with suppress(OSError):
            size += path.lstat().st_size if path.is_file() else 0
    return size


def holds_tape(folder: Path) -> bool:
    """Whether the folder's embedded server has streams."""
    return any(folder.glob("nats/store/jetstream/*/streams/*/meta.inf"))


def write_file(path: Path, text: str) -> None:
    """Write a small file so that neither a reader nor a power cut finds part of it."""
    with os_errors_as(TransientError, f"cannot write {path}", "check the disk"):
        write_atomically(path, text)
