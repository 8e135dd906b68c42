"""Decides when further learners start, and holds the gate at which they wait for the first one.

`process/gate/sitecustomize.py` is the other side: it pauses a script at the gate, and records which
files the script has looked at before its join.
"""

from __future__ import annotations

import fcntl
import os
import shlex
import shutil
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from blake3 import blake3

from decodiloco.launch.command import named_files
from decodiloco.launch.working_folder import SHARED_FOLDER
from decodiloco.process.gate import sitecustomize as gate

ISOLATING_OPTIONS = "EIS"  # with one of them, Python does not run `sitecustomize`


class StartGate:
    """A locked file in `logs`, at which further learners wait. It is open until `shut`."""

    def __init__(self, command: Sequence[str], logs: Path) -> None:
        self._command = command
        self._path = logs / "start.gate"
        self._record = logs / "start.record"  # if the working folder has no shared one
        self._lock = ExitStack()
        with suppress(OSError):
            records = SHARED_FOLDER.resolve() / "starts"
            records.mkdir(exist_ok=True)
            self._record = records / _digest_of(command)

    def variables(self) -> dict[str, str]:
        """The variables that make a further learner wait at the gate.

        Also one that starts late records its files for the next time.
        """
        folders = str(Path(gate.__file__).parent), os.environ.get("PYTHONPATH")
        return {
            "PYTHONPATH": os.pathsep.join(filter(None, folders)),
            "DECODILOCO_GATE_FILE": str(self._path),
            "DECODILOCO_GATE_RECORD": str(self._record),
        }

    def shut(self) -> bool:
        """Shuts the gate if further learners would stop at it. Returns whether they may start now.

        A shell script may download by itself, so it starts only if its data is known to be there.
        """
        with suppress(OSError):  # of a launcher that was killed
            self._path.unlink()
        if not (self._keeps_record() or _is_python(self._command)):
            return False
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            fcntl.flock(self._lock.enter_context(self._path.open("w")), fcntl.LOCK_EX)
        except OSError:  # as on a file system without locks
            self.open()
            return False
        return True

    def open(self) -> None:
        with suppress(OSError):
            self._path.unlink()
        self._lock.close()

    def _keeps_record(self) -> bool:
        """Whether the files of an earlier start are still there. If not, deletes its record."""
        stamps = gate.read_record(str(self._record))
        if stamps and all(gate.is_unchanged(path, stamp) for path, stamp in stamps.items()):
            return True
        with suppress(OSError):
            self._record.unlink()
        return False


def _digest_of(command: Sequence[str]) -> str:
    """A digest of the command's words, and of the code and configs that they name."""
    digest = blake3(os.fsencode(shlex.join(command)))
    for path in named_files(command):
        digest.update(Path(path).read_bytes())
    return digest.hexdigest(8)


def _is_python(command: Sequence[str]) -> bool:
    """Whether the command is this Python or its torchrun, and would load our `sitecustomize`.

    The Python may be in any environment. Other programs may be wrappers.
    """
    program = Path(shutil.which(command[0]) or command[0])
    if program == Path(sys.executable).with_name("torchrun"):
        return True
    for word in command[1:]:
        if not word.startswith("-") or word in ("-m", "-c"):
            break
        is_letter_options = not word.startswith(("--", "-W", "-X"))  # such as -uI
        if is_letter_options and {*word} & {*ISOLATING_OPTIONS}:
            return False
    return program.resolve() == Path(sys.executable).resolve()
