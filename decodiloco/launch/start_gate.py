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
        """Prepares a lock file, at which further learners wait until the first one has joined.

        The record lists the files that the script reads before its join. It is kept for each
        command in the working folder if that is writable, so that later runs find it too.
        """
        self._command = command
        self._path = logs / "start.gate"
        self._record = logs / "start.record"
        self._lock = ExitStack()
        with suppress(OSError):
            records = SHARED_FOLDER.resolve() / "starts"
            records.mkdir(exist_ok=True)
            self._record = records / _digest_of(command)

    def variables(self) -> dict[str, str]:
        """The environment that makes a further learner's script wait until the first has joined.

        It puts our `sitecustomize` module on the path. That pauses the script while the gate file
        is locked, and records which files it reads, for the next start.
        """
        folders = str(Path(gate.__file__).parent), os.environ.get("PYTHONPATH")
        return {
            "PYTHONPATH": os.pathsep.join(filter(None, folders)),
            "DECODILOCO_GATE_FILE": str(self._path),
            "DECODILOCO_GATE_RECORD": str(self._record),
        }

    def shut(self) -> bool:
        """Locks the gate file, so that further learners can start now and wait within their script.

        Returns False, with the gate open, if they might not stop at it. A shell script may download
        data before any Python starts, so it may start only if its data is known to be there.
        """
        with suppress(OSError):  # of a launcher that was killed
            self._path.unlink()
        if not (self._has_prepared_data() or _is_python(self._command)):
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

    def _has_prepared_data(self) -> bool:
        """Whether the files that the script read in an earlier start are still there, unchanged.

        If not, the record of those files is deleted.
        """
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

    The same interpreter in another virtual environment counts too, unless an option such as -I
    makes it ignore that module. Any other program may be a wrapper, which we cannot see into.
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
