"""Reads and writes invitations: all that another machine needs to take part in a run.

The text is MARK, URL-safe base64 of JSON and a checksum, and a full stop. Anything around it is
ignored, and so are white space and `>` within it, so it survives an email or a chat.
"""

from __future__ import annotations

import base64
import re
import ssl
import textwrap
from pathlib import Path

from blake3 import blake3
from pydantic import BaseModel, ConfigDict, Field

from streams.access.permissions import Identity, Role
from streams.errors import UsageError

SUFFIX = ".invite"
MARK = b"decodiloco-invitation-"
VERSION = b"1"
RUN_HEADER = "Decodiloco-Run"  # of a guest's request for a WebSocket: the run that it expects
BYTES_MAX = 64 * 1024
CHECKSUM_BYTES = 8

_IGNORED = b"\0\t\n\r >\xc2\xa0"  # UTF-16 has zeros, and a web page no-break spaces
_TEXT = re.compile(MARK + rb"(?P<version>[0-9]{1,3}):(?P<base64>[A-Za-z0-9_=-]+)\.")

CURRENT_RUNS: dict[str, str] = {}
"""By seed, the run that the gateway has named to this process; a fork keeps its parent's seeds."""


class Invitation(BaseModel):
    """One machine's addresses and keys. Only `seed` and `store_secret` are secret."""

    model_config = ConfigDict(frozen=True, strict=True, extra="forbid", hide_input_in_errors=True)

    run: str
    regions: tuple[str, ...]
    role: Role
    id: str
    region: str
    address: str = Field(pattern=r"^[A-Za-z0-9.:\[\]-]+$")  # host:port of the run's gateway
    certificate: str  # the gateway's, in PEM
    seed: str = Field(repr=False, pattern=r"^SU[A-Z2-7]{56}$")
    store: str
    store_endpoint: str = ""  # empty for AWS, or for a store that is not S3
    store_key: str = ""  # empty if the machine brings its own credentials
    store_secret: str = Field("", repr=False)

    @property
    def identity(self) -> Identity:
        regions = (self.region,) if self.role == "learner" else self.regions
        return Identity(self.run, self.role, self.id, regions)

    @property
    def has_hosted_store(self) -> bool:
        """Whether the gateway serves the store too, and not a bucket."""
        return self.store_endpoint == f"https://{self.address}"

    def tls_context(self) -> ssl.SSLContext:
        """Trusts the gateway's own certificate and no other, so its name does not matter."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.load_verify_locations(cadata=self.certificate)
        return context

    def describe_silence(self, why: str) -> str:
        """The message for a host that does not answer."""
        return (
            f"the host at {self.address} does not answer ({why}): `up --listen` is stopped there, "
            "the run has ended, or its port is closed"
        )

    def describe_unopened(self) -> str:
        """The message for a host that answers, but has no run for us yet."""
        return f"the host at {self.address} has not created run {self.run} yet: wait until it has"

    def describe_fork(self) -> str:
        """The message of RunForked."""
        return (
            f"the host at {self.address} has moved from run {self.run} to a fork; `join` follows "
            "it automatically, and a script without `join` when it is started again"
        )

    def describe_foreign(self, is_untrusted: bool) -> str:
        """The message for a server with another certificate, or one that does not know our key."""
        start = f"the invitation of {self.id} does not match the host at {self.address}, which"
        if not is_untrusted:
            return f"{start} does not know its key: ask the host for a new invitation"
        return (
            f"{start} has another certificate. If the host was replaced or has started a new run, "
            "ask for a new invitation. If a tunnel or proxy there terminates TLS, the host needs "
            "one that passes TCP through: its provider's TCP port, `ngrok tcp` or `ssh -R`"
        )

    def text(self) -> str:
        """The text of the invitation's file: two comments, a marker, and base64 up to a period."""
        payload = self.model_dump_json().encode()
        coded = base64.urlsafe_b64encode(payload + blake3(payload).digest(CHECKSUM_BYTES))
        lines = textwrap.wrap(f"{coded.decode()}.", 76, break_on_hyphens=False)
        return (
            f"# Invitation for {self.identity} at {self.address}.\n"
            f"# Anyone who has it can act as {self.id}: keep it secret.\n"
            f"{(MARK + VERSION).decode()}:\n" + "\n".join(lines) + "\n"
        )


def read_invitation(path: Path | str) -> Invitation | None:
    """The invitation in a file; None if it is another kind of file, or cannot be read.

    Raises UsageError if it is damaged.
    """
    try:
        if not Path(path).is_file():  # a pipe can be read only once
            return None
        with Path(path).open("rb") as file:
            payload = file.read(BYTES_MAX)
    except OSError, ValueError:
        return None
    # Ignore the white space and quoting that an email or a chat may have added.
    is_marked = re.search(MARK + rb"[0-9]+:", payload.translate(None, _IGNORED))
    if not is_marked and not str(path).endswith(SUFFIX):
        return None
    found = parse_invitation(payload, str(path))
    # The host may have told this process that a fork has replaced the run; see `follow_fork`.
    return found.model_copy(update={"run": CURRENT_RUNS.get(found.seed, found.run)})


def parse_invitation(payload: bytes, name: str) -> Invitation:
    """Decodes an invitation's text. Raises UsageError, whose text has nothing of the payload."""
    found = _TEXT.search(payload.translate(None, _IGNORED))
    if found is not None and found["version"] != VERSION:
        raise UsageError(f"invitation {name} is from a newer decodiloco: upgrade it here")
    try:
        if found is None:
            raise ValueError("its beginning or its end is missing")
        decoded = base64.urlsafe_b64decode(found["base64"])
        body = decoded[:-CHECKSUM_BYTES]
        checksum = decoded[-CHECKSUM_BYTES:]
        if blake3(body).digest(CHECKSUM_BYTES) != checksum:
            raise ValueError("wrong checksum")
        invitation = Invitation.model_validate_json(body)
        _ = invitation.identity  # raises for an invalid role or name
        invitation.tls_context()  # raises for an invalid certificate
    except ValueError, TypeError, ssl.SSLError, UsageError:
        why = "it is incomplete" if found is None else "its text was changed"
        raise UsageError(
            f"invitation {name} is damaged: {why}. Copy it again; `decodiloco invite` rewrites it, "
            "with the same keys"
        ) from None
    return invitation
