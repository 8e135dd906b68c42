"""nats-py's client, made robust against malformed messages. Importing it patches nats-py's parser.

Anyone may publish under any subject that the server accepts, and a stream stores the message. A
client that fails on it would fail again and again.
"""

from __future__ import annotations

import re

from nats.aio.client import Client
from nats.errors import UnexpectedEOF
from nats.protocol import parser

# nats-py splits a control line at any white space, the server only at blanks and tabs, so a
# subject may contain a form feed.
_SUBJECT = rb"([^ \t\r\n]+)"
_NUMBER = rb"([0-9]+)"
_GAP = rb"[ \t]+"
_HEAD = _SUBJECT + _GAP + _SUBJECT + _GAP + rb"(" + _SUBJECT + _GAP + rb")?"
_STATUS = b"NATS/1.0 "
parser.MSG_RE = re.compile(rb"\AMSG" + _GAP + _HEAD + _NUMBER + rb"\r\n")
parser.HMSG_RE = re.compile(rb"\AHMSG" + _GAP + _HEAD + _NUMBER + _GAP + _NUMBER + rb"\r\n")


class TolerantClient(Client):
    """A client that survives subjects and headers that are not UTF-8."""

    @property
    def domain(self) -> str:
        """The server's JetStream domain; empty if it has none."""
        return str(self._server_info.get("domain") or "")

    @property
    def server_version(self) -> str:
        """The version that the server announces."""
        return str(self._server_info.get("version") or "")

    async def _process_connect_init(self) -> None:
        try:
            await super()._process_connect_init()
        except ValueError:
            if self._server_info:
                raise
            raise UnexpectedEOF from None  # the greeting ends after its first word

    def _connect_command(self) -> bytes:
        """Tells asyncio's protocol of the upgrade to TLS. nats-py does not, so it warns at EOF."""
        writer = getattr(self._transport, "_io_writer", None)
        if writer is not None and writer.get_extra_info("sslcontext") is not None:
            writer.transport.get_protocol()._over_ssl = True
        return super()._connect_command()

    async def _process_msg(
        self, sid: int, subject: bytes, reply: bytes, data: bytes, headers: bytes
    ) -> None:
        readable = subject.decode(errors="replace").encode()
        await super()._process_msg(sid, readable, reply, data, headers)

    async def _process_headers(self, headers: bytes) -> dict[str, str] | None:
        """Parses the headers of status messages only; records need none, and parsing is slow."""
        if not headers or not headers.startswith(_STATUS):
            return None
        try:
            return await super()._process_headers(headers)
        except ValueError, LookupError:
            return None
