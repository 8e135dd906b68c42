"""Chooses a sandbox, and runs commands in it."""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import decodiloco
from decodiloco.launch.sandbox.folder_copy import FolderCopy
from decodiloco.launch.sandbox.overlay import Overlay, open_overlay
from decodiloco.process.progress import Notify
from streams.errors import TransientError, os_errors_as

# Scripts also save below ~/.cache, HF_HOME and TORCH_HOME, so only what libraries keep is shared.
CACHES = "torch_extensions", "numba", "uv", "matplotlib"
HUB_FOLDERS = "hub", "datasets", "xet", "modules"
HOME_VARIABLES = {"huggingface": "HF_HOME", "torch": "TORCH_HOME"}
NO_OVERLAY = (
    "this system allows no overlay file system, so the script runs in a temporary copy of this "
    "folder, and may write only there"
)
NO_LANDLOCK = (
    "WARNING: this system has no Landlock, so only this folder is protected. If the script saves "
    "to an absolute path or through a link, stop it and give it another"
)


@dataclass(frozen=True, slots=True)
class Sandbox:
    """Runs commands whose writes stay in `files`, where the next command finds them.

    `command` is the user's, with its paths as they must be here.
    """

    files: Overlay | FolderCopy
    command: Sequence[str]

    def start(
        self, words: Sequence[str], variables: Mapping[str, str], **options: Any
    ) -> subprocess.Popen[bytes]:
        """Starts a command in the sandbox. `options` are those of `subprocess.Popen`."""
        environment = {**os.environ, **self.files.variables, "WANDB_MODE": "disabled", **variables}
        with os_errors_as(TransientError, words[0], "check the command"):
            return subprocess.Popen(words, env=environment, preexec_fn=self.files.enter, **options)

    def run(self, variables: Mapping[str, str]) -> int:
        """Runs the user's command on this terminal, so a debugger works. Returns its exit code."""
        # Ctrl-C reaches the command too, which may be at a debugger's prompt.
        handler = signal.signal(signal.SIGINT, lambda *_: None)
        try:
            status = self.start(self.command, variables).wait()
        finally:
            signal.signal(signal.SIGINT, handler)
        if status == -signal.SIGINT:
            raise KeyboardInterrupt
        return status


@contextmanager
def open_sandbox(
    command: Sequence[str], run_seconds: float, scratch: Path, notify: Notify
) -> Iterator[Sandbox]:
    """Yields an overlay sandbox if this system allows one, or else a copy of the folder.

    `run_seconds` is the Unix time of the run's creation. The command may write to all of `scratch`.
    """
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=scratch)))
        writable = [scratch, *_caches()]
        if overlay := open_overlay(root / "overlay", writable):
            yield Sandbox(overlay, command)
            return
        notify(NO_OVERLAY)
        copy = stack.enter_context(closing(FolderCopy(root, command, run_seconds, writable)))
        if not copy.denies_writes:
            notify(NO_LANDLOCK)
        yield Sandbox(copy, copy.command)


def _caches() -> list[Path]:
    """The cache folders of libraries, which stay writable in a sandbox.

    Libraries lock even what they only read, and would download it again.
    """
    user_cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    caches = [user_cache / name for name in CACHES]
    for library, variable in HOME_VARIABLES.items():
        home = Path(os.environ.get(variable) or user_cache / library)
        caches += [home / name for name in HUB_FOLDERS]
    if hub := os.environ.get("HF_HUB_CACHE"):
        caches += [Path(hub, ".locks"), *Path(hub).glob("*--*")]
    caches += [Path.home() / name for name in (".triton", ".nv")]
    caches += Path(tempfile.gettempdir()).glob("torchinductor_*")
    existing = [cache.resolve() for cache in caches if cache.is_dir()]
    folder = Path.cwd()
    # A cache that contains the working folder, or is within it, would expose the user's files.
    apart = [
        cache
        for cache in existing
        if not (folder.is_relative_to(cache) or cache.is_relative_to(folder))
    ]
    # In the user's home folder, its caches are no files of the project.
    apart += [
        cache for cache in existing if folder == Path.home() and cache.is_relative_to(user_cache)
    ]
    compiled_kernels = Path(decodiloco.__file__).parent.resolve().rglob("__pycache__")
    return [*apart, *compiled_kernels]
