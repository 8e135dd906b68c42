"""Injects and reverts each kind of fault.

A method returns when its fault has been reverted or will heal without help, as when a killed
process is restarted.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random

from decodiloco.errors import ConfigInvalid
from tests.chaos.soak import network_faults
from tests.chaos.soak.cluster import PREFIX, SoakCluster
from tests.chaos.soak.log_faults import LogFaults
from tests.chaos.soak.plan import BY_NAME, PlannedFault
from tests.chaos.soak.settings import LEARNERS, ROGUE, SYNCERS
from tests.contract.proxy import Refusal, ReplyFault

REPEATED = 30
DELTAS_MAX = 3
DELAY_SECONDS = (0.05, 0.4)
POISONS = {
    "poison: not a number": "nan",
    "poison: a thousand times the norm": "huge",
    "poison: another shape": "shape",
}

Act = Callable[[PlannedFault, Random], Awaitable[None]]


class FaultInjector:
    def __init__(self, cluster: SoakCluster) -> None:
        self._cluster = cluster
        self._processes = cluster.processes
        self._acts = self._process_acts() | self._server_acts()
        assert sorted(self._acts) == sorted(BY_NAME), "a fault kind has no handler"

    def why_not(self, kind: str) -> str:
        """Why this fault cannot be injected on this machine, or an empty string."""
        servers = self._cluster.servers
        disks = {
            "nats-server's disk is full": servers.nats_disk,
            "restart nats-server on a full disk": servers.nats_disk,
            "the store's disk is full": servers.store_disk,
        }
        return disks[kind].why_not if kind in disks else ""

    async def inject(self, fault: PlannedFault) -> None:
        """Injects a fault, waits for its duration and reverts it."""
        if fault.kind not in self._acts:
            raise ConfigInvalid(f"{fault.kind!r} is no kind of fault")
        await self._acts[fault.kind](fault, Random(fault.seed))

    def _process_acts(self) -> dict[str, Act]:
        cluster, leader = self._cluster, self._cluster.leader
        return {
            "kill a learner": lambda fault, _: self._kill([fault.target], fault),
            "kill the leading syncer": lambda fault, _: self._kill([leader()], fault),
            "kill the standby": lambda fault, _: self._kill([cluster.standby()], fault),
            "kill both syncers": lambda fault, _: self._kill(SYNCERS, fault),
            "kill all learners": lambda fault, _: self._kill(LEARNERS, fault),
            "kill half of the learners": lambda fault, rng: self._kill(
                rng.sample(LEARNERS, len(LEARNERS) // 2), fault
            ),
            "kill everything": self._kill_everything,
            "spot notice to a learner": self._notice,
            "stop the leading syncer": lambda fault, _: self._pause(leader(), fault),
            "stop a learner": lambda fault, _: self._pause(fault.target, fault),
            "slow a learner": self._slow,
            "clone a learner": self._clone,
            "a second syncer of one id": self._second_syncer,
            "a learner blows up": self._blow_up,
            "a learner's loss is not a number": self._lose_loss,
            **dict.fromkeys(POISONS, self._poison),
        }

    def _server_acts(self) -> dict[str, Act]:
        cluster, leader, logs = self._cluster, self._cluster.leader, LogFaults(self._cluster)
        return {
            "restart on an old log": lambda *_: logs.restart_on("old"),
            "restart on an empty log": lambda *_: logs.restart_on("empty"),
            "restart nats-server on a full disk": partial(self._fill_nats, restarts=True),
            "restart nats-server": self._restart_nats,
            "kill nats-server": self._kill_nats,
            "no nats-server": self._kill_nats,
            "nats-server's disk is full": self._fill_nats,
            "the store's disk is full": self._fill_store,
            "kill the store": self._kill_store,
            "the store answers 403": lambda fault, _: self._store(
                fault, refusal=network_faults.refusing("403", one_in=1)
            ),
            "the store answers 500": lambda fault, _: self._store(
                fault, refusal=network_faults.refusing("500")
            ),
            "the store answers 503": lambda fault, _: self._store(
                fault, refusal=network_faults.refusing("503")
            ),
            "the store is slow": lambda fault, _: self._store(
                fault, network_faults.slow(cluster.proxy.closed)
            ),
            "answers of the store are cut": lambda fault, _: self._store(
                fault, network_faults.cut()
            ),
            "answers to puts are lost": lambda fault, _: self._store(
                fault, network_faults.lose_answers()
            ),
            "deltas vanish": self._corrupt_deltas,
            "deltas are altered": self._corrupt_deltas,
            "messages are duplicated": self._repeat,
            "old messages are replayed": self._repeat,
            "a learner's connection is slow": self._delay,
            "a learner's connection is cut": lambda fault, _: self._cut(fault.target, fault),
            "a learner receives nothing": self._deafen,
            "the leading syncer's connection is cut": lambda fault, _: self._cut(leader(), fault),
        }

    async def _kill(self, names: Sequence[str], fault: PlannedFault) -> None:
        """Kills processes and delays their restart by the fault's duration."""
        async with self._processes.down(names):
            await asyncio.sleep(fault.seconds)

    async def _kill_everything(self, fault: PlannedFault, _: Random) -> None:
        servers = self._cluster.servers
        servers.nats.kill()
        servers.kill_store()
        everyone = [name for name, slot in self._processes.slots.items() if slot.restart]
        await self._kill(everyone, fault)
        await asyncio.to_thread(servers.start_nats)
        await self._start_store()

    async def _notice(self, fault: PlannedFault, _: Random) -> None:
        self._processes.hold(fault.target)
        self._processes.terminate(fault.target)
        try:
            await asyncio.sleep(fault.seconds)
        finally:
            self._processes.release(fault.target)

    async def _pause(self, name: str, fault: PlannedFault) -> None:
        self._processes.pause(name)
        try:
            await asyncio.sleep(fault.seconds)
        finally:
            self._processes.resume(name)

    async def _slow(self, fault: PlannedFault, rng: Random) -> None:
        await self._processes.slow(fault.target, rng.uniform(2.0, 10.0), fault.seconds)

    async def _clone(self, fault: PlannedFault, _: Random) -> None:
        """Starts a duplicate. The original exits, is restarted, and replaces the duplicate."""
        slot = f"{fault.target}-clone"
        start = partial(self._cluster.start_learner, fault.target, slot)
        await self._run_extra(slot, start, f"steps/{slot}.jsonl", fault)

    async def _second_syncer(self, fault: PlannedFault, _: Random) -> None:
        leader = self._cluster.leader()
        slot = f"{leader}-second"
        start = partial(self._cluster.start_syncer, leader, slot)
        await self._run_extra(slot, start, f"logs/{slot}.log", fault)

    async def _run_extra(
        self, slot: str, start: Callable[[], None], output: str, fault: PlannedFault
    ) -> None:
        """Runs one more process for the fault's duration, counted from its first output."""
        has_output = self._cluster.growth_of(output)

        def has_started() -> bool:
            if self._processes.has_ended(slot) and not has_output():
                start()  # another fault made its start fail
            return has_output()

        start()
        try:
            await self._cluster.wait_for(f"the start of {slot}", has_started)
            await asyncio.sleep(fault.seconds)
        finally:
            self._processes.kill(slot)

    async def _blow_up(self, fault: PlannedFault, _: Random) -> None:
        self._cluster.blown_up.append((fault.target, time.monotonic()))
        await self._flag(fault, "blow-up", self._cluster.growth_of(f"steps/{fault.target}.jsonl"))

    async def _lose_loss(self, fault: PlannedFault, _: Random) -> None:
        """Lasts until an offer without a loss has been merged."""
        watcher = self._cluster.watcher
        before = watcher.merged_without_loss
        await self._flag(fault, "nan-loss", lambda: watcher.merged_without_loss > before)

    async def _flag(self, fault: PlannedFault, name: str, has_effect: Callable[[], bool]) -> None:
        """Creates a file that the learner looks for at each step."""
        flag = self._cluster.folder / f"{fault.target}.{name}"
        flag.touch()
        try:
            await self._cluster.wait_for(f"the effect of {flag.name}", has_effect)
            await asyncio.sleep(fault.seconds)
        finally:
            flag.unlink()

    async def _restart_nats(self, fault: PlannedFault, _: Random) -> None:
        await asyncio.to_thread(self._cluster.servers.nats.stop)
        await asyncio.to_thread(self._cluster.servers.start_nats)

    async def _kill_nats(self, fault: PlannedFault, _: Random) -> None:
        self._cluster.servers.nats.kill()
        await asyncio.sleep(fault.seconds)
        await asyncio.to_thread(self._cluster.servers.start_nats)

    async def _fill_nats(self, fault: PlannedFault, _: Random, restarts: bool = False) -> None:
        """NATS disables a stream after a failed write, so the server is restarted afterwards."""
        servers = self._cluster.servers
        if restarts:
            servers.nats.kill()
        await asyncio.to_thread(servers.nats_disk.fill)
        try:
            await asyncio.to_thread(servers.start_nats)
            await asyncio.sleep(fault.seconds)
        finally:
            await asyncio.to_thread(servers.nats_disk.empty)
        await asyncio.to_thread(servers.nats.stop)
        await asyncio.to_thread(servers.start_nats)

    async def _fill_store(self, fault: PlannedFault, _: Random) -> None:
        """A volume stays read-only after its disk was full, so the server is restarted."""
        servers = self._cluster.servers
        await asyncio.to_thread(servers.store_disk.fill)
        try:
            await asyncio.sleep(fault.seconds)
        finally:
            await asyncio.to_thread(servers.store_disk.empty)
        await self._start_store()

    async def _kill_store(self, fault: PlannedFault, _: Random) -> None:
        self._cluster.servers.kill_store()
        await asyncio.sleep(fault.seconds)
        await self._start_store()

    async def _start_store(self) -> None:
        await asyncio.to_thread(self._cluster.servers.start_store)
        self._cluster.proxy.retarget(self._cluster.servers.store.endpoint)

    async def _store(
        self,
        fault: PlannedFault,
        response_fault: ReplyFault | None = None,
        refusal: Refusal | None = None,
    ) -> None:
        proxy = self._cluster.proxy
        proxy.fault = response_fault or proxy.fault
        proxy.refusal = refusal or proxy.refusal
        try:
            await asyncio.sleep(fault.seconds)
        finally:
            self._cluster.heal_store()

    async def _corrupt_deltas(self, fault: PlannedFault, rng: Random) -> None:
        """Deletes or alters the next deltas in the store. Waits for at least one."""
        corrupted: list[str] = []
        store = self._cluster.servers.store.store(PREFIX, limit_seconds=5.0)

        def corrupt(path: str) -> None:
            key = path.removeprefix(f"/{store.bucket}/{PREFIX}/")
            held = bytearray(store.read(key, 0, store.size(key) or 0))
            self._cluster.damaged_deltas.setdefault(key, bytes(held))
            store.delete(key)
            if fault.kind == "deltas are altered":
                held[-1 - rng.randrange(64)] ^= 1 << rng.randrange(8)
                store.put(key, [bytes(held)])
            corrupted.append(key)

        self._cluster.proxy.fault = network_faults.tampering(corrupt, DELTAS_MAX)
        try:
            await asyncio.sleep(fault.seconds)
            await self._cluster.wait_for("a delta to be stored", lambda: bool(corrupted))
        finally:
            self._cluster.heal_store()
            await asyncio.to_thread(store.close)

    async def _repeat(self, fault: PlannedFault, rng: Random) -> None:
        """Publishes copies of recent or old inbox messages."""
        messages = list(self._cluster.watcher.messages)
        if fault.kind == "messages are duplicated":
            messages = messages[-REPEATED:]
        elif len(messages) > REPEATED:
            messages = rng.sample(messages, REPEATED)
        run = self._cluster.config.run.name
        async with self._cluster.raw_client() as client:
            for message in messages:
                subject = f"in.{run}.{message.source.inbox}.{message.sender}.{message.kind}"
                await client.request(subject, message.payload, timeout=5)

    async def _delay(self, fault: PlannedFault, rng: Random) -> None:
        line = self._cluster.lines[fault.target]
        line.delay_seconds = rng.uniform(*DELAY_SECONDS)
        try:
            await asyncio.sleep(fault.seconds)
        finally:
            line.delay_seconds = 0.0

    async def _cut(self, name: str, fault: PlannedFault) -> None:
        line = self._cluster.lines[name]
        line.down = True
        line.cut()
        try:
            await asyncio.sleep(fault.seconds)
        finally:
            line.down = False

    async def _deafen(self, fault: PlannedFault, _: Random) -> None:
        line = self._cluster.lines[fault.target]
        line.drops_replies = True
        try:
            await asyncio.sleep(fault.seconds)
        finally:
            line.drops_replies = False

    async def _poison(self, fault: PlannedFault, _: Random) -> None:
        start = partial(self._cluster.start_learner, ROGUE, poison=POISONS[fault.kind])
        await self._run_extra(ROGUE, start, f"steps/{ROGUE}.jsonl", fault)
