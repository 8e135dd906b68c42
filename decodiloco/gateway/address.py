"""Where a gateway listens, and where other machines reach it."""

from __future__ import annotations

import ipaddress
import re
import socket
from dataclasses import dataclass

from streams.address import strip_credentials
from streams.errors import UsageError

DEFAULT_PORT = 8443

_HOST_PORT = re.compile(r"([A-Za-z0-9][A-Za-z0-9.-]{0,252}|\[[0-9A-Fa-f:.]+\])(?::([0-9]{1,5}))?")


@dataclass(frozen=True, slots=True)
class ListenAddress:
    """`host` and `port` are seen from outside. An empty `bind_host` is every interface."""

    host: str
    port: int
    bind_host: str
    bind_port: int

    @classmethod
    def parse(cls, listen: str, bind: str | None = None) -> ListenAddress:
        """From HOST[:PORT] and [ADDRESS:]PORT. Raises UsageError."""
        host, port = _split("--listen", listen, DEFAULT_PORT)
        ip = _ip_address(host)
        if host.isdigit() or (ip is not None and ip.is_unspecified):
            raise UsageError(
                f"--listen {listen}: give the name or address by which other machines reach this "
                "one, such as rented.example:443; --bind chooses the interface and the inside port"
            )
        inside = host if is_loopback(host) else ""
        if bind is None:
            return cls(host, port, inside, port)
        if bind.isdigit():
            return cls(host, port, inside, _split("--bind", f"any:{bind}", port)[1])
        return cls(host, port, *_split("--bind", bind, port))

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"

    @property
    def bind(self) -> str:
        return f"{self.bind_host}:{self.bind_port}".removeprefix(":")

    def open_socket(self) -> socket.socket:
        """Raises UsageError if the port is in use or not allowed."""
        host = self.bind_host.strip("[]")
        is_dual = not host and socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if is_dual or ":" in host else socket.AF_INET
        try:
            return socket.create_server(
                (host, self.bind_port), family=family, dualstack_ipv6=is_dual
            )
        except OSError as error:
            cause = str(error.strerror).partition(" (while")[0]
            raise UsageError(
                f"cannot listen on {self.bind_host or '*'}:{self.bind_port}: {cause}; choose "
                "another port with --listen HOST:PORT, or forward that one to --bind PORT. Ports "
                "below 1024 need root"
            ) from None


def is_loopback(host: str) -> bool:
    """Whether only this machine is reached by this name or address."""
    return host == "localhost" or ((ip := _ip_address(host)) is not None and ip.is_loopback)


def _split(option: str, text: str, default_port: int) -> tuple[str, int]:
    found = _HOST_PORT.fullmatch(f"[{text}]" if ":" in text and _ip_address(text) else text)
    if found is None or not 0 < int(found[2] or default_port) < 2**16:
        raise UsageError(
            f"{option} {strip_credentials(text)!r}: write HOST or HOST:PORT without a scheme, with "
            "a port from 1 to 65535"
        )
    return found[1].lower(), int(found[2] or default_port)


def _ip_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return None
