"""Two network namespaces, joined by a line with a rate, a delay and a bounded queue. Needs root.

The line carries IP packets between two TUN devices, so it needs no netem, and TCP sees the round
trip: handshakes, slow start and losses are the kernel's own.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import subprocess
import sys
import threading
import time
from collections import deque
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.geo.two_machines import Machine, run

HOST, GUEST = "198.18.9.1", "198.18.9.2"
QUEUE_SECONDS = 0.15  # a router's usual buffer: one round trip
TUNSETIFF, IFF_TUN_WITHOUT_HEADER = 0x400454CA, 0x1001


class FarLine(ExitStack):
    """`host` and `guest` run this environment's programs, each in a folder of its own."""

    def __init__(self, root: Path, bits_per_second: float, round_trip_seconds: float) -> None:
        super().__init__()
        self._bits_per_second, self._delay_seconds = bits_per_second, round_trip_seconds / 2
        programs = Path(sys.executable).parent
        self.host, self.guest = (Machine(name, root, programs, None) for name in ("host", "guest"))

    def connect(self) -> None:
        devices = [self._attach(self.host, HOST), self._attach(self.guest, GUEST)]
        stop = threading.Event()
        thread = threading.Thread(target=self._carry, args=(devices, stop), daemon=True)
        thread.start()
        self.callback(thread.join)
        self.callback(stop.set)

    def _attach(self, machine: Machine, address: str) -> int:
        space, name = machine.namespace, f"far{os.getpid()}{address[-1]}"
        run("ip", "netns", "add", space)
        self.callback(subprocess.run, ["ip", "netns", "del", space])
        self.callback(machine.kill_all)
        device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        self.callback(os.close, device)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", name.encode(), IFF_TUN_WITHOUT_HEADER))
        run("ip", "link", "set", name, "netns", space)
        run("ip", "-n", space, "addr", "add", f"{address}/30", "dev", name)
        for link in ("lo", name):
            run("ip", "-n", space, "link", "set", link, "up")
        return device

    def _carry(self, devices: list[int], stop: threading.Event) -> None:
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), -20)  # a line needs no CPU
        bound_for = {device: deque() for device in devices}  # arrival time and packet
        free_seconds = dict.fromkeys(devices, 0.0)
        while not stop.is_set():
            due = min((queue[0][0] for queue in bound_for.values() if queue), default=float("inf"))
            select.select(devices, (), (), max(0.0, min(0.1, due - time.monotonic())))
            for source, sink in (devices, devices[::-1]):
                now, queue = time.monotonic(), bound_for[sink]
                with suppress(BlockingIOError):
                    while packet := os.read(source, 65536):
                        if (begins := max(now, free_seconds[sink])) - now <= QUEUE_SECONDS:
                            free_seconds[sink] = begins + 8 * len(packet) / self._bits_per_second
                            queue.append((free_seconds[sink] + self._delay_seconds, packet))
                while queue and queue[0][0] <= now:
                    with suppress(OSError):
                        os.write(sink, queue.popleft()[1])
