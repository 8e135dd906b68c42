"""examples/plain_loop.py against a real server and a real syncer."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from streams.errors import StreamMissing
from tests.contract.ports import connected

ROOT = Path(__file__).parents[2]
RUN = """
[run]
name = "own"
fragments = 2
inner_steps = 4
[run.end]
steps = 12
[run.window]
step_seconds = 0.05
upload_seconds = 0.05
[here]
nats = "{nats}"
store = "file://{store}"
"""


async def until_open(url: str) -> None:
    """Waits until the run's first event is on its tape."""
    async with connected(url) as connection, asyncio.timeout(60):
        while True:
            with suppress(StreamMissing):
                if await connection.tape("own").last():
                    return
            await asyncio.sleep(0.05)


@pytest.mark.timeout(120)
@pytest.mark.long
def test_the_example_trains_its_own_model_with_two_learners(nats_server, tmp_path):
    config = tmp_path / "run.toml"
    config.write_text(RUN.format(nats=nats_server.url, store=tmp_path / "store"))
    example = [sys.executable, str(ROOT / "examples" / "plain_loop.py"), str(config)]
    syncer = [sys.executable, "-m", "decodiloco.cli", "syncer", "--config", str(config)]
    processes: list[subprocess.Popen[str]] = []

    def start(*command: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=ROOT
        )
        processes.append(process)
        return process

    try:
        first = start(*example, "a")
        second = start(*example, "b")
        asyncio.run(until_open(nats_server.url))
        leader = start(*syncer, "--id", "s")
        outputs = [process.communicate(timeout=100)[0] for process in (first, second)]
        assert [process.returncode for process in (first, second)] == [0, 0], outputs
        assert all("finished: loss" in text for text in outputs), outputs
        assert leader.wait(timeout=30) == 0, leader.communicate()[0]
    finally:
        for process in processes:
            if process.poll() is None:
                process.kill()
                process.wait()
