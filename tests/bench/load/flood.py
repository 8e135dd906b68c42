"""Fills an inbox, then lets a syncer drain it onto the tape, to time each side alone."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing
from dataclasses import dataclass

from decodiloco.connect.backends import Backends, open_backends
from streams.events import HardshipInjected
from tests.bench.load.cluster import LoadCluster
from tests.bench.load.play import cpu_seconds

SENDERS = 64
DRAIN_SECONDS_MAX = 300.0


@dataclass(frozen=True, slots=True)
class FloodResult:
    """Wall time to send and to admit; CPU time of syncer and server during admission."""

    messages: int
    sent_seconds: float
    events: int
    admitted_seconds: float
    syncer_seconds: float
    server_seconds: float


async def flooded(cluster: LoadCluster, messages: int) -> FloodResult:
    """Fills the inbox of a run that has no syncer yet, then starts one and follows the tape."""
    backends = await open_backends(cluster.config, "flood")
    try:
        begun = time.monotonic()
        share = messages // SENDERS
        await asyncio.gather(*(_send_messages(backends, f"e{at}", share) for at in range(SENDERS)))
        sent_seconds = time.monotonic() - begun
        cluster.start_syncer()
        async with asyncio.timeout(DRAIN_SECONDS_MAX):
            return await _drained(cluster, backends, share * SENDERS, sent_seconds)
    finally:
        await backends.close()


async def _send_messages(backends: Backends, sender: str, messages: int) -> None:
    for number in range(1, messages + 1):
        await backends.inboxes["home"].send(
            HardshipInjected(
                speaker=sender, life=1, said=number, hardship="flood", target="inbox", seed=number
            )
        )


async def _drained(
    cluster: LoadCluster, backends: Backends, messages: int, sent_seconds: float
) -> FloodResult:
    """Measures from the first recorded event to the last, which excludes start-up."""
    recorded, first = 0, (0.0, 0.0, 0.0)
    async with aclosing(backends.tape.follow(0)) as envelopes:
        async for envelope in envelopes:
            if not isinstance(envelope.event, HardshipInjected):
                continue
            recorded += 1
            if recorded == 1:
                first = _now(cluster)
            if recorded == messages:
                break
    wall, syncer, server = (b - a for a, b in zip(first, _now(cluster), strict=True))
    return FloodResult(messages, sent_seconds, messages, wall, syncer, server)


def _now(cluster: LoadCluster) -> tuple[float, float, float]:
    return time.monotonic(), cpu_seconds(cluster.syncer), cpu_seconds(cluster.nats)
