"""Reads and writes key files: an NKey seed, and comments that name its owner.

NATS' own tools can read them, too. An invitation serves as a key file. Seeds are never printed or
logged.
"""

from __future__ import annotations

import base64
import os
import re
import secrets
from dataclasses import dataclass, field
from pathlib import Path

import nkeys
from blake3 import blake3

from streams.access.invitation import Invitation, read_invitation
from streams.access.permissions import Identity, Role
from streams.errors import TransientError, UsageError

KEY_BYTES_MAX = 4096
MODE = 0o600
OTHER_USERS_MODE = 0o077

_IDENTITY_FIELDS = re.compile(r"^# (run|role|id|regions): (.*)$", re.MULTILINE)
_SEED = re.compile(r"^(SU[A-Z2-7]{56})\s*$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Key:
    """A key and its owner. Keep the seed out of messages."""

    identity: Identity
    path: str
    public: str
    seed: str = field(repr=False)
    invitation: Invitation | None = None

    def __str__(self) -> str:
        return f"{self.path} ({self.identity})"


def gateway_secret(key: Key) -> str:
    """The secret with which the key's owner passes a run's gateway. It does not reveal the seed."""
    return blake3(key.seed.encode(), derive_key_context="decodiloco gateway 1").hexdigest(20)


def key_path(folder: Path, identity: Identity) -> Path:
    """`learner-a.nk`, or `operator.nk` if the id equals the role."""
    role = identity.role
    id_ = identity.id
    return folder / (f"{role}.nk" if role == id_ else f"{role}-{id_}.nk")


def make_key(folder: Path, identity: Identity, seed: str = "") -> Key:
    """Writes a key file, by default with a new seed. Raises UsageError if the file exists."""
    path = key_path(folder, identity)
    seed = seed or nkeys.encode_seed(secrets.token_bytes(32), nkeys.PREFIX_BYTE_USER).decode()
    text = (
        f"# Key of {identity}. Anyone who has it can act as {identity.id}: keep it secret.\n"
        f"# run: {identity.run}\n"
        f"# role: {identity.role}\n"
        f"# id: {identity.id}\n"
        f"# regions: {' '.join(identity.regions)}\n"
        f"{seed}\n"
    )
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, MODE)
    except FileExistsError:
        raise UsageError(f"{path} already exists: keys are never overwritten") from None
    except OSError as error:
        raise UsageError(f"{path} cannot be written: {error.strerror}") from None
    try:
        with os.fdopen(descriptor, "w") as file:
            file.write(text)
    except OSError as error:
        path.unlink()
        raise TransientError(f"{path} cannot be written: {error.strerror}") from None
    return Key(identity, str(path), _public(seed), seed)


def read_key(path: str) -> Key:
    """Reads a key file. Raises UsageError if it is invalid or readable by other users."""
    # An invitation also holds a key. Downloads are often readable by others, so its file mode is
    # not checked here; `join` only warns of it.
    if invitation := read_invitation(path):
        return _key(invitation.identity, path, invitation.seed, invitation)
    try:
        if Path(path).stat().st_mode & OTHER_USERS_MODE:
            raise UsageError(f"key {path} is readable by other users: chmod 600 {path}")
        with Path(path).open(encoding="utf-8") as file:
            text = file.read(KEY_BYTES_MAX)
    except OSError as error:
        raise UsageError(f"key {path}: {error.strerror}; check here.nats_key") from None
    except UnicodeDecodeError:
        text = ""
    seed = _SEED.search(text)
    owner = dict(_IDENTITY_FIELDS.findall(text))
    if seed is None or not {"run", "role", "id"} <= owner.keys():
        raise UsageError(f"{path} is not a key file: create one with `decodiloco keys --out DIR`")
    role: Role = owner["role"]  # Identity checks it
    regions = tuple(owner.get("regions", "").split())
    try:
        identity = Identity(owner["run"], role, owner["id"], regions)
    except UsageError:  # do not show the value: a seed may be on the wrong line
        raise UsageError(
            f"{path} is not a key file: its run, role, id or regions are invalid"
        ) from None
    return _key(identity, path, seed[1])


def _key(identity: Identity, path: str, seed: str, invitation: Invitation | None = None) -> Key:
    try:
        return Key(identity, path, _public(seed), seed, invitation)
    except nkeys.NkeysError:
        raise UsageError(f"{path} holds a broken key: create a new one") from None


def _public(seed: str) -> str:
    """The public key of a seed. Raises NkeysError if the seed is invalid."""
    raw = base64.b32decode(f"{seed}======")  # seeds are written without their base32 padding
    checksum = raw[-2:]
    if nkeys.crc16_checksum(bytearray(raw[:-2])) != checksum:  # the library does not check it
        raise nkeys.ErrInvalidSeed
    pair = nkeys.from_seed(bytearray(seed.encode()))
    try:
        return str(pair.public_key.decode())
    finally:
        pair.wipe()
