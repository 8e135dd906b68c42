"""Makes the run.toml of a moved or copied run folder describe the folder that it is in.

The file names the store, the learners' disks and the key by absolute paths, so that it also works
by itself in another place. Its header says which folder it was written for.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any
from urllib.parse import unquote

EMBEDDED_NATS_URL = "nats://127.0.0.1:0"  # port 0: the embedded server chooses one
TOML_HEADER = "# Written by `decodiloco demo` or `up`. The address of an embedded server changes.\n"
FOLDER_LINE = "# Written in "
FILE_SCHEME = "file://"


def earlier_place(path: Path, text: str, tables: dict[str, Any]) -> Path | None:
    """Where the run folder of this config was; None if it still is there, or is no run folder."""
    folder = path.resolve().parent
    here = tables.get("here")
    is_ours = path.name == "run.toml" and text.startswith(TOML_HEADER.rstrip())
    has_run = any(_is_folder(folder / name) for name in ("store", "nats", "disk"))
    if not (is_ours and has_run and isinstance(here, dict)):
        return None
    noted = [line for line in text.splitlines() if line.startswith(FOLDER_LINE)]
    place = _as_path(noted[0].removeprefix(FOLDER_LINE)) if noted else _named_place(folder, here)
    return None if _is_folder(place) and place.samefile(folder) else place


def follow_folder(here: dict[str, Any], earlier: Path, folder: Path) -> None:
    """Changes each path below `earlier` to the same one below `folder`."""
    for key in ("store", "disk", "nats_key"):
        old = _as_path(here.get(key))
        if old.is_relative_to(earlier):
            new = folder / old.relative_to(earlier)
            here[key] = new.as_uri() if key == "store" else str(new)
    if _is_folder(earlier / "nats"):  # that port is of the original's server
        here["nats"] = EMBEDDED_NATS_URL


def _named_place(folder: Path, here: dict[str, Any]) -> Path:
    """Up to 0.5 the header had no folder, so it is that of the subfolders which the file names."""
    places = []
    for key in ("store", "disk"):
        named = _as_path(here.get(key))
        if named.is_absolute() and named.name == key and _is_folder(folder / key):
            places.append(named.parent)
    # If one of them is in this folder, then the user has put the other elsewhere.
    return places[0] if places and folder not in places else folder


def _as_path(value: object) -> Path:
    """For a path or a file URL. Anything else gives a relative path, which is below no folder."""
    text = str(value)
    if text.startswith(FILE_SCHEME):
        text = unquote(text.removeprefix(FILE_SCHEME), errors="surrogateescape")
    return Path(text)


def _is_folder(path: Path) -> bool:
    return os.path.isdir(path)  # noqa: PTH112 (never raises, as for another user's folder)
