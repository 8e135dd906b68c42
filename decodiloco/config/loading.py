"""Loads a config from a TOML file or an invitation, applies `--set` overrides and validates it."""

from __future__ import annotations

import codecs
import json
import re
import tomllib
import unicodedata
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

from pydantic import ValidationError

from decodiloco.config.moved_folder import earlier_place, follow_folder
from decodiloco.config.settings import Config
from decodiloco.config.table import STORED_KEYS
from decodiloco.config.times import GATEWAY_NAME_SECONDS
from decodiloco.config.validation_messages import takes_text, validation_messages
from decodiloco.errors import ConfigInvalid
from streams.access.invitation import Invitation, read_invitation
from streams.address import strip_credentials
from streams.errors import Failure
from streams.sanitize import sanitize

CONFIG_BYTES_MAX = 1024 * 1024


def load_config(path: Path | str, settings: Sequence[str] = ()) -> Config:
    """Loads a TOML file or an invitation, and applies `--set` overrides such as `outer.lr=0.4`.

    An override without `here.` belongs to `[run]`. Raises ConfigInvalid, naming each invalid key
    and the nearest known one.
    """
    tables = read_tables(path)
    for setting in settings:
        apply_override(tables, setting)
    return parse_config(tables, str(path))


def read_tables(path: Path | str) -> dict[str, Any]:
    """The tables of a TOML file, not validated. Raises ConfigInvalid if it cannot be read."""
    if invitation := read_invitation(path):
        from streams.access.current_run import follow_fork  # keys load only where they are used

        with suppress(Failure):  # the connection that follows reports it, or waits
            invitation = follow_fork(invitation, str(path), GATEWAY_NAME_SECONDS)
        return _tables_of(invitation, str(Path(path).absolute()))
    text, tables = _read_toml(path)
    if earlier := earlier_place(Path(path), text, tables):
        follow_folder(tables["here"], earlier, Path(path).resolve().parent)
    return tables


def moved_from(folder: Path) -> Path | None:
    """The place from which a run folder was moved or copied since its last start, if any."""
    path = folder / "run.toml"
    return earlier_place(path, *_read_toml(path)) if path.is_file() else None


def _read_toml(path: Path | str) -> tuple[str, dict[str, Any]]:
    try:
        with Path(path).open("rb") as file:
            payload = file.read(CONFIG_BYTES_MAX + 1)
        if len(payload) > CONFIG_BYTES_MAX:
            raise ConfigInvalid(f"config {path}: larger than {CONFIG_BYTES_MAX} bytes")
        text = payload.decode(_encoding_of(payload))
    except OSError as error:
        raise ConfigInvalid(f"config {path}: {error.strerror or error}") from None
    except UnicodeDecodeError as error:
        line = error.object[: error.start].count(b"\n") + 1
        raise ConfigInvalid(
            f"config {path}: not TOML: not text in UTF-8 (line {line}: {error.reason}); "
            "save it as UTF-8"
        ) from None
    try:
        return text, tomllib.loads(text)
    except (ValueError, RecursionError) as error:  # TOMLDecodeError, or an overlong number
        problem = sanitize(str(error)) + _character_hint(text, str(error))
        raise ConfigInvalid(f"config {path}: not TOML: {problem}") from None


def parse_config(tables: dict[str, Any], origin: str = "config") -> Config:
    """Validates nested tables. Raises ConfigInvalid with one line per error.

    Types are those of TOML: neither a quoted number nor `true` is accepted as a number.
    """
    try:
        config = Config.model_validate_json(json.dumps(tables, default=str), strict=True)
    except ValidationError as error:
        raise ConfigInvalid("\n".join(validation_messages(error, origin, Config))) from None
    except (ValueError, RecursionError) as error:
        raise ConfigInvalid(f"{origin}: {sanitize(str(error))}") from None
    if config.here.region not in config.run.regions:
        raise ConfigInvalid(
            f"{origin}: here.region {config.here.region!r} is not in run.regions "
            f"({', '.join(config.run.regions)})"
        )
    return config


def _tables_of(invitation: Invitation, path: str) -> dict[str, Any]:
    """The keys stay in the file, since a config is printed. All else comes from the opening."""
    here = {
        "nats": f"wss://{invitation.address}",
        "nats_key": path,
        "store": invitation.store,
        "region": invitation.region,
        "id": invitation.id,
        "text": "run",
        "device": "auto",
    }
    keys = f"?key={quote(path)}" if invitation.store_key else ""
    if endpoint := invitation.store_endpoint + keys:
        here["store_endpoint"] = endpoint
    return {"run": {"name": invitation.run, "regions": list(invitation.regions)}, "here": here}


def _encoding_of(payload: bytes) -> str:
    """Windows tools write byte order marks and UTF-16. TOML begins with an ASCII character."""
    if payload.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "utf-32"
    if payload.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    if payload[:2].count(0) == 1:
        return "utf-16-le" if payload[0] else "utf-16-be"
    return "utf-8-sig"


def _character_hint(text: str, error: str) -> str:
    """Names the character at a syntax error if it is hard to see, like a no-break space."""
    at = re.search(r"\(at line (\d+), column (\d+)\)$", error)
    if at is None:
        return ""
    line, column = int(at[1]), int(at[2])
    char = text.replace("\r\n", "\n").split("\n")[line - 1][column - 1 : column]
    if char == "`":
        return "; delete the backticks of Markdown"
    if char == "\r":
        return "; lines must end with LF or CR LF, not CR"
    if char.isascii() and (char.isprintable() or char == "\t"):
        return ""
    return f"; replace or delete the {unicodedata.name(char, 'character')} (U+{ord(char):04X})"


def apply_override(tables: dict[str, Any], setting: str) -> None:
    """Write `key=value` into nested tables. Raises ConfigInvalid if it is malformed."""
    path, equals, text = setting.partition("=")
    if not equals or not path:
        redacted = strip_credentials(setting)  # it may be a bare address with a password
        raise ConfigInvalid(f"cannot set {redacted!r}: write it as key=value, such as outer.lr=0.4")
    keys = path.split(".")
    if keys[0] not in ("run", "here"):
        keys.insert(0, "run")
    value = parse_value(text)
    if takes_text(Config, keys) and not isinstance(value, str | list | dict):
        value = text  # a name such as 2024, 1e3 or inf
    table = tables
    for key in keys[:-1]:
        table = table.setdefault(key, {})
        if not isinstance(table, dict):
            raise ConfigInvalid(
                f"cannot set {strip_credentials(setting)!r}: {key} is a value, not a table"
            )
    for spellings in STORED_KEYS.items():  # either spelling overrides the other
        if ".".join(keys) in spellings:
            for spelling in spellings:
                table.pop(spelling.rpartition(".")[2], None)
    table[keys[-1]] = value


def parse_value(text: str) -> Any:
    """Parse a TOML value; anything else is a string."""
    try:
        tables = tomllib.loads(f"value = {text}")
    except ValueError, RecursionError:
        return text
    return tables["value"] if len(tables) == 1 else text
