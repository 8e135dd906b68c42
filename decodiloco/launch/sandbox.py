"""Runs a user's command so that it cannot overwrite the files that its run has saved.

The command gets a temporary copy of the working folder. Files that the run may have written are
real copies, and all others are links, so a dataset costs no space. Linux's Landlock then refuses
any write outside that copy and the caches, as through a link or an absolute path.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import struct
import subprocess
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import decodiloco
from decodiloco.launch.command import named_files
from decodiloco.process.progress import Notify
from streams.errors import TransientError, os_errors_as

LOADING_HOURS = 1  # a script may write files so long before it creates its run
# A folder with one of these is no script's output: a venv, a conda prefix, .git, or a run's.
FOREIGN_MARKS = ("pyvenv.cfg", "conda-meta", "refs/heads", "nats/nats-server.log")
# Scripts save below ~/.cache too, so only the folders of these libraries stay writable.
CACHES = "huggingface", "torch", "torch_extensions", "numba", "uv", "matplotlib"
CACHE_VARIABLES = "HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "TORCH_HOME", "NUMBA_CACHE_DIR"
COPY_ADVICE = "set TMPDIR to a larger disk, or start in a folder without the run's saved files"

# See landlock(7). The system calls have these numbers on every architecture.
CREATE_RULESET, ADD_RULE, RESTRICT_SELF = 444, 445, 446
RULESET_VERSION, RULE_PATH_BENEATH, SET_NO_NEW_PRIVS = 1, 1, 38
WRITE_RIGHTS = {1: 0x1FF2, 2: 0x3FF2, 3: 0x7FF2}  # by version: all but executing and reading
FILE_RIGHTS = 0x4002  # writing and truncating
OPEN_PATH = getattr(os, "O_PATH", 0)  # only Linux has it


@dataclass(frozen=True, slots=True)
class Sandbox:
    """`ruleset` is Landlock's file descriptor, if this system has it."""

    root: Path
    working_folder: Path
    command: Sequence[str]
    ruleset: int | None

    def run(self, variables: Mapping[str, str]) -> int:
        """Returns the exit code. The command has this terminal, so a debugger works."""
        places = {"PWD": str(self.working_folder), "TMPDIR": str(self.root / "tmp")}
        environment = {**os.environ, **places, "WANDB_MODE": "disabled", **variables}
        restrict = None if self.ruleset is None else partial(_restrict_process, self.ruleset)
        # Ctrl-C reaches the command too, which may be at a debugger's prompt.
        handler = signal.signal(signal.SIGINT, lambda *_: None)
        try:
            with os_errors_as(TransientError, self.command[0], "check the command"):
                status = subprocess.call(
                    self.command, cwd=self.working_folder, env=environment, preexec_fn=restrict
                )
        finally:
            signal.signal(signal.SIGINT, handler)
        if status == -signal.SIGINT:
            raise KeyboardInterrupt
        return status


@contextmanager
def open_sandbox(
    command: Sequence[str], run_seconds: float, scratch: Path, notify: Notify
) -> Iterator[Sandbox]:
    """`run_seconds` is the Unix time of the run's creation. It may write to all of `scratch`."""
    original = Path.cwd()
    with tempfile.TemporaryDirectory(dir=scratch) as name:
        root = Path(name)
        (root / "tmp").mkdir()
        written = _changed_paths(original, run_seconds - 3600 * LOADING_HOURS, scratch)
        # A script that is a link would find the original folder by its `__file__`.
        copied = {original, *written, *map(Path, named_files(command))}
        copied |= {parent for path in copied for parent in path.parents}
        with os_errors_as(TransientError, f"copying {original} to {root}", COPY_ADVICE):
            _mirror(Path(original.anchor), root / "copy", copied)  # so that `../data` is there
        folder = root / "copy" / original.relative_to(original.anchor)
        words = [word.replace(f"{original}/", f"{folder}/") for word in command[1:]]
        ruleset = _allow_only([scratch, *_shared_paths()])
        if ruleset is None:
            notify(
                "WARNING: this system has no Landlock, so only this folder is protected. If the "
                "script saves to an absolute path or through a link, stop it and give it another"
            )
        try:
            yield Sandbox(root, folder, [command[0], *words], ruleset)
        finally:
            if ruleset is not None:
                os.close(ruleset)


def _changed_paths(folder: Path, since_seconds: float, skipped: Path) -> Iterator[Path]:
    """Regular files and folders below `folder`; it follows no link."""
    with suppress(PermissionError, FileNotFoundError), os.scandir(folder) as entries:
        for entry in entries:
            path = Path(entry.path)
            if entry.is_dir(follow_symlinks=False):
                if path == skipped or any(os.path.lexists(path / x) for x in FOREIGN_MARKS):
                    continue
                yield from _changed_paths(path, since_seconds, skipped)
            elif not entry.is_file(follow_symlinks=False):
                continue
            if entry.stat().st_mtime >= since_seconds:
                yield path


def _mirror(source: Path, target: Path, copied: set[Path]) -> None:
    if source not in copied:
        target.symlink_to(source)
    elif source.is_dir():
        target.mkdir()
        try:
            children = [*source.iterdir()]
        except PermissionError:  # such as /home on a shared machine
            children = [path for path in copied if path.parent == source != path]
        for child in children:
            _mirror(child, target / child.name, copied)
    else:
        shutil.copy2(source, target)


def _shared_paths() -> list[Path]:
    """Devices, and the caches of libraries, which lock even what they only read."""
    caches = [Path(os.environ[name]) for name in CACHE_VARIABLES if os.environ.get(name)]
    user_cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    caches += [user_cache / name for name in CACHES]
    caches += [Path.home() / name for name in (".triton", ".nv")]
    kernels = Path(decodiloco.__file__).parent.rglob("__pycache__")
    shared = [Path("/proc"), *Path("/dev").iterdir(), *caches, *kernels]
    return [each for each in shared if not Path.cwd().is_relative_to(each.resolve())]


def _allow_only(writable: Iterable[Path]) -> int | None:
    """A Landlock ruleset; None if this system has none."""
    if os.uname().sysname != "Linux":
        return None
    call = ctypes.CDLL(None).syscall
    if (version := call(CREATE_RULESET, None, 0, RULESET_VERSION)) < 1:
        return None
    rights = WRITE_RIGHTS[min(version, max(WRITE_RIGHTS))]
    ruleset: int = call(CREATE_RULESET, struct.pack("=Q", rights), struct.calcsize("=Q"), 0)
    for path in writable:
        with suppress(OSError):  # a cache may not exist
            opened = os.open(path, OPEN_PATH)
            rule = struct.pack("=Qi", rights if path.is_dir() else rights & FILE_RIGHTS, opened)
            call(ADD_RULE, ruleset, RULE_PATH_BENEATH, rule, 0)
            os.close(opened)
    return ruleset


def _restrict_process(ruleset: int) -> None:
    libc = ctypes.CDLL(None)
    if libc.prctl(SET_NO_NEW_PRIVS, 1, 0, 0, 0) or libc.syscall(RESTRICT_SELF, ruleset, 0):
        raise OSError("Landlock has refused its ruleset")
