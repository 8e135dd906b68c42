"""Recreates the stream of a lost tape, marked as incomplete until its last record is restored.

Writers and joining learners ask for the end of the tape first, which raises StreamUnfit while the
mark is set.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from streams.errors import StreamExists
from streams.jetstream_tape import RESTORING
from streams.link import STREAM_NOT_FOUND, ApiError
from streams.nats_connection import Connection
from streams.provision import create_stream, provision, provision_inboxes, tape_settings
from streams.subjects import tape_stream
from streams.times import STREAM_SECONDS


async def begin_restore(connection: Connection, run: str, replicas: int) -> int:
    """Creates the tape's stream with the mark; returns how many records it already has.

    There are some only if an earlier restore was interrupted. Raises StreamExists for a tape that
    has events but no mark: it is not lost, and stays unchanged.
    """
    settings = _marked_settings(run, replicas)
    name = tape_stream(run)
    try:
        info = await connection.link.idempotent_request(f"STREAM.INFO.{name}")
    except ApiError as error:
        if error.code != STREAM_NOT_FOUND:
            raise
        info = await create_stream(connection, settings)
    if not _is_marked(info):
        last = int(info["state"]["last_seq"])
        if last:
            raise StreamExists(
                f"run {run} already has a tape of {last} events at {connection.address}, which is "
                "not overwritten. If you do not need it, stop the run's processes, delete the "
                f"stream {name} there, and restore again"
            )
        info = await connection.link.api_request(f"STREAM.UPDATE.{name}", settings, STREAM_SECONDS)
    return int(info["state"]["last_seq"])


async def end_restore(
    connection: Connection, run: str, regions: Sequence[str], replicas: int
) -> None:
    """Creates the inboxes that are missing and removes the mark, so that the run can continue."""
    await provision_inboxes(connection, run, regions)
    settings = tape_settings(run, replicas)
    await connection.link.api_request(f"STREAM.UPDATE.{settings['name']}", settings, STREAM_SECONDS)
    await provision(connection, run, regions, replicas)  # checks every setting


def _marked_settings(run: str, replicas: int) -> dict[str, Any]:
    settings = tape_settings(run, replicas)
    return {**settings, "metadata": {**settings["metadata"], RESTORING: "1"}}


def _is_marked(info: dict[str, Any]) -> bool:
    return RESTORING in (info["config"].get("metadata") or {})
