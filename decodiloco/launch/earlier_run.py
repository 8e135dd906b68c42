"""The run that a folder already holds, as its store shows it; replaces one that never trained."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

from decodiloco.config import Config, RunConfig
from decodiloco.config.times import CONFIG_STORE_SECONDS_MAX
from decodiloco.launch.folder import check_same_run, existing_config, holds_tape, is_run_folder
from decodiloco.launch.supervisor import stop_leftover_processes
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import BLOB_KINDS, prefixes_of
from decodiloco.store.run.stored_opening import find_opening
from streams.errors import Failure, TransientError, UsageError, os_errors_as

FIRST_KEYS = 16  # of the stored versions, which are listed before all of them


def stored_settings(config: Config, limit_seconds: float | None = None) -> RunConfig | None:
    """The settings that the run was created with; None unless the store has exactly one opening."""
    with _open(config, limit_seconds) as store:
        opening = find_opening(store, config.run.name)
    return opening.run if opening else None


def settings_if_readable(config: Config) -> RunConfig | None:
    """`stored_settings`, or None if the store fails or is slow."""
    with suppress(Failure):
        return stored_settings(config, CONFIG_STORE_SECONDS_MAX)
    return None


def check_finished_run(folder: Path, requested: Config) -> None:
    """`check_same_run` against the opening, since each release may resolve "auto" differently."""
    existing = existing_config(folder)  # a summary needs no store; run.toml is compared instead
    check_same_run(folder, requested, settings_if_readable(existing) if existing else None)


def is_replaceable(folder: Path, config: Config) -> bool:
    """Whether a new run may replace the folder's run, because no training would be lost.

    That is so if the run was never created, or has its tape in this folder and merged nothing.
    Merged weights are stored before the tape records them, so a store with only the initial weights
    (version 0) proves that. An empty store under a tape proves nothing: it may not be mounted.
    """
    with _open(config) as store:
        if _is_of_another_folder(store, folder):
            return False
        versions = prefixes_of(config.run.name)["global"]  # the key prefix of the model's versions
        # A run that has trained shows it in its first keys, and may have millions more.
        if not all(map(_is_initial, store.keys_after(versions, "", FIRST_KEYS))):
            return False
        keys = store.keys(versions)
        opening = find_opening(store, config.run.name)
    if opening and opening.parent:  # a fork holds its parent's work
        return False
    if holds_tape(folder):
        return bool(keys) and all(map(_is_initial, keys))
    return not keys and not (folder / "run.tape").exists()


def _is_initial(version_key: str) -> bool:
    return version_key.rpartition("/")[2].startswith("0-")


def set_aside(folder: Path, config: Config, note: Callable[[str], None]) -> None:
    """Move a replaceable run's tape and logs to a new subfolder, and delete its blobs."""
    # Processes that a killed launcher has left may have merged since the caller's check.
    if stop_leftover_processes(folder) and not is_replaceable(folder, config):
        raise UsageError(f"folder {folder}: its run has just merged; choose another with --dir")
    candidates = (folder / f"untrained-{number}" for number in count(1))
    backup = next(path for path in candidates if not path.exists())
    if holds_tape(folder):
        _delete_blobs(config)
    with os_errors_as(TransientError, f"folder {backup}", "choose another with --dir"):
        backup.mkdir()
        for name in ("run.tape", "nats", "logs", "summary.json", "run.toml"):
            if (folder / name).exists():
                (folder / name).rename(backup / name)
    note(f"the earlier run here merged nothing; starting over. Its logs are in {backup}")


def _is_of_another_folder(store: BlobStore, folder: Path) -> bool:
    """Whether this is the store of another run folder, as a copied run.toml still names it."""
    if not isinstance(store, LocalStore) or store.folder.name != "store":
        return False
    owner = store.folder.parent
    return owner.resolve() != folder.resolve() and is_run_folder(owner)


def _delete_blobs(config: Config) -> None:
    """Deletes the run's blobs; version 0 last, so that an interruption leaves it replaceable."""
    with _open(config) as store:
        for kind in sorted(BLOB_KINDS, key=lambda kind: kind == "global"):
            for key in store.keys(prefixes_of(config.run.name)[kind]):
                store.delete(key)


def _open(config: Config, limit_seconds: float | None = None) -> closing[BlobStore]:
    return closing(open_store(config.here.store, config.here.store_endpoint, limit_seconds))
