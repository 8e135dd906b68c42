"""Starts and stops spot learners as a trace prescribes, through callbacks."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Iterator, Sequence
from typing import Any

from decodiloco.config.availability import Availability
from decodiloco.local.plan import ProcessSpec

ProcessAction = Callable[[ProcessSpec], Coroutine[Any, Any, None]]


async def run_spot_learners(
    availability: Availability,
    processes: Sequence[ProcessSpec],
    start: ProcessAction,
    stop: ProcessAction,
    begun_seconds: float,
) -> None:
    """Start and stop one process per slot. Returns only if the trace never stops a learner.

    `start` runs as long as the process does; `stop` returns when the process has exited.
    `begun_seconds` is second 0 of the trace on the event loop's clock.
    """
    assert len(processes) == availability.learners_max
    async with asyncio.TaskGroup() as group:
        for slot, process in enumerate(processes):
            group.create_task(
                _run_slot(process, availability.presence(slot), start, stop, begun_seconds)
            )


async def _run_slot(
    process: ProcessSpec,
    periods: Iterator[tuple[float, float]],
    start: ProcessAction,
    stop: ProcessAction,
    begun_seconds: float,
) -> None:
    """Run one slot. Skips a period that ends before the previous process has exited."""
    clock = asyncio.get_running_loop().time
    for begin, end in periods:
        await asyncio.sleep(begun_seconds + begin - clock())
        left_seconds = begun_seconds + end - clock()
        if left_seconds <= 0:
            continue
        async with asyncio.TaskGroup() as group:
            group.create_task(start(process))
            if not math.isinf(end):
                await asyncio.sleep(left_seconds)
                await stop(process)
