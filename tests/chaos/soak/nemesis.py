"""Executes a fault plan: announces each fault in the run's inbox, injects it and reverts it.

It also writes its own journal with timestamps, which survives a broken run.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass

from streams.errors import TransientError
from streams.events import HardshipInjected
from tests.chaos.soak.cluster import SoakCluster
from tests.chaos.soak.faults import FaultInjector
from tests.chaos.soak.journal import Journal, JournalledInbox
from tests.chaos.soak.plan import PlannedFault
from tests.chaos.soak.settings import REGION

SENDER = "nemesis"
SEND_SECONDS_MAX = 90.0
REST_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class InjectedFault:
    """An injected fault, with monotonic start and end times."""

    fault: PlannedFault
    began_seconds: float
    ended_seconds: float


class Nemesis:
    """Injects faults into a cluster, and lists them in `injected` and `skipped`."""

    def __init__(self, cluster: SoakCluster, seed: int) -> None:
        self.injected: list[InjectedFault] = []
        self.skipped: dict[str, str] = {}
        self._seed = seed
        self._message_number = 0
        journals = cluster.folder / "journals"
        self._journal = Journal(journals / "nemesis.jsonl")
        inbox = cluster.connection.inbox(cluster.config.run.name, REGION)
        self._inbox = JournalledInbox(inbox, Journal(journals / "inbox-nemesis.jsonl"))
        self._faults = FaultInjector(cluster)

    async def run(
        self, plan: Sequence[Sequence[PlannedFault]], period_seconds: float, seconds: float
    ) -> None:
        """Injects one mix per period for `seconds`, and finishes the last period."""
        ends_at = time.monotonic() + seconds
        for mix in plan:
            began = time.monotonic()
            if began >= ends_at:
                break
            await self._period(mix)
            rest = period_seconds - (time.monotonic() - began)
            await asyncio.sleep(max(REST_SECONDS, rest))

    async def _period(self, mix: Sequence[PlannedFault]) -> None:
        possible = []
        for fault in mix:
            why_not = self._faults.why_not(fault.kind)
            if why_not:
                self.skipped[fault.kind] = why_not
                continue
            await self._announce(fault)
            possible.append(fault)
        async with asyncio.TaskGroup() as group:
            for fault in possible:
                group.create_task(self._inject(fault), name=fault.kind)

    async def _announce(self, fault: PlannedFault) -> None:
        """Sends the fault's event to the inbox and waits for the acknowledgement."""
        self._message_number += 1
        message = HardshipInjected(
            speaker=SENDER,
            life=1 + self._seed,
            said=self._message_number,
            hardship=fault.kind,
            target=fault.target,
            seed=fault.seed,
        )
        deadline = time.monotonic() + SEND_SECONDS_MAX
        while True:
            try:
                await self._inbox.send(message)
                return
            except TransientError:
                if time.monotonic() > deadline:
                    raise

    async def _inject(self, fault: PlannedFault) -> None:
        await asyncio.sleep(fault.offset_seconds)
        began = time.monotonic()
        self._journal.note(
            at=began, injected=fault.kind, target=fault.target, seconds=fault.seconds
        )
        await self._faults.inject(fault)
        ended = time.monotonic()
        self._journal.note(at=ended, over=fault.kind, target=fault.target)
        self.injected.append(InjectedFault(fault, began, ended))
