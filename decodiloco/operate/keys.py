"""`decodiloco keys`: creates the NATS keys of a run and the matching server configuration.

Writes one key file per process, `roster.json` with the public keys, and `accounts.conf` for the
NATS servers. Only the key files are secret.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from decodiloco.config import Config
from decodiloco.errors import ConfigInvalid
from decodiloco.launch.folder import write_file
from decodiloco.store.blobs import hide_credentials
from decodiloco.store.run.policies import deny_overwrites, policy_of
from streams.access.accounts import accounts_text
from streams.access.key_file import key_path, make_key
from streams.access.permissions import ROLES, Identity, Role, check_roster
from streams.address import add_key_files
from streams.errors import UsageError, os_errors_as

ROSTER_FILE = "roster.json"
ACCOUNTS_FILE = "accounts.conf"
DEFAULT_KEYS: tuple[tuple[Role, str], ...] = (
    ("operator", "operator"),
    ("syncer", "s1"),
    ("syncer", "s2"),
    ("evaluator", "evaluator"),
    ("viewer", "viewer"),
)


@dataclass(frozen=True, slots=True)
class KeyRequest:
    """A key to create. `text` is an id or `id@region`."""

    role: Role
    text: str

    def identity(self, config: Config) -> Identity:
        """The key's identity. Learners and leaf servers have one region, other roles have all."""
        id_, at_sign, region = self.text.partition("@")
        if at_sign and self.role != "learner":
            raise UsageError(f"{self.text!r}: only a learner has a region")
        regions = config.run.regions
        if self.role in ("learner", "leaf"):
            own = id_ if self.role == "leaf" else config.here.region
            regions = (region,) if at_sign else (own,)
            if regions[0] not in config.run.regions:
                raise UsageError(
                    f"{self.text!r}: run {config.run.name} has no region {regions[0]!r}; it has "
                    f"{', '.join(config.run.regions)}"
                )
        return Identity(config.run.name, self.role, id_, regions)


def make_keys(config: Config, folder: Path, wanted: Sequence[KeyRequest]) -> list[str]:
    """Create the requested keys, plus DEFAULT_KEYS on the first call. Returns their paths.

    Writes nothing if one of the keys exists or two senders would share an id.
    """
    roster = read_roster(folder, config.run.name)
    defaults = [KeyRequest(role, id_) for role, id_ in DEFAULT_KEYS] if not roster else []
    new = [request.identity(config) for request in (*defaults, *wanted)]
    _check_no_duplicates(folder, list(roster.values()), new)
    with os_errors_as(
        UsageError, f"cannot create folder {folder}", "choose another one with --out"
    ):
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    paths = []
    for identity in new:
        key = make_key(folder, identity)
        roster[key.public] = identity
        write_file(folder / ROSTER_FILE, _roster_text(config.run.name, roster))
        paths.append(key.path)
    write_file(folder / ACCOUNTS_FILE, accounts_text(config.run.name, roster))
    return paths


def read_roster(folder: Path, run: str) -> dict[str, Identity]:
    """The identities in this folder by public key; empty if there is no roster yet."""
    path = folder / ROSTER_FILE
    try:
        stored = json.loads(path.read_text(encoding="utf-8"))
        roster = {
            str(entry["public"]): Identity(
                stored["run"], entry["role"], entry["id"], tuple(entry["regions"])
            )
            for entry in stored["keys"]
        }
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise UsageError(
            f"{path} is not a valid roster of keys: {error}; restore it from a backup, or choose "
            "another folder"
        ) from None
    if stored["run"] != run:
        raise UsageError(
            f"{folder} holds the keys of run {stored['run']}, not of {run}: use another folder"
        )
    return roster


async def apply_keys(config: Config, folder: Path) -> list[str]:
    """Create the NATS consumers of every learner in the roster. Returns the learner ids.

    Needs the operator's key, which it takes from the folder. Raises StreamMissing for a run that
    is not open.
    """
    from streams.nats.connection import connect  # the NATS client loads only where it is used
    from streams.nats.provision import provision_consumers

    learners = roster_learners(folder, config.run.name)
    async with await connect(operator_endpoint(config, folder), "keys") as connection:
        await connection.tape(config.run.name).last()
        for identity in learners:
            await provision_consumers(connection, identity)
    return sorted(identity.id for identity in learners)


def roster_learners(folder: Path, run: str) -> list[Identity]:
    """The learners that have a key in this folder. Raises UsageError if it has no keys."""
    return [identity for identity in _roster_identities(folder, run) if identity.role == "learner"]


def operator_endpoint(config: Config, folder: Path) -> str:
    """The servers' address with the config's key, or with the operator's from this folder."""
    key = config.here.nats_key or str(folder / "operator.nk")
    return add_key_files(config.here.nats, key, config.here.nats_ca)


def store_policies(config: Config, folder: Path) -> dict[str, Any]:
    """An S3 policy for each key, by the name of its file, and one for the bucket."""
    from decodiloco.store.backends.s3_address import parse_s3_url

    store = config.here.store
    if not store.startswith("s3://"):
        raise ConfigInvalid(
            f"here.store {hide_credentials(store)} is not on S3: policies need s3://bucket/prefix"
        )
    bucket, prefix = parse_s3_url(store)
    policies = {
        key_path(folder, identity).stem: policy_of(identity, bucket, prefix)
        for identity in _roster_identities(folder, config.run.name)
        if identity.role != "leaf"  # a NATS server does not use the store
    }
    return {**policies, "bucket": deny_overwrites(bucket, prefix)}


def _roster_identities(folder: Path, run: str) -> list[Identity]:
    roster = read_roster(folder, run)
    if not roster:
        raise UsageError(
            f"{folder} holds no keys yet: make them with `decodiloco keys RUN.toml --out {folder}`"
        )
    return list(roster.values())


def _check_no_duplicates(folder: Path, old: Sequence[Identity], new: Sequence[Identity]) -> None:
    """Raises UsageError if a new key exists already, or two senders would share an id."""
    check_roster([*old, *new])
    names = [identity.name for identity in old]
    for identity in new:
        path = key_path(folder, identity)
        if identity.name in names or path.exists():
            raise UsageError(
                f"{identity} has a key already, {path}, and keys are never overwritten; to replace "
                f"it, delete the file and its entry in {ROSTER_FILE}, then run this command again"
            )
        names.append(identity.name)


def _roster_text(run: str, roster: dict[str, Identity]) -> str:
    """The text of roster.json, sorted by role and id."""

    def role_and_id(public: str) -> tuple[int, str]:
        return ROLES.index(roster[public].role), roster[public].id

    keys = []
    for public in sorted(roster, key=role_and_id):
        identity = roster[public]
        regions = list(identity.regions)
        keys.append(
            {"public": public, "role": identity.role, "id": identity.id, "regions": regions}
        )
    return json.dumps({"run": run, "keys": keys}, indent=1) + "\n"
