"""Creates the mirrors of a tape: a copy in the JetStream domain of each region's leaf server.

A mirror has the tape's stream name and sequences, so readers in the region need not know of it. It
is fed by a durable consumer that we create on the tape: it resumes two seconds after a network cut,
while the consumers that servers create by themselves took up to four minutes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from streams.access.permissions import (
    domain_api_prefix,
    mirror_name,
    mirror_subject,
)
from streams.errors import StreamUnfit
from streams.nats.connection import Connection
from streams.nats.link import STREAM_NOT_FOUND, ApiError
from streams.nats.read_only_tape import CONSUMER_NOT_FOUND
from streams.subjects import tape_stream
from streams.times import (
    STREAM_SECONDS,
)

ORIGIN_KEY = "origin"  # metadata key: creation time of the mirrored tape


@dataclass(frozen=True, slots=True)
class Mirror:
    """A region's mirror: the domain of its tape, and how many records it lags behind."""

    domain: str
    records_behind: int


async def find_mirror(connection: Connection, run: str) -> Mirror | None:
    """Describes the connected server's copy of the tape; None if it has the original."""
    info = await connection.link.idempotent_request(f"STREAM.INFO.{tape_stream(run)}")
    source = info["config"].get("mirror")
    if not source:
        return None
    api = (source.get("external") or {}).get("api", "")
    domain = ""
    if api.count(".") == 2:  # $JS.<domain>.API
        _, domain, _ = api.split(".")
    return Mirror(domain, int(info["mirror"]["lag"]))


async def provision_mirrors(connection: Connection, run: str, regions: Sequence[str]) -> None:
    """Creates or checks the mirror of each region that has its own JetStream domain.

    Does nothing if the server is in no domain, or if we are not the operator. The mirror of a tape
    that has since been lost is recreated. Raises StreamUnfit, and ServerUnreachable for a region
    that does not answer.
    """
    identity = connection.identity
    if identity is not None and identity.role != "operator":
        return  # others may not access the mirrors
    # The tape is in the domain of the server that we are connected to; other regions get a copy.
    hub = (await connection.link.live_link()).client.domain
    remote = [region for region in regions if hub and region != hub]
    if not remote:
        return
    (await connection.link.live_link()).require_version("regions")
    tape = await connection.link.idempotent_request(f"STREAM.INFO.{tape_stream(run)}")
    for region in remote:
        await _ensure_mirror(
            connection, run, region, _mirror_settings(run, region, hub, tape["created"])
        )


async def _ensure_mirror(
    connection: Connection, run: str, region: str, wanted: dict[str, Any]
) -> None:
    """Makes sure that a region has a copy of the current tape, with the `wanted` settings.

    It creates a missing one, and replaces the copy of a lost tape. Raises StreamUnfit for a stream
    of that name with other settings.
    """
    name = wanted["name"]
    link = connection.link
    try:
        info = await link.idempotent_request(f"STREAM.INFO.{name}", region=region)
    except ApiError as error:
        if error.code != STREAM_NOT_FOUND:
            raise
        return await _create_mirror(connection, run, region, wanted)
    config = info["config"]
    if not config.get("mirror"):
        raise StreamUnfit(
            f"{name} in region {region} is not a mirror of the tape: another run of this name was "
            "created there; choose another run name, or delete that stream"
        )
    # A mirror records when its tape was created. Another time means that the tape was replaced.
    tape_created = (config.get("metadata") or {}).get(ORIGIN_KEY)
    if tape_created != wanted["metadata"][ORIGIN_KEY]:
        await link.api_request(f"STREAM.DELETE.{name}", seconds=STREAM_SECONDS, region=region)
        return await _create_mirror(connection, run, region, wanted)
    for field in ("mirror", "deny_delete", "deny_purge", "num_replicas"):
        if config.get(field) != wanted[field]:
            raise StreamUnfit(
                f"{name} in region {region} is misconfigured: {field} is {config.get(field)!r} and "
                f"must be {wanted[field]!r}; delete that copy, then create the run again"
            )
    return None


async def _create_mirror(
    connection: Connection, run: str, region: str, wanted: dict[str, Any]
) -> None:
    """Creates a region's copy of the tape, and the consumer on the tape that feeds it.

    An existing consumer is deleted first, since it would not deliver its records again.
    """
    name = mirror_name(region)
    tape = tape_stream(run)
    link = connection.link
    try:
        await link.api_request(f"CONSUMER.DELETE.{tape}.{name}")
    except ApiError as error:
        if error.code != CONSUMER_NOT_FOUND:
            raise
    config = {
        "name": name,
        "durable_name": name,
        "deliver_subject": mirror_subject(run, region),
        "deliver_policy": "all",
        "ack_policy": "flow_control",
        "flow_control": True,
        "idle_heartbeat": 1_000_000_000,  # 1 s in ns, the only value that servers accept here
    }
    body = {"stream_name": tape, "config": config}
    await link.api_request(f"CONSUMER.CREATE.{tape}.{name}", body)
    await link.api_request(f"STREAM.CREATE.{wanted['name']}", wanted, STREAM_SECONDS, region)
    await _await_contact(connection, wanted["name"], region)


async def _await_contact(connection: Connection, name: str, region: str) -> None:
    """Waits until the mirror has reached its tape, so that readers do not take it for empty."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + STREAM_SECONDS
    while True:
        info = await connection.link.idempotent_request(f"STREAM.INFO.{name}", region=region)
        has_contact = int(info["mirror"].get("active", -1)) >= 0  # else it never had any
        if has_contact:
            return
        if loop.time() > deadline:
            raise StreamUnfit(
                f"{name} in region {region} does not reach the tape: check that its server "
                "and the hub have the permissions that `decodiloco keys` wrote"
            )
        await asyncio.sleep(0.05)


def _mirror_settings(run: str, region: str, hub: str, created: str) -> dict[str, Any]:
    """The settings of a region's mirror of the tape in domain `hub`, created at `created`."""
    return {
        "name": tape_stream(run),
        "mirror": {
            "name": tape_stream(run),
            "external": {"api": domain_api_prefix(hub), "deliver": ""},
            "consumer": {
                "name": mirror_name(region),
                "deliver_subject": mirror_subject(run, region),
            },
        },
        "storage": "file",
        "num_replicas": 1,
        "deny_delete": True,
        "deny_purge": True,
        "allow_direct": False,
        "metadata": {ORIGIN_KEY: created},
    }
