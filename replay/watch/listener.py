"""The socket of the page, its token and its address."""

from __future__ import annotations

import secrets
import socket
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address

from streams.errors import AskedWrongly

DEFAULT_PORT = 8642


@dataclass(frozen=True, slots=True)
class Listener:
    """A listening socket, and the token that requests need, if any."""

    socket: socket.socket
    host: str
    token: str | None

    @property
    def url(self) -> str:
        bound, port = self.socket.getsockname()[:2]
        host = socket.gethostname() if ip_address(bound).is_unspecified else self.host
        host = f"[{host}]" if ":" in host else host
        return f"http://{host}:{port}/" + (f"?token={self.token}" if self.token else "")


def listen(host: str, port: int | None, with_token: bool) -> Listener:
    """Without a port, takes the default one or else any. Raises AskedWrongly."""
    if port is None:
        with suppress(AskedWrongly):
            return listen(host, DEFAULT_PORT, with_token)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        bound = socket.create_server((host, port or 0), family=family)
    except (OSError, TypeError) as error:  # TypeError: a name that cannot be encoded
        why = str(getattr(error, "strerror", error)).partition(" (while")[0]
        raise AskedWrongly(
            f"cannot listen on {host}:{port or 0}: {why}; choose another host or port"
        ) from None
    return Listener(bound, host, token_for(host, with_token))


def token_for(host: str, is_asked: bool) -> str | None:
    """A page that other machines can reach always has a token."""
    return secrets.token_urlsafe(18) if is_asked or not is_loopback(host) else None


def is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
