"""What the ranks that a command starts on this machine have in common."""

from __future__ import annotations

import multiprocessing
import os
import signal
import socket
import threading


def loopback_interface() -> str:
    """`lo0` on macOS, `lo` on Linux."""
    return "lo0" if any(name == "lo0" for _, name in socket.if_nameindex()) else "lo"


def stay_on_loopback() -> None:
    """Makes gloo and NCCL listen nowhere else, here and in later child processes."""
    name = loopback_interface()
    os.environ.update(GLOO_SOCKET_IFNAME=name, NCCL_SOCKET_IFNAME=name)


def die_with_parent() -> None:
    """Starts a thread that kills this child of `multiprocessing` when its parent has ended."""

    def watch() -> None:
        if parent := multiprocessing.parent_process():
            parent.join()
            signal.raise_signal(signal.SIGKILL)

    threading.Thread(target=watch, name="parent-watch", daemon=True).start()
