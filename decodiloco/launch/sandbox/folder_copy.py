"""The sandbox of a system that allows no overlay file system.

The command gets a temporary copy of the working folder. Files that the run may have written are
real copies, and all others are links, so a dataset costs no space. Linux's Landlock then refuses
any write outside that copy and the caches, as through a link or an absolute path.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import struct
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from decodiloco.launch.command import named_files
from streams.errors import TransientError, os_errors_as

LOADING_HOURS = 1  # a script may write files so long before it creates its run
# A folder with one of these is no script's output: a venv, a conda prefix, .git, or a run's.
FOREIGN_MARKS = ("pyvenv.cfg", "conda-meta", "refs/heads", "nats/nats-server.log")
COPY_ADVICE = "set TMPDIR to a larger disk, or start in a folder without the run's saved files"

# See landlock(7). The system calls have these numbers on every architecture.
CREATE_RULESET = 444
ADD_RULE = 445
RESTRICT_SELF = 446
RULESET_VERSION = 1
RULE_PATH_BENEATH = 1
SET_NO_NEW_PRIVS = 38
WRITE_RIGHTS = {1: 0x1FF2, 2: 0x3FF2, 3: 0x7FF2}  # by version: all but executing and reading
FILE_RIGHTS = 0x4002  # writing and truncating
OPEN_PATH = getattr(os, "O_PATH", 0)  # only Linux has it


class FolderCopy:
    """A temporary copy of the working folder, outside which a command cannot write.

    It is kept in `root`, which is within the first of the `writable` folders.
    """

    def __init__(
        self, root: Path, command: Sequence[str], run_seconds: float, writable: Sequence[Path]
    ) -> None:
        """Copies the working folder to `root`, and prepares the rules that confine `command` to it.

        `run_seconds` is the Unix time of the run's creation.
        """
        original = Path.cwd()
        self._scratch = writable[0]  # it contains the copy, so it is not copied itself
        self._copy = root / "copy"
        self._folder = self._copy / original.relative_to(original.anchor)
        # Files that the run may have written get real copies, and all others only links.
        written = _changed_paths(original, run_seconds - 3600 * LOADING_HOURS, self._scratch)
        # A script that is a link would find the original folder by its `__file__`.
        copied = {original, *written, *map(Path, named_files(command))}
        copied |= {parent for path in copied for parent in path.parents}
        with os_errors_as(TransientError, f"copying {original} to {root}", COPY_ADVICE):
            _mirror(Path(original.anchor), self._copy, copied)  # so that `../data` is there
        self._copied_seconds = self._copy.stat().st_mtime
        words = [word.replace(f"{original}/", f"{self._folder}/") for word in command[1:]]
        self.command = [command[0], *words]
        # TMPDIR is not below `root`, since a loader's sockets need paths of at most 104 bytes.
        self._temporary = tempfile.TemporaryDirectory(prefix="", ignore_cleanup_errors=True)
        self.variables = {"PWD": str(self._folder), "TMPDIR": self._temporary.name}
        devices = [path for path in Path("/dev").iterdir() if not original.is_relative_to(path)]
        allowed = [*writable, Path(self._temporary.name), Path("/proc"), *devices]
        self._ruleset = _allow_only(allowed)

    @property
    def denies_writes(self) -> bool:
        """Whether a write outside the copy fails."""
        return self._ruleset is not None

    def enter(self) -> None:
        """Moves a new process into the copy. Call it before the command. Raises OSError."""
        os.chdir(self._folder)
        if self._ruleset is not None:
            _restrict_process(self._ruleset)

    def original(self, path: Path) -> Path:
        """The user's path for one that the command has named."""
        return "/" / path.relative_to(self._copy) if path.is_relative_to(self._copy) else path

    def written(self) -> dict[Path, Path]:
        """By the user's path, each file that a command has written, and where it is kept."""
        changed = _changed_paths(self._copy, self._copied_seconds, self._scratch)
        return {self.original(path): path for path in changed if path.is_file()}

    def close(self) -> None:
        self._temporary.cleanup()
        if self._ruleset is not None:
            os.close(self._ruleset)


def _changed_paths(folder: Path, since_seconds: float, skipped: Path) -> Iterator[Path]:
    """The files and folders below `folder` that were modified since a Unix time.

    It follows no link, and leaves out `skipped` and folders that are no script's output.
    """
    with suppress(PermissionError, FileNotFoundError), os.scandir(folder) as entries:
        for entry in entries:
            path = Path(entry.path)
            if entry.is_dir(follow_symlinks=False):
                if path == skipped or any(os.path.lexists(path / mark) for mark in FOREIGN_MARKS):
                    continue
                yield from _changed_paths(path, since_seconds, skipped)
            elif not entry.is_file(follow_symlinks=False):
                continue
            if entry.stat().st_mtime >= since_seconds:
                yield path


def _mirror(source: Path, target: Path, copied: set[Path]) -> None:
    """Rebuilds `source` at `target`: real copies of the paths in `copied`, links to all others."""
    if source not in copied:
        target.symlink_to(source)
    elif source.is_dir():
        target.mkdir()
        try:
            children = [*source.iterdir()]
        except PermissionError:  # such as /home on a shared machine
            children = [path for path in copied if path.parent == source and path != source]
        for child in children:
            _mirror(child, target / child.name, copied)
    else:
        shutil.copy2(source, target)


def _allow_only(writable: Iterable[Path]) -> int | None:
    """A Landlock ruleset that allows writes only below these paths; None without Landlock."""
    if os.uname().sysname != "Linux":
        return None
    syscall = ctypes.CDLL(None).syscall
    version = syscall(CREATE_RULESET, None, 0, RULESET_VERSION)
    if version < 1:
        return None
    rights = WRITE_RIGHTS[min(version, max(WRITE_RIGHTS))]
    # The packed bytes are the kernel's `landlock_ruleset_attr` and `landlock_path_beneath_attr`.
    ruleset: int = syscall(CREATE_RULESET, struct.pack("=Q", rights), struct.calcsize("=Q"), 0)
    for path in writable:
        with suppress(OSError):  # a cache may not exist
            descriptor = os.open(path, OPEN_PATH)
            rule = struct.pack("=Qi", rights if path.is_dir() else rights & FILE_RIGHTS, descriptor)
            syscall(ADD_RULE, ruleset, RULE_PATH_BENEATH, rule, 0)
            os.close(descriptor)
    return ruleset


def _restrict_process(ruleset: int) -> None:
    libc = ctypes.CDLL(None)
    if libc.prctl(SET_NO_NEW_PRIVS, 1, 0, 0, 0) or libc.syscall(RESTRICT_SELF, ruleset, 0):
        raise OSError("Landlock has refused its ruleset")
