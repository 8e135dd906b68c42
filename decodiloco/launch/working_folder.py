"""Chooses the main learner among those that separate commands start in one working folder.

They share the script's files, also from different containers or nodes, so only one of them may have
`session.is_main`. It is the one whose launcher holds a lock, which ends with that process.
"""

from __future__ import annotations

import fcntl
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

SHARED_FOLDER = Path(".decodiloco")
MAIN_BYTE, PROBE_BYTE = 0, 1


class MainLock:
    """Also `folder`, in which the scripts report their stages and take turns at their files.

    Raises OSError if the folder cannot be written, or its file system has no locks.
    """

    def __init__(self, folder: Path) -> None:
        (folder / "logs").mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self._done = folder / "main.done"
        self._file = (folder / "main.lock").open("a+")
        try:
            fcntl.lockf(self._file, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, PROBE_BYTE)
        except OSError:
            self.close()
            raise

    def take(self) -> bool:
        """Whether this process is the main learner's launcher from now on."""
        try:
            fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, MAIN_BYTE)
        except (BlockingIOError, PermissionError):
            return False
        return True

    @property
    def is_done(self) -> bool:
        """Whether a main learner's script has run to its end with the final model."""
        return self._done.exists()

    def mark_done(self) -> None:
        with suppress(OSError):  # another learner then saves the model once more
            self._done.touch()

    def close(self) -> None:
        self._file.close()


def open_main_lock(run_id: str, fallback: Path, note: Callable[[str], None]) -> MainLock:
    """The lock of a run in the working folder, or else in `fallback`. Raises OSError."""
    try:
        SHARED_FOLDER.mkdir(exist_ok=True)
        (SHARED_FOLDER / ".gitignore").write_text("*\n")
        return MainLock(SHARED_FOLDER / run_id)
    except OSError as error:
        note(
            f"cannot lock a file in {Path.cwd()} ({error.strerror}), so `session.is_main` is "
            f"chosen only among the learners that share {fallback}"
        )
        return MainLock(fallback / run_id)
