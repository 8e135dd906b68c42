"""A machine for one test: network, mounts, host name and processes in namespaces of their own."""

from __future__ import annotations

import os
import re
import resource
import shutil
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from tests.containers.engine import run_command
from tests.support.progress import Progress
from tests.tidy.repository import text_of

UNSHARE = ("unshare", "--net", "--mount", "--uts", "--ipc", "--pid", "--fork", "--mount-proc")


def require(programs: Sequence[str], advice: str) -> None:
    """Skips the test unless these programs and namespaces are there."""
    missing = [name for name in ("unshare", "nsenter", "ip", *programs) if not shutil.which(name)]
    if missing:
        pytest.skip(f"{', '.join(missing)}: not on the PATH. {advice}")
    if subprocess.run([*UNSHARE, "true"], capture_output=True).returncode:
        pytest.skip("namespaces cannot be created: run this as root")


@dataclass(frozen=True, slots=True)
class Node:
    """`prefix` runs a command in the namespaces, in `folder`."""

    prefix: tuple[str, ...]
    folder: Path
    first: psutil.Process

    def run(self, *command: str, seconds: float = 300.0, check: bool = True) -> str:
        """A command's stdout. Raises AssertionError with its output if it fails."""
        return run_command([*self.prefix, *command], None, seconds, check)

    def start(self, log: str, *command: str) -> subprocess.Popen[bytes]:
        """Starts a command that ends with the namespaces at the latest."""
        with (self.folder / f"{log}.log").open("ab") as file:
            return subprocess.Popen([*self.prefix, *command], stdout=file, stderr=file)


@contextmanager
def isolated_node(script: str, folder: Path, variables: Mapping[str, str]) -> Iterator[Node]:
    """Runs a script of this folder as the first process of new namespaces.

    The script starts its servers, prints "ready" and reads its input. That input closes when the
    test ends or pytest is killed, and with the first process the kernel ends all others.
    """
    here = Path(__file__).parent
    command = [here / "unshared.sh", *UNSHARE, "--kill-child", here / script]
    with (folder / "node.log").open("w") as log:
        outer = subprocess.Popen(
            command,
            cwd=folder,
            env={**os.environ, **variables},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            start_new_session=True,  # Ctrl-C must not interrupt the cleanup
        )
    # Nor must the watchdog of tests/support, which finds processes by this limit.
    psutil.Process(outer.pid).rlimit(psutil.RLIMIT_LOCKS, (resource.RLIM_INFINITY,) * 2)
    with outer:
        assert outer.stdout is not None
        assert outer.stdout.readline() == b"ready\n", (folder / "node.log").read_text()
        (unshare,) = psutil.Process(outer.pid).children()
        (first,) = unshare.children()
        enter = ("nsenter", "--target", str(first.pid), "--all", "--wd", "env")
        yield Node((*enter, *(f"{name}={text}" for name, text in variables.items())), folder, first)


def until(what: str, look: Callable[[], object], holds: Callable[[object], object] = bool) -> None:
    """Waits until `holds(look())`, for as long as what it sees keeps changing."""
    progress = Progress(what)
    while not holds(seen := look()):
        progress.check(seen)
        progress.pause(2.0)
    print(what, flush=True)


def guide_commands(page: str, word: str) -> list[str]:
    """The lines of the one shell block of a how-to that has this word."""
    blocks = re.findall(r"```sh\n(.*?)```", text_of(f"docs/how-to/{page}"), re.DOTALL)
    (block,) = [block for block in blocks if word in block]
    return block.splitlines()


def kill_script(node: Node, learner: str) -> None:
    """Kills a learner's `python train.py`, which is looked for only among the node's processes."""
    (script,) = [
        process
        for process in node.first.children(recursive=True)
        if _is_script_of(process, learner)
    ]
    script.kill()


def _is_script_of(process: psutil.Process, learner: str) -> bool:
    try:
        return process.cmdline()[1:] == ["train.py"] and learner in process.parent().cmdline()
    except psutil.NoSuchProcess:
        return False
