"""The NATS server that keeps a run's tape in its folder: when one is needed, and how it starts."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

from decodiloco.gateway.access import AccessFolder
from decodiloco.launch.config import (
    LOOPBACK_HOSTS,
)
from decodiloco.launch.folder import holds_tape, lock_folder
from streams.access.key_file import read_key
from streams.address import redacted_address
from streams.errors import UsageError
from streams.nats.server import NatsServer, stop_orphan

PORT_CHECK_SECONDS = 1.0  # for a local port to answer; then: the port counts as free


@contextmanager
def embedded_server(folder: Path, nats_url: str, wanted: bool) -> Iterator[str]:
    """If `wanted`, run the folder's embedded NATS server at `nats_url`. Yields the address to use.

    Raises UsageError if the folder is locked, or the address is in use or not local.
    """
    if not wanted:
        yield nats_url
        return
    if not needs_embedded_server(nats_url):
        raise UsageError(f"{nats_url} is in use or is not a local address: omit --local")
    with lock_folder(folder):
        server = start_server(folder, urlsplit(nats_url).port or None)
        try:
            yield server.url
        finally:
            server.stop()


def start_server(folder: Path, port: int | None) -> NatsServer:
    """Start the folder's server; with accounts, once the run has taken other machines."""
    access = AccessFolder(folder)
    streams = folder / "nats/store/jetstream"
    # A server without accounts has kept its streams under "$G". They move to the run's account.
    if access.exists() and (streams / "$G").is_dir():
        stop_orphan(folder.resolve() / "nats")
        run_streams = streams / read_key(str(access.operator_key)).identity.run
        if not run_streams.exists():
            (streams / "$G").rename(run_streams)
    # With more threads, Go spends as long on waking them as on one run's few messages.
    environment = {"GOMAXPROCS": "1", **os.environ}
    return NatsServer.start(folder / "nats", port, access.nats_config(), environment)


def is_reachable(nats_url: str) -> bool:
    """Whether anything listens at a server's address, or at one of several."""
    for parts in map(urlsplit, nats_url.split(",")):
        address = parts.hostname or "", 4222 if parts.port is None else parts.port
        with suppress(OSError), socket.create_connection(address, PORT_CHECK_SECONDS):
            return True
    return False


def needs_embedded_server(nats_url: str) -> bool:
    """Whether the address is local and no server listens there."""
    return urlsplit(nats_url).hostname in LOOPBACK_HOSTS and not is_reachable(nats_url)


def embedded_port(folder: Path, nats_url: str) -> int | None:
    """The port for the folder's embedded server, 0 for any; None to use the server at `nats_url`.

    A folder that holds its tape never uses another server: it takes a free port if its own is in
    use, and raises UsageError for an address on another machine.
    """
    if needs_embedded_server(nats_url):
        return urlsplit(nats_url).port or 0
    if not holds_tape(folder):
        return None
    if urlsplit(nats_url).hostname not in LOOPBACK_HOSTS:
        raise UsageError(
            f"folder {folder} holds the tape of its run, but here.nats is "
            f"{redacted_address(nats_url)}; use nats://127.0.0.1:0 to continue from the folder. If "
            f"you have restored the run on that server, move {folder}/nats away"
        )
    (folder / "nats" / "port").unlink(missing_ok=True)
    return 0
