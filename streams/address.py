"""Parses NATS addresses: servers, and in the query a key file and a CA file. Opens nothing.

An example is `nats://host:port?key=keys/learner-a.nk&ca=keys/ca.pem`. Several servers are separated
by commas, and the query follows the last one. `wss://` is NATS over a WebSocket.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from urllib.parse import parse_qsl, quote, urlsplit

from streams.errors import UsageError
from streams.subjects import check_name

FILE_OPTIONS = ("key", "ca")
DEFAULT_PORTS = {"nats": 4222, "tls": 4222, "wss": 443}


@dataclass(frozen=True, slots=True)
class NatsAddress:
    """Servers with credentials, as the NATS client takes them, and files to authenticate with.

    `redacted` is the address without credentials.
    """

    servers: tuple[str, ...] = field(repr=False)
    redacted: str = ""
    key: str | None = None
    ca: str | None = None


def parse_address(url: str) -> NatsAddress:
    """Parses an address. Raises UsageError when it is no NATS address."""
    servers, _, query = url.partition("?")
    files: dict[str, str] = {}
    for name, value in parse_qsl(query, keep_blank_values=True):
        if name not in FILE_OPTIONS or name in files or not value:
            raise UsageError(
                f"{strip_credentials(url)!r}: after ?, write key=FILE, ca=FILE, or both joined by &"
            )
        files[name] = value
    found = tuple(servers.split(","))
    redacted = ",".join(_redacted_server(server, url) for server in found)
    is_websocket = [server.startswith("ws") for server in redacted.split(",")]
    if any(is_websocket) and not all(is_websocket):
        raise UsageError(f"{redacted}: name either WebSockets or other servers, not both")
    return NatsAddress(found, redacted, files.get("key"), files.get("ca"))


def redacted_address(url: str) -> str:
    """The address without credentials. Raises UsageError when it is no NATS address."""
    return parse_address(url).redacted


def parse_run_address(run_address: str) -> tuple[str, str]:
    """Splits `nats://host:port/run` into the address that `connect` takes and the run.

    Raises UsageError for any other form, and BadName for an invalid run name.
    """
    servers, question_mark, query = run_address.partition("?")
    server, _, run = servers.rstrip("/").rpartition("/")
    try:
        _, _, host = server.strip("/").partition("://")
        if not host or not run:
            raise UsageError("no run is named")
        parse_address(server)
    except UsageError:
        raise UsageError(
            f"{strip_credentials(run_address)}: write a live run as nats://host:port/run, "
            "such as nats://127.0.0.1:4222/demo"
        ) from None
    url = server + question_mark + query
    parse_address(url)  # checks the options too, with an error text of its own
    return url, check_name(run, "run")


def add_key_files(url: str, key: str | None, ca: str | None) -> str:
    """The address with these files in its query. Files that it already names take precedence."""
    parsed = parse_address(url)
    files = {"key": parsed.key or key, "ca": parsed.ca or ca}
    query = "&".join(f"{name}={quote(path)}" for name, path in files.items() if path)
    return ",".join(parsed.servers) + (f"?{query}" if query else "")


def _redacted_server(server: str, url: str) -> str:
    """One server as scheme://host:port. Raises UsageError, naming `url`, if it is invalid."""
    try:
        parts = urlsplit(server)
        port = parts.port
    except ValueError:
        parts = urlsplit("")
        port = None
    if parts.scheme not in DEFAULT_PORTS or not parts.hostname or parts.path.strip("/"):
        raise UsageError(  # redact the whole address: a password may contain a comma
            f"{strip_credentials(url)!r} is not a NATS address: write nats://host:port"
        )
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return f"{parts.scheme}://{host}:{DEFAULT_PORTS[parts.scheme] if port is None else port}"


def strip_credentials(text: str) -> str:
    """The text without user name and password, even if it is no valid address."""
    head, at_sign, rest = text.rpartition("@")  # the last @: a password may contain others
    scheme, slashes, _ = head.partition("//")
    if slashes:
        return f"{scheme}//{rest}"
    return rest if at_sign and ":" in head else text  # a slash or the scheme is missing
