"""Counts the write requests that pass to an HTTP server on this machine, whoever sends them."""

from __future__ import annotations

import socket
import threading
from contextlib import contextmanager, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer
from urllib.parse import urlsplit


@contextmanager
def counting_proxy(endpoint):
    """Yields its own endpoint, and a list that gets an item for each PUT and POST."""
    writes = []

    def relay(source, target):
        with suppress(OSError):
            while data := source.recv(2**20):
                if data.startswith((b"PUT /", b"POST /")):  # a client awaits each response
                    writes.append(data[:4])
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    class Handler(BaseRequestHandler):
        def handle(self):
            with socket.create_connection(("127.0.0.1", urlsplit(endpoint).port)) as server:
                threading.Thread(target=relay, args=(server, self.request), daemon=True).start()
                relay(self.request, server)

    with ThreadingTCPServer(("127.0.0.1", 0), Handler) as proxy:
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{proxy.server_address[1]}", writes
        finally:
            proxy.shutdown()
