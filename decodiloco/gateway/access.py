"""The folder `access/` of a run folder: the gateway's certificate and address, and all keys.

The key files are the only record of who is invited. Revoking one moves it to `revoked/`.
"""

from __future__ import annotations

import fcntl
import os
import re
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from streams.access.accounts import accounts_text
from streams.access.key_file import MODE, Key, make_key, read_key
from streams.access.permissions import Identity
from streams.atomic_file import sync_file, sync_folder, write_atomically
from streams.errors import TransientError, os_errors_as

FOLDER = "access"
OPERATOR = "operator"

_CERTIFICATE = re.compile(f"{ssl.PEM_HEADER}.*{ssl.PEM_FOOTER}\n", re.DOTALL)


class AccessFolder:
    """Only its owner may read it. Processes on this machine use the operator's key."""

    def __init__(self, run_folder: Path) -> None:
        self.path = run_folder.resolve() / FOLDER
        self.operator_key = self.path / f"{OPERATOR}.nk"
        self.tls_file = self.path / "gateway.pem"
        self._revoked = self.path / "revoked"
        self._address = self.path / "address"
        self.endpoint_file = self.path / "store-endpoint"

    def exists(self) -> bool:
        return self.operator_key.is_file()

    def create(self, run: str, regions: tuple[str, ...], address: str) -> None:
        """Makes what is missing, and notes the address for invitations."""
        if self.exists() and (earlier := read_key(str(self.operator_key)).identity.run) != run:
            self.path.rename(self.path.with_name(f"{FOLDER}-{earlier}-{os.getpid()}"))
        with self.changing():
            self._revoked.mkdir(exist_ok=True)
            if not self.tls_file.exists():
                write_secret(self.tls_file, _new_certificate())
            write_secret(self._address, address)
            if not self.exists():
                make_key(self.path, Identity(run, "operator", OPERATOR, regions))

    def inherit(self, parent: AccessFolder, run: str, regions: tuple[str, ...]) -> None:
        """Gives a fork its parent's certificate and guests. The operator's key is a new one."""
        with parent.changing():
            guests, revoked, tls = parent.guests(), parent.revoked(), parent.tls_file.read_text()
        self.create(run, regions, parent.address)
        with self.changing():
            write_secret(self.tls_file, tls)
            for key in revoked:  # first: a guest that was invited again has the same file name
                self.revoke(make_key(self.path, replace(key.identity, run=run), key.seed))
            for key in guests:
                make_key(self.path, replace(key.identity, run=run), key.seed)

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Locks the folder. Afterwards the NATS accounts are those of its keys, and durable."""
        with os_errors_as(TransientError, f"cannot write into {self.path}"):
            self.path.mkdir(mode=0o700, exist_ok=True)
            with (self.path / "lock").open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                for path in self.path.glob("*.nk"):
                    if not path.stat().st_size:  # its writer has crashed
                        path.unlink()
                yield
                operator = read_key(str(self.operator_key))
                roster = {key.public: key.identity for key in (operator, *self.guests())}
                text = accounts_text(operator.identity.run, roster)
                write_secret(self.path / "accounts.conf", text)
                for path in self.path.glob("*.nk"):
                    sync_file(path)
                sync_folder(self._revoked)
                sync_folder(self.path)

    def nats_config(self) -> str:
        """What the folder's NATS server must add to its configuration."""
        if not self.exists():
            return ""
        with self.changing():
            return f'accounts {{ include "../{FOLDER}/accounts.conf" }}\n'

    @property
    def address(self) -> str:
        """host:port, as other machines reach the gateway; empty if the run was not listening."""
        return self._address.read_text() if self._address.exists() else ""

    @property
    def store_endpoint(self) -> str:
        """What the environment of `up` names; `invite` may run in a terminal without it."""
        return self.endpoint_file.read_text() if self.endpoint_file.exists() else ""

    def forget_address(self) -> None:
        self._address.unlink(missing_ok=True)

    @property
    def certificate(self) -> str:
        """Without its private key."""
        return "".join(_CERTIFICATE.findall(self.tls_file.read_text()))

    def guests(self) -> list[Key]:
        paths = sorted(set(self.path.glob("*.nk")) - {self.operator_key})
        return [read_key(str(path)) for path in paths if path.stat().st_size]

    def revoked(self) -> list[Key]:
        return [read_key(str(path)) for path in self._revoked.glob("*.nk")]

    def revoke(self, key: Key) -> Path:
        """Returns where its file is now."""
        return Path(key.path).rename(self._revoked / f"{key.public}.nk")

    def state(self) -> object:
        """Changes at once when a key is revoked, and at the end of each `changing`."""
        with os.scandir(self.path) as entries:
            names = frozenset((each.name, each.inode()) for each in entries)
        return names, (self.path / "accounts.conf").stat().st_mtime_ns


def write_secret(path: Path, text: str) -> None:
    """Replaces a file by one that only its owner may read. Raises OSError."""
    write_atomically(path, text, mode=MODE)


def _new_certificate() -> str:
    """A self-signed certificate and its key. Invitations pin it, so it has no end and no host."""
    try:
        from cryptography import x509
        from cryptography.hazmat.primitives import hashes, serialization
        from cryptography.hazmat.primitives.asymmetric import ec
    except ImportError:
        raise TransientError(
            '--listen needs cryptography: pip install "decodiloco[local]"'
        ) from None
    key, pem = ec.generate_private_key(ec.SECP256R1()), serialization.Encoding.PEM
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "decodiloco gateway")])
    valid = datetime(2000, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, tzinfo=UTC)
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), x509.random_serial_number(), *valid
    )
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return (builder.sign(key, hashes.SHA256()).public_bytes(pem) + secret).decode()
