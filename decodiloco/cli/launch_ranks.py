"""`python -m decodiloco.cli.launch_ranks N ARGUMENTS`: N ranks of one command, for `up --ranks`.

The ranks get torchrun's environment. Unlike under torchrun, the rendezvous listens on loopback
only, and the ranks end when this process is killed. The supervisor restarts it.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import wait
from multiprocessing.context import ForkProcess, SpawnProcess
from multiprocessing.process import BaseProcess

from torch.distributed import TCPStore  # type: ignore[attr-defined]  # implicit export

from decodiloco import cli
from decodiloco.config.times import SIGKILL_SECONDS, SIGTERM_SECONDS
from decodiloco.launch.placement import stay_on_loopback
from decodiloco.launch.supervisor import how_it_ended
from decodiloco.process.signals import handled_signals

LOOPBACK = "127.0.0.1"
PR_SET_PDEATHSIG = 1  # of prctl(2)
PRCTL = getattr(ctypes.CDLL(None), "prctl", None)  # only Linux has it


def launch(count: int, arguments: Sequence[str]) -> int:
    """Run the ranks to their end. Returns the exit code of the first one that failed, or 0."""
    listener = socket.create_server((LOOPBACK, 0), backlog=count + 1)
    port = listener.getsockname()[1]
    os.environ.update(
        MASTER_ADDR=LOOPBACK,
        MASTER_PORT=str(port),
        WORLD_SIZE=str(count),
        LOCAL_WORLD_SIZE=str(count),
        TORCHELASTIC_RUN_ID=f"up-{port}",
        TORCHELASTIC_RESTART_COUNT="0",
        TORCHELASTIC_USE_AGENT_STORE="True",
    )
    stay_on_loopback()
    # A fork imports torch once; the store's thread starts later. macOS's libraries forbid forks.
    process = ForkProcess if PRCTL else SpawnProcess
    ranks = [
        process(target=_run_rank, args=(rank, os.getpid(), listener, arguments), name=str(rank))
        for rank in range(count)
    ]
    for rank in ranks:
        rank.start()
    for number in handled_signals():
        signal.signal(number, lambda number, _: _forward(ranks, number))
    try:
        _store = TCPStore(
            LOOPBACK,
            port,
            is_master=True,
            wait_for_workers=False,
            master_listen_fd=listener.detach(),
        )
        return _wait_for(ranks)
    finally:
        for rank in ranks:
            rank.kill()
            rank.join()


def _run_rank(rank: int, parent: int, listener: socket.socket, arguments: Sequence[str]) -> None:
    listener.close()
    if PRCTL:
        PRCTL(PR_SET_PDEATHSIG, signal.SIGKILL)
    else:
        _die_with_parent()
    if os.getppid() != parent:
        return
    os.setpgid(0, 0)  # a signal to the launcher's group must arrive once: a second one means "now"
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank))
    sys.argv = ["decodiloco", *arguments]
    cli.main()


def _die_with_parent() -> None:
    """Starts a thread that kills this child of `multiprocessing` when its parent has ended."""

    def watch() -> None:
        if parent := multiprocessing.parent_process():
            parent.join()
            signal.raise_signal(signal.SIGKILL)

    threading.Thread(target=watch, name="parent-watch", daemon=True).start()


def _forward(ranks: Sequence[BaseProcess], number: int) -> None:
    for rank in ranks:
        if rank.pid is not None and not wait([rank.sentinel], 0):
            with suppress(ProcessLookupError):
                os.kill(rank.pid, number)


def _wait_for(ranks: Sequence[BaseProcess]) -> int:
    """Once a rank has ended, the others get a limited time to follow."""
    ended = wait([rank.sentinel for rank in ranks])
    first = next(rank for rank in ranks if rank.sentinel in ended)
    first.join()
    deadline = time.monotonic() + (SIGKILL_SECONDS if first.exitcode else SIGTERM_SECONDS)
    for rank in ranks:
        rank.join(max(0.0, deadline - time.monotonic()))
    killed = [rank for rank in ranks if rank.exitcode == -signal.SIGKILL]  # a cause, not an effect
    for rank in (*killed, first, *ranks):
        code = rank.exitcode
        if code is None or code < 0:
            how = how_it_ended(code) if code else "did not end in time"
            print(f"decodiloco: rank {rank.name} {how}", file=sys.stderr)
            return 3
        if code:
            return code
    return 0


if __name__ == "__main__":
    sys.exit(launch(int(sys.argv[1]), sys.argv[2:]))
