"""The run.toml of a run folder: what `up` adds to a user's config, and the text of the file.

It adds the folder, a store and a server in it, and the number of learners.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from decodiloco.config import Config, parse_config
from decodiloco.config.loading import apply_override
from decodiloco.config.moved_folder import EMBEDDED_NATS_URL as EMBEDDED_NATS_URL
from decodiloco.config.moved_folder import FOLDER_LINE, TOML_HEADER
from streams.errors import UsageError

LOOPBACK_HOSTS = ("127.0.0.1", "localhost", "::1")


def local_config(
    file: dict[str, Any], origin: str, overrides: Sequence[str], folder: Path | None
) -> tuple[Config, Path]:
    """The config in a file's tables, and the run folder, by default runs/NAME.

    Without `here.store`, the store is in the folder, and so is the server unless one is named.
    """
    tables = deepcopy(file)
    for override in overrides:
        apply_override(tables, override)
    here = tables.setdefault("here", {})
    is_local = isinstance(here, dict) and "store" not in here
    if is_local:
        here.setdefault("nats", EMBEDDED_NATS_URL)
        here["store"] = ""  # it depends on the name, which is not validated yet
    name = parse_config(tables, origin).run.name
    folder = folder or Path("runs") / name
    if is_local:
        here["store"] = folder_store(folder)
    return parse_config(tables, origin), folder


def hosted_config(config: Config, folder: Path) -> Config:
    """The config for a run that takes other machines, with the folder's own server and keys.

    Raises UsageError if it names another server or other keys.
    """
    here = config.here
    nats = here.nats if "nats" in here.model_fields_set else EMBEDDED_NATS_URL
    # An earlier start has written the path of the folder's key, operator.nk, to run.toml.
    is_own_key = here.nats_key is None or Path(here.nats_key).name == "operator.nk"
    is_own_server = urlsplit(nats).hostname in LOOPBACK_HOSTS and not here.nats_ca
    if not (is_own_server and is_own_key):
        raise UsageError(
            f"--listen starts its own secured NATS server in {folder}; remove here.nats, "
            "here.nats_key and here.nats_ca, or give keys to your server with `decodiloco keys`"
        )
    here = here.model_copy(update={"nats": nats, "nats_key": None})
    return config.model_copy(update={"here": here})


def folder_store(folder: Path) -> str:
    """The address of the store in a run folder."""
    return (folder.resolve() / "store").as_uri()


def with_learners(config: Config, learners: int, is_script: bool = False) -> Config:
    """Sets `learners_expected` in a new run's config, if the run needs it and the user has not.

    That number decides the outer optimizer's "auto" rates, and how learners divide a script's work.
    The built-in trainer with explicit rates does not need it.
    """
    run = config.run
    is_wanted = is_script or "auto" in (run.outer.lr, run.outer.momentum)
    is_given = bool({"learners_min", "learners_expected"} & run.model_fields_set)
    if is_given or not is_wanted:
        return config
    run = run.model_copy(update={"learners_expected": learners})
    return config.model_copy(update={"run": run})


def to_toml(tables: Mapping[str, Any], folder: Path | None = None) -> str:
    """TOML text of nested tables of numbers, strings, booleans and lists, for a run folder."""
    place = f"{FOLDER_LINE}{folder.resolve().as_uri()}\n" if folder else ""
    return TOML_HEADER + place + "\n".join(_lines(tables, ())) + "\n"


def explicit_settings(config: Config) -> dict[str, Any]:
    """The settings that were given explicitly, without defaults."""
    return config.model_dump(mode="json", exclude_unset=True, exclude_none=True)


def _lines(table: Mapping[str, Any], path: tuple[str, ...]) -> Iterator[str]:
    """The TOML lines of the table at `path`: its heading, its values, and then its tables."""
    plain = {key: value for key, value in table.items() if not isinstance(value, Mapping)}
    needs_heading = bool(plain) or path[-1:] == ("lora",)  # even an empty [lora] turns LoRA on
    if path and needs_heading:
        yield f"\n[{'.'.join(path)}]"
    for key, value in plain.items():
        yield f"{key} = {toml_literal(value)}"
    for key, value in table.items():
        if isinstance(value, Mapping):
            yield from _lines(value, (*path, key))


def toml_literal(value: Any) -> str:
    """A number, string, boolean or list as TOML."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        return repr(value)
    if isinstance(value, str):
        return '"' + "".join(_escape(char) for char in value) + '"'
    return "[" + ", ".join(toml_literal(item) for item in value) + "]"


def _escape(char: str) -> str:
    if char in '"\\':
        return "\\" + char
    return char if char.isprintable() else f"\\U{ord(char):08x}"
