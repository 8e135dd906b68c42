"""A TCP relay whose connections share a slow line in each direction."""

from __future__ import annotations

import socket
import threading
import time
from contextlib import suppress

from tests.contract.proxy import Proxy

PIECE_SECONDS = 0.02


class SlowLine(Proxy):
    """Its socket buffers acknowledge bytes long before it forwards them, as a tunnel's do."""

    def __init__(self, endpoint: str, up_bits_per_second: float, down_bits_per_second: float):
        self.rates = {"up": up_bits_per_second / 8, "down": down_bits_per_second / 8}
        self.carried_bytes = {"up": 0, "down": 0}
        self._free_seconds = {"up": 0.0, "down": 0.0}
        self._lock = threading.Lock()
        super().__init__(endpoint)

    def _requests(self, client, server, heads):
        self._carry(client, server, "up")

    def _replies(self, client, server, heads):
        self._carry(server, client, "down")

    def _carry(self, source: socket.socket, sink: socket.socket, way: str) -> None:
        with suppress(OSError):
            while piece := source.recv(max(1, int(self.rates[way] * PIECE_SECONDS))):
                with self._lock:
                    begin_seconds = max(self._free_seconds[way], time.monotonic())
                    self._free_seconds[way] = due = begin_seconds + len(piece) / self.rates[way]
                    self.carried_bytes[way] += len(piece)
                self.closed.wait(due - time.monotonic())
                sink.sendall(piece)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)
