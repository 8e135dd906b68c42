"""`decodiloco invite` and `revoke`: change a run folder's keys, and make its live server follow."""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from difflib import get_close_matches
from pathlib import Path
from shlex import quote
from urllib.parse import urlsplit

from decodiloco.config import Config
from decodiloco.gateway.access import FOLDER, OPERATOR, AccessFolder, write_secret
from decodiloco.gateway.address import ListenAddress, is_loopback
from decodiloco.launch.folder import existing_config
from decodiloco.process.script_command import command_suffix
from decodiloco.store.backends.open_store import configured_endpoint
from decodiloco.store.run.policies import policy_of
from streams.access.invitation import Invitation, read_invitation
from streams.access.key_file import Key, gateway_secret, make_key
from streams.access.permissions import Identity
from streams.address import add_key_files
from streams.errors import (
    Failure,
    PermissionDenied,
    ServerUnreachable,
    StreamMissing,
    TransientError,
    UsageError,
    os_errors_as,
)
from streams.nats.connection import connect
from streams.nats.provision import provision_consumers
from streams.nats.server import reload_server
from streams.subjects import check_name

RELOAD_POLL_SECONDS = 0.1  # for a NATS server to reload its accounts; then: the key is tried
RELOAD_SECONDS_MAX = 15.0  # for a NATS server to accept or refuse a key; then: the command fails
GUESTS_MAX = 200
_LOCAL_IDS = re.compile(rf"[a-z]|l[0-9]{{3}}|m[0-9]+|(spot|syncer)-[0-9]+|evaluator|{OPERATOR}")


def invite(
    folder: Path,
    name: str,
    is_viewer: bool,
    path: Path,
    store_profile: str | None,
    planned: Config | None = None,
) -> Iterator[str]:
    """Writes the invitation, with the keys that the name has or new ones. Yields lines to print.

    `planned` is the config of a run that has not started yet.
    """
    check_guest_name(name)
    config, access = (planned, AccessFolder(folder)) if planned else _read_host_folder(folder)
    run = config.run
    here = config.here
    regions = run.regions if is_viewer else (here.region,)
    identity = Identity(run.name, "viewer" if is_viewer else "learner", name, regions)
    if (folder / "summary.json").exists():
        raise UsageError(f"run {run.name} has ended; to share it, copy {folder} without access/")
    if not access.address:
        raise UsageError(
            f"run {run.name} was last started without --listen; restart it with --listen"
        )
    store = _store_fields(config, access, store_profile)
    _check_output(path, identity)
    key, is_known = _find_or_make_key(access, identity)
    invitation = Invitation(
        run=run.name,
        regions=run.regions,
        role=identity.role,
        id=name,
        region=here.region,
        address=access.address,
        certificate=access.certificate,
        seed=key.seed,
        **(store or _gateway_store(access, key)),
    )
    is_live = asyncio.run(_reload_until_applied(folder, config, key.path, is_valid=True))
    _write(path, invitation.text())
    keys = "its existing keys" if is_known else "new keys"
    yield f"wrote {path} for {identity}, with {keys}; keep it secret"
    if invitation.store.startswith("s3://") and store:
        yield from _describe_endpoint(invitation)
    if store and not invitation.store_key:
        yield from _bucket_advice(config, identity, path)
    if planned:
        yield f"its machine waits until `up` starts this run with --listen {access.address}"
    elif not is_live:
        yield "the run is stopped; the invitation works when `decodiloco up --listen` runs again"
        if others := ", ".join(map(str, _relatives(folder))):
            yield f"WARNING: to invite to a fork or parent instead, name its folder: {others}"
    command = "status" if is_viewer else "join"
    script = "" if is_viewer else command_suffix(folder)
    what = "it, your script and your data" if script else "it"
    yield (
        f"copy {what} to the other machine, and run there: "
        f"decodiloco {command} {quote(path.name)}{script}"
    )
    if planned and not is_viewer:
        yield "if the run will train a script, copy that too, and add `-- COMMAND`"


def _find_or_make_key(access: AccessFolder, identity: Identity) -> tuple[Key, bool]:
    """The guest's key, and whether it had that already. Raises UsageError."""
    with access.changing():
        guests = access.guests()
        for key in guests:
            if key.identity.id != identity.id:
                continue
            if key.identity.role != identity.role:
                raise UsageError(
                    f"{key.identity} is already invited; revoke it, or use another name"
                )
            return key, True
        if len(guests) >= GUESTS_MAX:
            raise UsageError(f"run {identity.run} has {GUESTS_MAX} invitations; revoke some")
        return make_key(access.path, identity), False


def check_guest_name(name: str) -> None:
    """Raises UsageError for a name that is invalid, or that a process of `up` may have."""
    check_name(name, "id")
    if _LOCAL_IDS.fullmatch(name):
        raise UsageError(f"{name!r} is reserved for the processes of `up`; choose a name like home")


def prepare_host(folder: Path, config: Config, listen: ListenAddress) -> None:
    """Makes the certificate of a run ahead of its `up`, so that guests can start first."""
    access = AccessFolder(folder)
    if existing_config(folder) is not None:
        raise UsageError(f"the run in {folder} has started and has its address; omit --listen")
    with os_errors_as(TransientError, f"folder {folder}", "choose another one with --dir"):
        folder.mkdir(parents=True, exist_ok=True)
    access.create(config.run.name, config.run.regions, str(listen))


def revoke(folder: Path, name: str) -> Iterator[str]:
    """Ends the name's connections and refuses its keys from now on. Yields lines to print."""
    config, access = _read_host_folder(folder)
    with access.changing():
        guests = {key.identity.id: key for key in access.guests()}
        earlier = [key.path for key in access.revoked() if key.identity.id == name]
        if name not in guests and not earlier:  # an interrupted `revoke` may be repeated
            near = get_close_matches(name, guests) or guests
            raise UsageError(
                f"run {config.run.name} has no invitation {name!r}; it has "
                f"{', '.join(near) or 'none'}"
            )
        path = access.revoke(guests[name]) if name in guests else earlier[0]
    asyncio.run(_reload_until_applied(folder, config, str(path), is_valid=False))
    yield f"the invitation of {name} to run {config.run.name} is revoked; merged work stays"
    still_inviting = (other for other, ids in _relatives(folder).items() if name in ids)
    if others := ", ".join(map(str, still_inviting)):
        yield f"WARNING: {name} is still invited to a fork or parent; revoke it there too: {others}"
    if not config.here.store.startswith("file://"):
        yield (f"its keys for {config.here.store} still work: revoke them at the provider")


async def provision_guests(config: Config, access: AccessFolder) -> None:
    """Creates the consumers of all invited learners. Raises StreamMissing before the opening."""
    url = add_key_files(config.here.nats, str(access.operator_key), None)
    async with await connect(url, "up") as connection:
        await connection.tape(config.run.name).last()
        for key in access.guests():
            await provision_consumers(connection, key.identity)


async def _reload_until_applied(
    folder: Path, config: Config, key_path: str, is_valid: bool
) -> bool:
    """Reloads the NATS server until it accepts the key if that `is_valid`, or else refuses it.

    Returns False if no server runs. One reload may not be enough: a new account gets JetStream only
    with the second.
    """
    clock = asyncio.get_running_loop().time
    url = config.here.nats.partition("?")[0]
    deadline_seconds = clock() + RELOAD_SECONDS_MAX
    while reload_server(folder / "nats"):
        await asyncio.sleep(RELOAD_POLL_SECONDS)
        try:
            async with await connect(add_key_files(url, key_path, None), "invite") as connection:
                if is_valid:
                    await connection.tape(config.run.name).last()
                    await provision_guests(config, AccessFolder(folder))
                    return True
        except StreamMissing:  # the key works, and `up` provisions it once the run is created
            return True
        except (PermissionDenied, ServerUnreachable) as error:
            if not is_valid and isinstance(error, PermissionDenied):
                return True
        if clock() > deadline_seconds:
            raise TransientError(
                f"the run's NATS server did not apply the change within {RELOAD_SECONDS_MAX:.0f} "
                f"s; see {folder}/nats/nats-server.log, and restart `decodiloco up`"
            )
    return False


def _read_host_folder(folder: Path) -> tuple[Config, AccessFolder]:
    """The folder's config and keys. Raises UsageError unless its run takes other machines."""
    config = existing_config(folder)
    access = AccessFolder(folder)
    if config is None or not access.exists():
        raise UsageError(
            f"{folder} holds no run that accepts other machines; start or restart it with "
            "`decodiloco up --listen HOST`"
        )
    return config, access


def _relatives(folder: Path) -> dict[Path, list[str]]:
    """The folders beside this one that have its certificate, as forks do, and their guests."""
    own = AccessFolder(folder)
    found: dict[Path, list[str]] = {}
    for path in sorted(own.path.parent.parent.glob(f"*/{FOLDER}")):
        with suppress(OSError, ValueError, Failure):  # it may be another user's
            other = AccessFolder(path.parent)
            if other.path != own.path and other.certificate == own.certificate:
                found[path.parent] = [key.identity.id for key in other.guests()]
    return found


def _gateway_store(access: AccessFolder, key: Key) -> dict[str, str]:
    """An invitation's store fields for a store in a folder, which the gateway serves as S3."""
    from decodiloco.gateway.s3 import BUCKET

    return {
        "store": f"s3://{BUCKET}",
        "store_endpoint": f"https://{access.address}",
        "store_key": key.public,
        "store_secret": gateway_secret(key),
    }


def _store_fields(config: Config, access: AccessFolder, profile: str | None) -> dict[str, str]:
    """An invitation's store fields for the user's bucket; empty for a store in a folder.

    It has keys only from the AWS `profile`, never this machine's own.
    """
    here = config.here
    if profile is not None and not here.store.startswith("s3://"):
        raise UsageError("--store-profile is for a run whose here.store is an S3 bucket; omit it")
    if here.store.startswith("file://"):
        return {}
    endpoint = here.store_endpoint or access.store_endpoint or configured_endpoint(here.store)
    fields = {"store": here.store, "store_endpoint": endpoint}
    if profile is None:
        return fields
    from botocore.session import Session

    found = Session().full_config["profiles"].get(profile, {})
    key = found.get("aws_access_key_id")
    secret = found.get("aws_secret_access_key")
    is_temporary = "aws_session_token" in found
    if is_temporary or not (key and secret):
        raise UsageError(f"--store-profile {profile}: ~/.aws has no such profile with fixed keys")
    fields["store_endpoint"] = endpoint or configured_endpoint(here.store, profile)
    return {**fields, "store_key": key, "store_secret": secret}


def _describe_endpoint(invitation: Invitation) -> Iterator[str]:
    """Lines that name the invitation's S3 endpoint, and warn if only this machine reaches it."""
    endpoint = invitation.store_endpoint
    yield f"it names the store {invitation.store} at {endpoint or 'AWS'}"
    if is_loopback(urlsplit(endpoint).hostname or ""):
        yield (
            f"WARNING: other machines cannot reach {endpoint}; set here.store_endpoint to an "
            "address that they reach, and invite again"
        )


def _bucket_advice(config: Config, identity: Identity, path: Path) -> Iterator[str]:
    """Lines for an invitation without keys for the store. For S3, also writes a policy file."""
    yield f"it has no keys for {config.here.store}: the other machine needs credentials of its own"
    if config.here.store.startswith("s3://"):
        from decodiloco.store.backends.s3_address import parse_s3_url

        policy = policy_of(identity, *parse_s3_url(config.here.store))
        file = f"{path}.policy.json"
        _write(Path(file), json.dumps(policy, indent=1))
        yield (f"{file} lists their permissions; --store-profile adds the keys to the invitation")


def _check_output(path: Path, identity: Identity) -> None:
    """Raises UsageError unless the invitation may be written to `path`.

    Only an invitation of the same name is replaced, or a damaged one.
    """
    if path.name in ("", "-") or not os.access(path.parent, os.W_OK):
        raise UsageError(f"cannot write {path}; name a file in a writable folder with -o")
    try:
        found = read_invitation(path)
    except UsageError:
        return
    is_own = found is not None and found.id == identity.id
    if path.exists() and not is_own:
        raise UsageError(f"{path} exists and is not {identity.id}'s invitation; use another -o")


def _write(path: Path, text: str) -> None:
    with os_errors_as(UsageError, f"cannot write {path}", "choose another with -o"):
        write_secret(path, text)
