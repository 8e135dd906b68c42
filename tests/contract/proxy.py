"""A TCP proxy in front of an HTTP server that injects network faults."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from urllib.parse import urlsplit

CHUNK_BYTES = 256 * 1024

ReplyFault = Callable[[bytes, bytes], bytes | None]
"""Maps the request line and a reply chunk to the bytes to forward; None drops the connection."""


Refusal = Callable[[bytes], bytes | None]
"""Maps the request line to a reply that replaces the server's; None forwards the request."""


def no_fault(head: bytes, chunk: bytes) -> bytes | None:
    return chunk


def let_through(head: bytes) -> bytes | None:
    return None


def error_reply(head: bytes, status: int, code: str, text: str = "no", headers: str = "") -> bytes:
    """An S3 error in reply to a request line."""
    body = f"<Error><Code>{code}</Code><Message>{text}</Message></Error>"
    headers += f"Connection: close\r\nContent-Length: {len(body)}\r\n"
    reply = f"HTTP/1.1 {status} Error\r\n{headers}\r\n"
    return (reply if head.startswith(b"HEAD") else reply + body).encode()


class Proxy:
    """Forwards connections to `endpoint`, and closes them if that server is down.

    `refusal` is called with each request before it is forwarded, `fault` with each reply chunk.
    """

    def __init__(self, endpoint: str) -> None:
        self.retarget(endpoint)
        self.fault: ReplyFault = no_fault
        self.refusal: Refusal = let_through
        self.closed = threading.Event()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._open: list[socket.socket] = [self._listener]
        self.endpoint = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._listen, daemon=True).start()

    def retarget(self, endpoint: str) -> None:
        """Forwards new connections to another server."""
        parts = urlsplit(endpoint)
        self._target = (parts.hostname, parts.port)

    def _listen(self) -> None:
        while not self.closed.is_set():
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            try:
                server = socket.create_connection(self._target)
            except OSError:
                _close(client)
                continue
            self._open += [client, server]
            heads = [b""]
            for pump in (self._requests, self._replies):
                threading.Thread(target=pump, args=(client, server, heads), daemon=True).start()

    def _requests(self, client: socket.socket, server: socket.socket, heads: list[bytes]) -> None:
        try:
            while chunk := client.recv(CHUNK_BYTES):
                line, _, _ = chunk.partition(b"\r\n")
                if b" HTTP/1.1" in line:
                    heads[0] = line
                    refused = self.refusal(line)
                    if refused is not None:
                        client.sendall(refused)
                        break
                server.sendall(chunk)
        except OSError:
            pass
        finally:
            _close(client, server)

    def _replies(self, client: socket.socket, server: socket.socket, heads: list[bytes]) -> None:
        try:
            while chunk := server.recv(CHUNK_BYTES):
                passed = self.fault(heads[0], chunk)
                if passed is None:
                    break
                client.sendall(passed)
        except OSError:
            pass
        finally:
            _close(client, server)

    def __enter__(self) -> Proxy:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.closed.set()
        _close(*self._open)


def _close(*sockets: socket.socket) -> None:
    for sock in sockets:
        with suppress(OSError):
            sock.shutdown(socket.SHUT_RDWR)
        sock.close()
