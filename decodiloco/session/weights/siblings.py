"""Lets the learners of one machine, which share the script's files, write them one at a time.

Each lock is a POSIX lock on one byte of a file beside the launcher's stage file: it ends with its
process, and no worker of a loader inherits it. Only a learner's first rank takes locks; the others
wait for it in their collectives.
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch

from decodiloco.errors import warn
from decodiloco.process import main_learner
from decodiloco.process.host import REAL_HOST
from decodiloco.process.launch import Launch, given_rank
from decodiloco.session.weights.overwrites import OverwriteWatch

LAST_LINES_SECONDS_MAX = 300.0  # for another script of this machine to end; then: a warning
SAVE_SECONDS_MAX = 10.0  # for another script of this machine to save; then: both go on
FILE_LOCK_POLL_SECONDS = 0.01  # for a lock on the script's files; then: another attempt
# The two locks, each as the byte that it locks.
LAST_LINES = 0  # for what a script does after its training, until it exits
AFTER_EVALUATION = 1  # for saving the evaluated weights until training goes on, or after Ctrl-C


class FileLocks:
    """Takes and ends this learner's locks. Without a launcher's folder, both do nothing.

    The main learner of a folder has LAST_LINES from its join on, so that the others, its siblings,
    find what it has saved. If the script has asked for `is_main`, only the main learner saves, and
    the siblings share that lock.
    """

    def __init__(self) -> None:
        launch = Launch.read()
        is_first_rank = main_learner.is_first_rank()
        self.is_main = is_first_rank and launch.role != "sibling"
        self._last_lines_began_seconds: float | None = None  # in a sibling
        path = Path(launch.stage_file).parent / "turns.lock"
        # A script in a container may not have the launcher's folder.
        takes_locks = launch.stage_file and is_first_rank and os.access(path.parent, os.W_OK)
        # The launcher's, if this process takes locks.
        self.stage_file = launch.stage_file if takes_locks else ""
        self._file = os.open(path, os.O_RDWR | os.O_CREAT, 0o644) if takes_locks else None
        self._guard_note = path.with_name(main_learner.GUARD_NOTE)
        has_siblings = takes_locks and launch.learners not in ("", "1")
        # All of the machine's, which are idle while the others wait for this learner's last lines.
        self._cores = int(launch.cores or 0) if has_siblings and not given_rank() else 0
        self._siblings = int(launch.learners) - 1 if has_siblings else 0
        self._overwrites = OverwriteWatch(path.parent) if has_siblings else None
        if self.is_main:
            main_learner.note_guard()
            self.take(LAST_LINES)

    def note_only_main_saves(self) -> None:
        """Notes that only the main learner saves, so that none needs a lock for that."""
        main_learner.is_main()

    @contextmanager
    def using_idle_cores(self) -> Iterator[None]:
        """For an evaluation in the last lines: gives torch the cores of the learners that wait.

        Only there, since another number of threads would change the last bits of any weights.
        """
        is_shared = not self.is_main and self._guard_note.exists()
        threads = self._cores // max(1, self._siblings if is_shared else 1)
        has_default = torch.get_num_threads() == 1  # otherwise the script has chosen
        if threads <= 1 or not has_default:
            yield
            return
        torch.set_num_threads(threads)
        try:
            yield
        finally:
            torch.set_num_threads(1)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Leaves an evaluation out of the last lines' time: a loop's last one cannot be skipped."""
        began_seconds = time.monotonic()
        try:
            yield
        finally:
            if self._last_lines_began_seconds is not None:
                self._last_lines_began_seconds += time.monotonic() - began_seconds

    def take_after_evaluation(self) -> None:
        """Waits for the lock to save the evaluated weights, and watches what is saved in it."""
        self.take(AFTER_EVALUATION)
        if self._overwrites is not None and not main_learner.has_asked():
            self._overwrites.begin_saving()

    def take(self, lock: int) -> None:
        """Waits for a lock. After a time limit it goes on without it."""
        if lock == AFTER_EVALUATION and main_learner.has_asked():
            return
        self._wait_for(lock)
        if lock == LAST_LINES and not self.is_main:
            self._last_lines_began_seconds = time.monotonic()

    def _wait_for(self, lock: int) -> None:
        seconds = LAST_LINES_SECONDS_MAX if lock == LAST_LINES else SAVE_SECONDS_MAX
        for attempt in range(int(seconds / FILE_LOCK_POLL_SECONDS)):
            # The main learner may first ask in its last lines, while this one waits.
            is_shared = lock == LAST_LINES and not self.is_main and self._guard_note.exists()
            try:
                self._lockf((fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB, lock)
                return
            except BlockingIOError, PermissionError:
                if not attempt:
                    REAL_HOST.logger("learner").info("waiting for another script's file writes")
                time.sleep(FILE_LOCK_POLL_SECONDS)
        if lock == LAST_LINES:
            warn(
                f"another script on this machine has not ended in {seconds:.0f} s, so both now run "
                "at once; write files only `if session.is_main`"
            )

    def end(self, lock: int) -> None:
        """Gives up a lock, if this process has it."""
        if lock == AFTER_EVALUATION and self._overwrites is not None:
            if main_learner.has_asked():
                self._overwrites.stop()
            self._overwrites.end_saving()
        if lock == LAST_LINES and self._last_lines_began_seconds is not None:
            Launch.read().mark_last_lines(time.monotonic() - self._last_lines_began_seconds)
        self._lockf(fcntl.LOCK_UN, lock)

    def _lockf(self, command: int, lock: int) -> None:
        """Applies a `lockf` command to the byte of a lock."""
        if self._file is not None:
            fcntl.lockf(self._file, command, 1, lock)
