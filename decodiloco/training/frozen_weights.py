"""The frozen weights of a LoRA run: named by a revision on the hub, or stored with the run."""

from __future__ import annotations

import fcntl
import json
import mmap
import re
from pathlib import Path
from typing import Any

from blake3 import blake3

from decodiloco.connect.backends import cache_folder
from decodiloco.learner.disk import DiskCall, DiskWatch
from decodiloco.process.logs import get_logger
from decodiloco.store.run.model_files import ModelFiles
from decodiloco.training.text.hf_source import fetch_folder
from streams.errors import AskedWrongly, Trouble

BASE_FILE = "base/source.json"
PIECE_BYTES = 2**25
PIECES_PER_LOG_LINE = 8
_WEIGHTS = re.compile(r"config\.json|model[\w.-]*\.safetensors(\.index\.json)?")


def base_files(folder: Path, pinned: str | None) -> dict[str, Any]:
    """The model files for the weights in `folder`; only its name if it is `pinned` on the hub.

    Pieces are mapped, not read, and outlast the folder.
    """
    files: dict[str, Any] = {}
    digests: dict[str, list[str]] = {}
    for path in [] if pinned else weight_files(folder):
        with path.open("rb") as file:
            mapped = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        for number, start in enumerate(range(0, len(mapped), PIECE_BYTES)):
            piece = files[f"base/{path.name}.{number}"] = mapped[start : start + PIECE_BYTES]
            digests.setdefault(path.name, []).append(blake3(piece).hexdigest())
    return {**files, BASE_FILE: json.dumps({"hub": pinned, "pieces": digests}).encode()}


def weight_files(folder: Path) -> list[Path]:
    """What `from_pretrained` reads: the safetensors files, their index, and the config."""
    return sorted(path for path in folder.iterdir() if _WEIGHTS.fullmatch(path.name))


def base_folder(files: ModelFiles, disk: str | None = None) -> Path:
    """A folder with the weights, which the processes and runs of a machine share.

    Stored weights are copied below `disk`. An interrupted copy continues, and a damaged one is
    mended.
    """
    source = files.read(BASE_FILE)
    match json.loads(source):
        case {"hub": str(pinned)}:
            return fetch_folder("the run's base model", pinned, with_weights=True)
        case {"pieces": dict(pieces)} if all(map(_WEIGHTS.fullmatch, pieces)):
            folder = cache_folder(disk) / ".base-models" / blake3(source).hexdigest(8)
        case _:
            raise AskedWrongly(f"the run's {BASE_FILE} names no weights; open a new run")

    def copy(call: DiskCall) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        for name, digests in pieces.items():
            _complete(folder / name, digests, files, call)

    try:
        DiskWatch(folder.as_uri()).run(copy)
    except OSError as error:
        raise Trouble(
            f"the base model cannot be copied to {folder}: {error}; make room, or set here.disk"
        ) from None
    return folder


def _complete(path: Path, digests: list[str], files: ModelFiles, call: DiskCall) -> None:
    path.touch()
    with path.open("r+b") as file:
        with call.elsewhere():  # another process may be copying
            fcntl.flock(file, fcntl.LOCK_EX)
        for number, digest in enumerate(digests):
            call.advance()
            if blake3(file.read(PIECE_BYTES)).hexdigest() != digest:
                if number % PIECES_PER_LOG_LINE == 1:  # a small file needs no line
                    done = f"{100 * number // len(digests)} %"
                    get_logger("trainer").info("loading the base model", file=path.name, done=done)
                with call.elsewhere():
                    piece = files.read(f"base/{path.name}.{number}")
                file.seek(number * PIECE_BYTES)
                file.write(piece)
        file.truncate()
