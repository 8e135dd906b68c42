"""Notices that a learner saves its evaluated weights over those that another one has saved.

Learners evaluate different merges and each has its own best loss, so a worse model may replace a
better one. They save under a lock, so a file that changes while this learner has it is its own.
"""

from __future__ import annotations

import os
from collections import deque
from contextlib import suppress
from itertools import islice
from pathlib import Path

from decodiloco.errors import warn

MODEL_SUFFIXES = (".pt", ".pth", ".pth.tar", ".ckpt", ".safetensors", ".bin")
ENTRIES_MAX = 2000  # that one look reads, nearest to the working folder first
FOLDER_ENTRIES_MAX = 200  # so that a folder of data does not use them all up


class OverwriteWatch:
    """Compares the model files of the working folder around each save. `logs` is the launcher's."""

    def __init__(self, logs: Path) -> None:
        self._run_folder = logs.parent
        # It exists once a learner has warned or has asked for `is_main`. Then none looks any more.
        self._settled = logs / "turns.settled"
        self._is_stopped = False
        # The files as they were at the join, or as this learner has last written them.
        self._own = self._model_files()
        self._before: dict[str, int] | None = None  # when the lock was taken, while it is held

    def stop(self) -> None:
        """Ends the watch of all learners of this machine."""
        if not self._is_stopped:
            self._is_stopped = True
            with suppress(OSError):
                self._settled.touch()

    def begin_saving(self) -> None:
        if self._before is None and not self._settled.exists():
            self._before = self._model_files()

    def end_saving(self) -> None:
        """Warns if the script has written a file that another learner had written last."""
        before = self._before
        if before is None:
            return
        self._before = None
        written = {path: at for path, at in self._model_files().items() if at != before.get(path)}
        replaced = [path for path in written if before.get(path) not in (None, self._own.get(path))]
        self._own |= written
        if replaced and not self._settled.exists():
            self.stop()
            warn(
                f"several learners write {os.path.relpath(min(replaced))}, so a worse model may "
                "replace a better one; save only `if session.is_main`"
            )

    def _model_files(self) -> dict[str, int]:
        """When each was last written, in nanoseconds. Hidden folders and the run's are skipped."""
        files = {}
        folders = deque([str(Path.cwd())])
        entries = 0
        while folders and entries < ENTRIES_MAX:
            with suppress(OSError), os.scandir(folders.popleft()) as listing:
                for entry in islice(listing, FOLDER_ENTRIES_MAX):
                    entries += 1
                    is_skipped = entry.name.startswith(".") or entry.path == str(self._run_folder)
                    if entry.is_dir(follow_symlinks=False) and not is_skipped:
                        folders.append(entry.path)
                    elif entry.name.endswith(MODEL_SUFFIXES):
                        files[entry.path] = entry.stat().st_mtime_ns
        return files
