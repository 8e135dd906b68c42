"""Recreates the stream of a lost tape, marked as incomplete until its last record is restored.

Writers and joining learners ask for the end of the tape first, which raises StreamUnfit while the
mark is set.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from streams.errors import StreamExists, StreamUnfit
from streams.nats.connection import Connection
from streams.nats.inbox import inbox_id_of
from streams.nats.provision import (
    create_stream,
    find_stream,
    provision,
    provision_inboxes,
    tape_settings,
)
from streams.nats.tape import RESTORING
from streams.subjects import inbox_stream, tape_stream
from streams.times import STREAM_SECONDS


async def is_restoring(connection: Connection, run: str) -> bool:
    """Whether a restore of this run has begun and not ended."""
    info = await find_stream(connection, tape_stream(run))
    return info is not None and RESTORING in (info["config"].get("metadata") or {})


async def begin_restore(connection: Connection, run: str, replicas: int) -> int:
    """Creates the tape's stream, marked in its metadata as being restored.

    Returns how many records it already has, which is 0 unless an earlier restore was interrupted.
    Raises StreamExists for a tape that has events but no mark: it is not lost, and stays unchanged.
    """
    settings = _marked_settings(run, replicas)
    name = tape_stream(run)
    info = await find_stream(connection, name) or await create_stream(connection, settings)
    if RESTORING not in (info["config"].get("metadata") or {}):
        last = int(info["state"]["last_seq"])
        if last:
            raise StreamExists(
                f"run {run} already has a tape of {last} events at {connection.address}, which is "
                "not overwritten. If it is an old copy or damaged, stop the run's processes and "
                f"add --replace, which deletes the stream {name}"
            )
        info = await connection.link.api_request(f"STREAM.UPDATE.{name}", settings, STREAM_SECONDS)
    return int(info["state"]["last_seq"])


async def end_restore(
    connection: Connection, run: str, regions: Sequence[str], replicas: int
) -> None:
    """Ends a restore: creates missing inboxes, and removes the tape's "being restored" mark."""
    await provision_inboxes(connection, run, regions)
    settings = tape_settings(run, replicas)
    await connection.link.api_request(f"STREAM.UPDATE.{settings['name']}", settings, STREAM_SECONDS)
    await provision(connection, run, regions, replicas)  # checks every setting


async def delete_tape(connection: Connection, run: str, archived: int) -> None:
    """Deletes the tape's stream. Raises StreamExists if it goes beyond the archived position."""
    name = tape_stream(run)
    info = await find_stream(connection, name)
    if info is None:
        return
    if info["config"].get("mirror"):
        raise StreamUnfit(
            f"{name} at {connection.address} is a mirror: set here.nats to the hub's servers"
        )
    last = int(info["state"]["last_seq"])
    if last > archived:
        raise StreamExists(
            f"run {run}: the tape ends at position {last} and the archive at {archived}, so the "
            "tape is not replaced. Archive the rest with `decodiloco archive RUN --once`; if it "
            f"is unreadable, give it up with `nats stream rm {name}`. Then restore again"
        )
    await _delete(connection, name)


async def delete_old_inboxes(
    connection: Connection, run: str, cursors: Mapping[str, tuple[str, int]]
) -> None:
    """Deletes each inbox that ends before the last of its messages that the tape has recorded.

    `cursors` has the inbox id and that message's sequence, by region. Such an inbox is an old copy,
    and would number new messages like those that were already read.
    """
    for region, (inbox_id, sequence) in sorted(cursors.items()):
        name = inbox_stream(run, region)
        info = await find_stream(connection, name, region)
        if info and inbox_id_of(info) == inbox_id:
            is_old_copy = int(info["state"]["last_seq"]) < sequence
            if is_old_copy:
                await _delete(connection, name, region)


async def delete_mirrors(connection: Connection, run: str, regions: Sequence[str]) -> None:
    """Deletes the regions' mirrors, which may hold events that the tape has lost."""
    for region in regions:
        info = await find_stream(connection, tape_stream(run), region)
        if info and info["config"].get("mirror"):
            await _delete(connection, tape_stream(run), region)


async def _delete(connection: Connection, name: str, region: str = "") -> None:
    call = f"STREAM.DELETE.{name}"
    await connection.link.api_request(call, seconds=STREAM_SECONDS, region=region)


def _marked_settings(run: str, replicas: int) -> dict[str, Any]:
    settings = tape_settings(run, replicas)
    return {**settings, "metadata": {**settings["metadata"], RESTORING: "1"}}
