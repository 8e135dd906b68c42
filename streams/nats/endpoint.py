"""A NATS server's address with our key and trusted certificates, and messages for refused access.

Reads the key and certificates once; opens no connection.
"""

from __future__ import annotations

import os
import ssl
from dataclasses import dataclass
from typing import Any

from streams.access.invitation import Invitation
from streams.access.key_file import Key, read_key
from streams.access.permissions import API
from streams.address import NatsAddress, parse_address
from streams.errors import UsageError


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The servers, key and TLS settings of a connection."""

    address: NatsAddress
    key: Key | None
    tls: ssl.SSLContext | None

    @classmethod
    def from_url(cls, url: str) -> Endpoint:
        """Reads the files that the address names. Raises UsageError."""
        address = parse_address(url)
        key = read_key(address.key) if address.key else None
        try:
            tls = ssl.create_default_context(cafile=address.ca) if address.ca else None
        except (OSError, ssl.SSLError) as error:
            raise UsageError(
                f"CA file {address.ca}: {describe_error(error)}; check here.nats_ca"
            ) from None
        if key is not None and key.invitation is not None:
            tls = key.invitation.tls_context()
        return cls(address, key, tls)

    @property
    def invitation(self) -> Invitation | None:
        """A guest's invitation. Errors then speak of its host, whose servers it cannot fix."""
        return self.key.invitation if self.key else None

    @property
    def api_prefix(self) -> str:
        """Prefix of JetStream requests."""
        return self.key.identity.api_prefix if self.key else API

    def client_options(self) -> dict[str, Any]:
        """Options of the NATS client for the key and TLS."""
        options: dict[str, Any] = {}
        if self.key is not None:
            options["nkeys_seed_str"] = self.key.seed
            options["inbox_prefix"] = self.key.identity.inbox_prefix
        if self.tls is not None:
            options["tls"] = self.tls
        return options

    def unknown_key_message(self) -> str:
        """Error message for a server that does not accept our credentials."""
        if self.invitation is not None:
            return f"the host has not loaded invitation {self.key}: ask it to restart its run"
        if self.key is None:
            reason = "set here.nats_key to the file of a key that it knows"
        else:
            reason = (
                f"it does not know the key {self.key}; give it the accounts file that "
                "`decodiloco keys` wrote, and reload it"
            )
        server = self.address.redacted
        return f"the NATS server at {server} does not accept these credentials: {reason}"

    def denied_message(self, name: str, action: str) -> str:
        """Error message for an action that the server does not allow."""
        if self.key is None:
            return f"{name} may not {action}: grant it in the NATS server's accounts"
        if self.invitation is not None:
            return f"the host does not let invitation {self.key} {action}"
        return (
            f"{name} may not {action}: its key is {self.key}, which does not permit it; use "
            "the key made for this purpose, or check its permissions in accounts.conf"
        )


def describe_error(error: Exception) -> str:
    """The text of an error for people, without the numbers and tuples that asyncio adds."""
    if isinstance(error, ssl.SSLError):
        return f"TLS: {getattr(error, 'verify_message', '') or error.reason or error}"
    if isinstance(error, OSError) and (error.errno or 0) > 0:
        return os.strerror(error.errno or 0)
    return str(error) or type(error).__name__
