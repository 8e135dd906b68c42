"""Ten broken clusters of real processes. To print what `status` says of each, and how fast:

    python -m tests.chaos.broken_clusters [EVENTS]

EVENTS are appended to the tape for two more rows, in which only NATS is left (default 200,000).
"""

import asyncio
import os
import resource
import shutil
import signal
import sys
import tempfile
import time
from contextlib import ExitStack, aclosing
from pathlib import Path
from subprocess import PIPE, STDOUT, Popen

import pytest

from decodiloco.launch.folder import write_config
from streams.codec import make_envelope
from streams.nats.connection import connect
from streams.nats.server import NatsServer
from streams.tape import BATCH_MAX, Appended, append_confirmed
from tests.chaos.cluster import ForkedCluster
from tests.support.builders import offered
from tests.support.forked import decodiloco
from tests.support.process_cluster import tiny
from tests.support.s3_server import S3Server

TIMES = {"heartbeat_seconds": 0.5, "takeover_seconds": 2.0, "lost_seconds": 3.0}


async def merges(cluster, count):
    """Waits until the run has so many merges."""
    connection = await connect(cluster.server.url, "merges")
    try:
        async with asyncio.timeout(120), aclosing(connection.tape("tiny").follow(0)) as records:
            async for record in records:
                if record.event.kind == "fragment_merged" and record.event.step >= count:
                    return
    finally:
        await connection.close()


async def logged(cluster, text, *names):
    for name in names:
        await cluster.wait_for_log(name, text)


async def broken_processes(folder):
    """Breaks one run in seven ways; yields the name of each and the cluster."""
    model = {"layers": 2, "width": 64, "heads": 2, "context": 16}  # deltas larger than the logs
    settings = {"model": model, "inner_steps": 8, "codecs": {"delta": "bf16"}}
    with ForkedCluster(folder, quorum=2, times=TIMES, **settings) as cluster:
        cluster.start("syncer", "one")
        await logged(cluster, "took over", "one")
        await logged(cluster, "waiting for learners", "one")
        shutil.copytree(folder / "nats" / "store", folder / "backup")  # nothing is being written
        yield "nobody joins", cluster

        cluster.start_all([], "ab")
        await merges(cluster, 9)
        limit_files(cluster, "ab", 32 * 1024)
        await logged(cluster, "the store is full", "one", "a")
        yield "full disk", cluster
        limit_files(cluster, "ab", resource.RLIM_INFINITY)

        cluster.kill("b")
        await logged(cluster, "resolved: the store is full", "one", "a")
        await logged(cluster, "the quorum cannot be met", "one", "a")
        yield "no quorum", cluster

        for name in ("a2", "a3", "a4"):  # as two supervisors would, in turn
            cluster.start("learner", "a", name)
            await logged(cluster, '"joined"', name)
        await logged(cluster, "two processes use one learner id", "one", "a4")
        yield "two of one id", cluster

        cluster.kill("one")
        await logged(cluster, "no syncer leads", "a4")
        yield "no leader", cluster

        cluster.kill(*cluster.processes)
        for name in ("old log", "lost log"):
            cluster.server.kill()
            shutil.rmtree(folder / "nats" / "store")
            if name == "old log":
                (folder / "backup").rename(folder / "nats" / "store")
            await cluster.restart_server()
            yield name, cluster


def limit_files(cluster, names, size_bytes):
    """The kernel refuses larger files, as with a quota. A small disk would need a mount."""
    for name in names:
        limits = (size_bytes, resource.RLIM_INFINITY)
        resource.prlimit(cluster.processes[name].pid, resource.RLIMIT_FSIZE, limits)


class S3Cluster(ForkedCluster):
    def __init__(self, folder, server, s3):
        self.folder, self.server, self.processes = folder, server, {}
        self.config_path = str(folder / "run.toml")
        here = {"store": s3.url, "store_endpoint": s3.endpoint, "nats": server.url}
        self.config = write_config(folder, {"run": tiny(times=TIMES), "here": here})
        done = decodiloco("open", "--config", self.config_path)
        assert done.returncode == 0, done.stderr


async def start_s3_cluster(stack, folder):
    s3 = await asyncio.to_thread(S3Server.start, folder / "s3")
    stack.callback(s3.stop)
    server = NatsServer.start(folder / "nats")
    stack.callback(server.stop)
    patch = stack.enter_context(pytest.MonkeyPatch.context())
    for name, value in {**s3.environment(), "AWS_EC2_METADATA_DISABLED": "true"}.items():
        patch.setenv(name, value)
    cluster = S3Cluster(folder, server, s3)
    stack.callback(lambda: cluster.kill(*cluster.processes))
    return cluster, s3


async def broken_stores(folder, events=0):
    """Breaks the S3 server of a run that trains; or, with `events`, of a long run that stopped."""
    with ExitStack() as stack:
        cluster, s3 = await start_s3_cluster(stack, folder)
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        if events:
            await lengthen(cluster, events)
        else:
            cluster.start_all(learners="a")
            await merges(cluster, 2)
            patch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
            yield "wrong credentials", cluster
            patch.setenv("AWS_SECRET_ACCESS_KEY", s3.secret)
        suffix = f", {events:,} events" if events else ""
        os.kill(s3.pid, signal.SIGSTOP)
        try:
            yield f"hanging store{suffix}", cluster
        finally:
            os.kill(s3.pid, signal.SIGKILL)
        s3.stop()
        yield f"dead store{suffix}", cluster


async def lengthen(cluster, events):
    """Appends offers, the most frequent event. They are chained, but belong to no round."""
    connection = await connect(cluster.server.url, "lengthen")
    try:
        tape, offer = connection.tape("tiny"), offered()
        (last,) = await tape.read(await tape.last() - 1, 1)
        for _ in range(events // BATCH_MAX):
            batch = []
            for _ in range(BATCH_MAX):
                head = (last.position + 1, last.digest, last.fence, last.writer)
                batch.append(last := make_envelope(*head, None, time.time(), offer))
            assert isinstance(await append_confirmed(tape, batch), Appended)
    finally:
        await connection.close()


async def print_table(events):
    for broken in (broken_stores, broken_processes, lambda path: broken_stores(path, events)):
        with tempfile.TemporaryDirectory() as folder:
            async with aclosing(broken(Path(folder))) as cases:
                async for name, cluster in cases:
                    print_row(name, cluster.config_path)


def print_row(name, path):
    began, command = time.monotonic(), (sys.executable, "-m", "decodiloco.cli", "status", path)
    with Popen(command, stdout=PIPE, stderr=STDOUT, text=True) as status:
        lines = [f"    {status.stdout.readline()}" for _ in range(3)]
        shown = time.monotonic() - began
        status.communicate(timeout=60)
    print(f"{name}: {shown:.2f} s; exit {status.returncode} after {time.monotonic() - began:.2f} s")
    print(*lines, sep="", end="", flush=True)


if __name__ == "__main__":
    asyncio.run(print_table(int(sys.argv[1]) if sys.argv[1:] else 200_000))
