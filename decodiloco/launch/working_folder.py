"""Chooses the main learner among those that separate commands start in one working folder.

They share the script's files, also from different containers or nodes, so only one of them may have
`session.is_main`. It is the one whose launcher holds a lock, which ends with that process.
"""

from __future__ import annotations

import fcntl
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from streams.file_lock import try_lock
from streams.tape import Tape, read_existing

SHARED_FOLDER = Path(".decodiloco")
MAIN_BYTE = 0  # of the lock file; the main learner's launcher locks it
PROBE_BYTE = 1  # all lock it, to see that the file system has locks
CREATOR_SECONDS_MAX = 10.0  # for `up` to claim the main learner of its new run; then: anyone may
CREATOR_POLL_SECONDS = 0.05  # for `up` to claim the main learner; then: another look


class MainLock:
    """The lock that decides which launcher has the main learner.

    In its `folder` the scripts also report their stages, and take turns at their files. Raises
    OSError if that cannot be written, or its file system has no locks.
    """

    def __init__(self, folder: Path) -> None:
        """Opens the lock file, without taking the main learner's lock.

        A shared lock on a spare byte tests the file system, so that one without locks raises now.
        """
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
        """Tries to get the lock. Returns whether this launcher has the main learner from now on."""
        try:
            fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, MAIN_BYTE)
        except BlockingIOError, PermissionError:
            return False
        return True

    def release(self) -> None:
        fcntl.lockf(self._file, fcntl.LOCK_UN, 1, MAIN_BYTE)

    @property
    def is_done(self) -> bool:
        """Whether a main learner's script has ended with the final model, or stopped the run."""
        return self._done.exists()

    def mark_done(self) -> None:
        with suppress(OSError):  # another learner then saves the model once more
            self._done.touch()

    def close(self) -> None:
        self._file.close()


def open_main_lock(run_id: str, fallback: Path, note: Callable[[str], None]) -> MainLock:
    """Opens the lock file that decides which launcher runs the run's main learner.

    It is in the working folder, or in `fallback` if that cannot be locked. Raises OSError.
    """
    try:
        return MainLock(_shared_folder() / run_id)
    except OSError as error:
        note(
            f"cannot lock a file in {Path.cwd()} ({error.strerror}), so `session.is_main` is "
            f"chosen only among the learners that share {fallback}"
        )
        return MainLock(fallback / run_id)


async def read_run_id(tape: Tape) -> str:
    """A name for the run that no other run of the same name has."""
    [first] = await read_existing(tape, 0, 1)
    return f"{tape.run}-{first.digest.hex()[:8]}"


@contextmanager
def creating_run(name: str) -> Iterator[None]:
    """Makes other launchers wait for this block, in which `up` creates the run and takes its lock.

    `up` starts its main learner before the run has an id to lock.
    """
    with ExitStack() as stack:
        with suppress(OSError):  # `open_main_lock` reports it
            file = stack.enter_context((_shared_folder() / f"{name}.lock").open("a+"))
            fcntl.flock(file, fcntl.LOCK_SH)
        yield


def wait_for_creator(name: str) -> None:
    """Waits until no `up` is within `creating_run`. Call it once the run exists.

    The time limit is for an `up` of another run with this name.
    """
    with suppress(OSError), (SHARED_FOLDER / f"{name}.lock").open("r+") as file:
        for _ in range(round(CREATOR_SECONDS_MAX / CREATOR_POLL_SECONDS)):
            if try_lock(file):
                return
            time.sleep(CREATOR_POLL_SECONDS)


def _shared_folder() -> Path:
    SHARED_FOLDER.mkdir(exist_ok=True)
    (SHARED_FOLDER / ".gitignore").write_text("*\n")
    return SHARED_FOLDER
