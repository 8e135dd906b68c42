"""Creates the streams of a run, or checks that their settings are fit for events."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping, Sequence
from typing import Any

from streams.access.permissions import (
    Identity,
    consumers_of,
)
from streams.codec import ENVELOPE_BYTES_MAX, EVENT_BYTES_MAX, SCHEMA
from streams.envelope import genesis_digest
from streams.errors import ServerUnreachable, StreamUnfit, UsageError
from streams.nats.connection import Connection
from streams.nats.inbox import inbox_id_of
from streams.nats.link import STREAM_NOT_FOUND, ApiError, NoAnswer, NoResponders
from streams.nats.mirrors import (
    provision_mirrors,
)
from streams.nats.read_only_tape import WAITING_REQUESTS_MAX
from streams.nats.tape import RESTORING
from streams.subjects import check_name, inbox_stream, tape_stream
from streams.times import (
    INBOX_DUPLICATE_WINDOW_SECONDS,
    INBOX_SECONDS_MAX,
    STREAM_SECONDS,
    TAPE_DUPLICATE_WINDOW_SECONDS,
    nanoseconds,
)

STREAM_RETRY_SECONDS = 2.0  # for the reply to a stream's creation; then: the request is repeated
ELECTION_SECONDS = 30.0  # for a cluster that started to elect a leader; then: server unreachable
PEERS_SECONDS = 10.0  # for enough servers for a new stream; then: an error: too few servers
HEADER_BYTES_MAX = 1024  # NATS counts headers as part of a message
NAME_IN_USE = 10058
SUBJECTS_OVERLAP = 10065
TOO_FEW_SERVERS = (10074, 10005)  # a server by itself; a cluster with too few peers


async def provision(
    connection: Connection, run: str, regions: Sequence[str], replicas: int = 1
) -> None:
    """Creates the tape and the inboxes of a run, or checks existing ones.

    May be called again at any time, also concurrently. Raises StreamUnfit, which names the stream,
    the setting and its required value.
    """
    if not regions:
        raise UsageError(f"run {run}: name at least one region")
    await _ensure_stream(connection, tape_settings(run, replicas))
    await provision_inboxes(connection, run, regions)
    await provision_mirrors(connection, run, regions)


async def provision_inboxes(connection: Connection, run: str, regions: Sequence[str]) -> None:
    """Creates the inboxes of a run, each with a new id, or checks existing ones."""
    for region in regions:
        await _ensure_stream(connection, inbox_settings(run, region), region)


async def provision_consumers(connection: Connection, identity: Identity) -> None:
    """Creates the JetStream consumers through which a learner reads the tape, if missing.

    They belong to the tape, or to its mirror in the learner's region.
    """
    stream = tape_stream(identity.run)
    for consumer in consumers_of(identity):
        config = {
            "name": consumer.name,
            "durable_name": consumer.name,
            "ack_policy": "none",
            "deliver_policy": "all",  # it can be reset to any position
            "replay_policy": "instant",
            "filter_subjects": list(consumer.filters),
            "max_waiting": WAITING_REQUESTS_MAX,
        }
        body = {"stream_name": stream, "config": config}
        call = f"CONSUMER.CREATE.{stream}.{consumer.name}"
        await connection.link.api_request(call, body, region=identity.regions[0])


async def find_stream(connection: Connection, name: str, region: str = "") -> dict[str, Any] | None:
    """Info of a stream, or None if it does not exist. Waits for a cluster that has just started."""
    try:
        return await _info(connection, name, region)
    except ApiError as error:
        if error.code != STREAM_NOT_FOUND:
            raise
        return None


async def has_mirror(connection: Connection, run: str) -> bool:
    """Whether the connected server has a mirror of the run's tape instead of the tape."""
    info = await find_stream(connection, tape_stream(run))
    return info is not None and bool(info["config"].get("mirror"))


def tape_settings(run: str, replicas: int = 1) -> dict[str, Any]:
    """Required settings of a tape's stream: no event is ever lost, altered or deleted."""
    return {
        **_shared_settings(tape_stream(run), f"tape.{check_name(run, 'run')}.>"),
        "num_replicas": replicas,
        "max_msg_size": ENVELOPE_BYTES_MAX + HEADER_BYTES_MAX,
        "max_age": 0,
        "duplicate_window": nanoseconds(TAPE_DUPLICATE_WINDOW_SECONDS),
        "allow_atomic": True,
        "metadata": {"schema": str(SCHEMA), "genesis": genesis_digest(run).hex()},
    }


def inbox_settings(run: str, region: str) -> dict[str, Any]:
    """Required settings of an inbox's stream. It has one replica, because learners write to it.

    Certain headers, which any sender can set, stop a replicated stream of nats-server 2.14 to
    2.15.1.
    """
    subject = f"in.{check_name(run, 'run')}.{check_name(region, 'region')}.*.*"
    return {
        **_shared_settings(inbox_stream(run, region), subject),
        "num_replicas": 1,
        "max_msg_size": EVENT_BYTES_MAX + HEADER_BYTES_MAX,
        "max_age": nanoseconds(INBOX_SECONDS_MAX),
        "duplicate_window": nanoseconds(INBOX_DUPLICATE_WINDOW_SECONDS),
        "allow_atomic": False,
        "metadata": {"schema": str(SCHEMA)},
    }


def _shared_settings(name: str, subject: str) -> dict[str, Any]:
    """The settings that tape and inboxes share: on disk, and closed to deletion."""
    return {
        "name": name,
        "subjects": [subject],
        "retention": "limits",
        "storage": "file",
        "discard": "new",
        "max_msgs": -1,
        "max_msgs_per_subject": -1,
        "max_consumers": -1,
        "compression": "none",
        "deny_delete": True,
        "deny_purge": True,
        "allow_rollup_hdrs": False,
        "allow_direct": True,
        "allow_msg_ttl": False,
        "allow_msg_counter": False,
        "allow_msg_schedules": False,
        "no_ack": False,
        "sealed": False,
    }


async def _ensure_stream(connection: Connection, wanted: dict[str, Any], region: str = "") -> None:
    """Creates a stream if it is missing, and raises StreamUnfit unless it has these settings."""
    name = wanted["name"]
    is_inbox = wanted["max_age"] > 0  # the tape's messages never expire
    info = await find_stream(connection, name, region)
    if info is None:
        metadata = dict(wanted["metadata"])
        if is_inbox:
            metadata["life"] = secrets.token_hex(8)  # an id that tells it from earlier inboxes
        info = await create_stream(connection, {**wanted, "metadata": metadata}, region)
    _check_settings(info["config"], wanted)
    if is_inbox:
        inbox_id_of(info)  # raises StreamUnfit if the id is missing


async def _info(connection: Connection, name: str, region: str) -> dict[str, Any]:
    """Info of a stream. Waits for a cluster that has just started and has no leader yet."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + ELECTION_SECONDS
    while True:
        try:
            return await connection.link.idempotent_request(f"STREAM.INFO.{name}", region=region)
        except NoResponders:
            raise
        except NoAnswer as error:
            if loop.time() > deadline:
                raise ServerUnreachable(
                    f"{error}; most servers of {connection.address} must be running, connected "
                    "to each other, and have elected a leader"
                ) from None
        await asyncio.sleep(0.1)


async def create_stream(
    connection: Connection, settings: dict[str, Any], region: str = ""
) -> dict[str, Any]:
    """Creates a stream; returns its info, or that of an existing stream of this name.

    Waits for a cluster that has just started and does not know all its servers yet.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + PEERS_SECONDS
    while True:
        try:
            return await _try_create(connection, settings, region)
        except ApiError as error:
            if error.code not in TOO_FEW_SERVERS:
                raise
            may_be_starting = "offline" in error.description
            if not may_be_starting or loop.time() > deadline:
                raise StreamUnfit(
                    f"{settings['name']} needs {settings['num_replicas']} replicas, but "
                    f"{connection.address} has too few servers ({error.description}); set "
                    "run.tape_replicas to 1, or use a complete cluster"
                ) from None
        await asyncio.sleep(0.1)


async def _try_create(
    connection: Connection, settings: dict[str, Any], region: str
) -> dict[str, Any]:
    """Tries once to create a stream; returns its info, or that of an existing one of this name."""
    name = settings["name"]
    try:
        link = await connection.link.live_link()
        call = f"STREAM.CREATE.{name}"  # idempotent, so it is safe to retry
        return await link.api_request(call, settings, STREAM_SECONDS, STREAM_RETRY_SECONDS, region)
    except ApiError as error:
        if error.code == NAME_IN_USE:  # another process created it first
            return await connection.link.api_request(f"STREAM.INFO.{name}", region=region)
        if error.code == SUBJECTS_OVERLAP:
            raise StreamUnfit(
                f"{name} cannot be created: another stream already uses {settings['subjects'][0]}; "
                "choose another run name, or delete that stream"
            ) from None
        raise


def _check_settings(found: Mapping[str, Any], wanted: Mapping[str, Any]) -> None:
    """Raises StreamUnfit unless the stream config that was `found` has all `wanted` settings."""
    name = wanted["name"]
    for field, required in wanted.items():
        if field == "metadata":
            continue
        value = found.get(field, type(required)())  # the server omits false, zero and empty ones
        if value != required:
            raise StreamUnfit(_unfit_message(name, field, value, required))
    metadata = found.get("metadata") or {}
    if metadata.get(RESTORING) and RESTORING not in wanted["metadata"]:
        raise StreamUnfit(f"stream {name} is being restored: finish `decodiloco restore` first")
    for field, required in wanted["metadata"].items():
        if metadata.get(field) != required:
            raise StreamUnfit(
                _unfit_message(name, f"metadata.{field}", metadata.get(field), required)
            )
    # The stream must not copy from other streams, or pass on or rename its messages.
    for field in ("mirror", "sources", "republish", "subject_transform", "template_owner"):
        if found.get(field):
            raise StreamUnfit(_unfit_message(name, field, found[field], "unset"))


def _unfit_message(name: str, field: str, found: object, wanted: object) -> str:
    return (
        f"stream {name} is not fit for events: {field} is {found!r} and must be {wanted!r}; "
        "use another run name, or ask the stream's operator to change it"
    )
