"""Measures round trips between a hub and its regions, with requests to their JetStream domains."""

from __future__ import annotations

import statistics
import time
from collections.abc import Sequence

from streams.mirror import Mirror, find_mirror
from streams.nats_connection import Connection
from streams.subjects import inbox_stream

REQUESTS = 5


async def describe_mirror(connection: Connection, run: str) -> tuple[Mirror | None, str]:
    """This server's mirror of the tape, if it has one, and a description to append."""
    mirror = await find_mirror(connection, run)
    if mirror is None:
        return None, ""
    return mirror, (
        f"; it is a mirror of the tape of {mirror.domain or 'another server'}, "
        f"{mirror.records_behind} records behind"
    )


async def measure_round_trips(
    connection: Connection, run: str, regions: Sequence[str], mirror: Mirror | None
) -> dict[str, float]:
    """Median seconds of a request from the hub to each other region, or from a region to the hub.

    Empty if the server has no domain, or for roles without the permission: learner, evaluator,
    viewer and merger. Raises ServerUnreachable for a region that does not answer.
    """
    identity = connection.identity
    here = (await connection.link.live_link()).client.domain
    if not here or (
        identity is not None and (identity.has_own_account or identity.role == "merger")
    ):
        return {}
    others = [mirror.domain] if mirror else [region for region in regions if region != here]
    trips = {}
    for region in others:
        is_syncer = identity is not None and identity.role == "syncer"
        call = f"STREAM.INFO.{inbox_stream(run, region)}" if is_syncer else "INFO"
        seconds = []
        for _ in range(REQUESTS):
            began_seconds = time.monotonic()
            await connection.link.api_request(call, region=region)
            seconds.append(time.monotonic() - began_seconds)
        trips[region] = statistics.median(seconds)
    return trips
