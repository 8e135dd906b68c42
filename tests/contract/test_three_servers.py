"""No acknowledged write is lost when servers of a three-node cluster fail.

The tape has three replicas. The inbox has one, so it is unavailable while its server is down. The
contract tests also run on this cluster, without faults (`nats-of-three`).
"""

from __future__ import annotations

import asyncio
import signal
from dataclasses import dataclass
from itertools import cycle, product

import pytest

from streams.errors import ServerUnreachable, StreamUnfit
from streams.nats.connection import Connection, connect
from streams.nats.provision import provision
from streams.times import API_SECONDS
from tests.contract.ports import new_run
from tests.contract.write_load import WriteLoad, nothing_is_lost, write_load
from tests.support.builders import fault_injected
from tests.support.cases import sampled
from tests.support.nats_cluster import NatsCluster, leader_of, wait_until_replicated

DEAD_SECONDS = 12.0  # longer than any election


@dataclass(frozen=True)
class LoadedCluster:
    """A cluster and a run that is being written to."""

    servers: NatsCluster
    connection: Connection
    load: WriteLoad

    @property
    def tape(self) -> str:
        return f"TAPE_{self.load.run}"

    async def wait_for_appends(self) -> None:
        """Waits for more acknowledged events; the inbox may still be down."""
        events = len(self.load.writer.acknowledged) + 5 * self.load.writer.size
        await self.load.wait_until(lambda: len(self.load.writer.acknowledged) >= events)

    async def wait_for_recovery(self) -> None:
        """Waits until the tape has three replicas again, and tape and inbox accept writes."""
        await wait_until_replicated(self.connection, self.tape)
        await self.load.wait_for_progress()


async def lose_a_minority(cluster: LoadedCluster) -> None:
    other = (await leader_of(cluster.connection, cluster.tape) + 1) % 3
    cluster.servers.kill(other)
    await cluster.wait_for_appends()
    cluster.servers.start(other)
    await cluster.wait_for_recovery()


async def lose_the_leader(cluster: LoadedCluster) -> None:
    leader = await leader_of(cluster.connection, cluster.tape)
    cluster.servers.kill(leader)
    await cluster.wait_for_appends()
    cluster.servers.start(leader)
    await cluster.wait_for_recovery()


async def pause_the_leader(cluster: LoadedCluster) -> None:
    """Pauses the leader, with appends in flight, until another server leads."""
    leader = await leader_of(cluster.connection, cluster.tape)
    process = cluster.servers.processes[leader]
    process.send_signal(signal.SIGSTOP)
    try:
        await cluster.wait_for_appends()
    finally:
        process.send_signal(signal.SIGCONT)
    await cluster.wait_for_recovery()


async def rolling_restart(cluster: LoadedCluster) -> None:
    for number in range(3):
        await asyncio.to_thread(cluster.servers.terminate, number)
        await cluster.wait_for_appends()
        cluster.servers.start(number)
        await cluster.wait_for_recovery()


async def lose_a_majority(cluster: LoadedCluster) -> None:
    leader = await leader_of(cluster.connection, cluster.tape)
    lost = (leader, (leader + 1) % 3)
    for number in lost:
        cluster.servers.kill(number)
    # The one batch in flight may have been committed before the kill, its reply still unread.
    written = len(cluster.load.writer.acknowledged) + cluster.load.writer.size
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(DEAD_SECONDS):
            await cluster.load.wait_until(lambda: len(cluster.load.writer.acknowledged) > written)
    for number in lost:
        cluster.servers.start(number)
    await cluster.wait_for_recovery()


async def lose_all(cluster: LoadedCluster) -> None:
    for number in range(3):
        cluster.servers.kill(number)
    for number in range(3):
        cluster.servers.start(number)
    await cluster.wait_for_recovery()


FAULTS = (
    lose_a_minority,
    lose_the_leader,
    pause_the_leader,
    rolling_restart,
    lose_a_majority,
    lose_all,
)


@pytest.mark.parametrize(
    ("fault", "size"), sampled(product(FAULTS, (1, 20)), *zip(FAULTS, cycle((1, 20))))
)
@pytest.mark.long
async def test_acknowledged_writes_survive_server_faults(run, own_cluster, fault, size):
    connection = await connect(own_cluster.url, "test")
    await provision(connection, run, ["home"], replicas=3)
    async with write_load(connection, run, size) as load:
        await load.wait_for_progress()
        await fault(LoadedCluster(own_cluster, connection, load))
    await connection.close()
    await nothing_is_lost(own_cluster.url, load)


async def test_three_replicas_on_one_server_are_rejected(connection):
    with pytest.raises(StreamUnfit, match=r"set run\.tape_replicas to 1"):
        await provision(connection, "lonely", ["home"], replicas=3)


@pytest.mark.long
async def test_provisioning_waits_for_the_first_election(own_cluster):
    """A single server cannot elect a leader, so provisioning waits for the others."""

    for number in range(3):
        own_cluster.kill(number)
    own_cluster.start(0)
    connection = await connect(own_cluster.url, "test")
    with pytest.raises(ServerUnreachable):
        await connection.link.idempotent_request("STREAM.INFO.none")
    opening = asyncio.create_task(provision(connection, new_run(), ["home"], replicas=3))
    _, pending = await asyncio.wait({opening}, timeout=API_SECONDS + 1)
    assert pending, "provisioning must wait longer than other requests"
    own_cluster.start(1)
    own_cluster.start(2)
    await opening
    await connection.close()


@pytest.mark.long
async def test_an_inbox_follower_waits_for_a_stopped_server(own_cluster):
    """The other servers report the stream as offline and cannot place a consumer; it retries."""

    connection = await connect(own_cluster.url, "test")
    run = new_run()
    await provision(connection, run, ["home"], replicas=3)
    home = await leader_of(connection, f"IN_{run}_home")
    own_cluster.terminate(home)
    inbox = connection.inbox(run, "home")
    follower = asyncio.create_task(anext(inbox.follow(0)))
    ended, _ = await asyncio.wait({follower}, timeout=DEAD_SECONDS)
    assert not ended, follower
    own_cluster.start(home)
    await inbox.send(fault_injected())
    assert (await follower).source.sequence == 1
    await connection.close()
