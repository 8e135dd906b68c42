"""Launchers on one machine share neither a run folder nor a server."""

import asyncio
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from decodiloco.config import parse_config
from decodiloco.launch.folder import lock_folder
from decodiloco.launch.servers import running_nats
from tests.geo.servers import free_ports
from tests.support.forked import decodiloco

pytestmark = pytest.mark.long


@pytest.mark.parametrize("theirs", ["platform", "platform --terse"])
def test_a_folder_that_another_launcher_has_just_taken_is_passed_over(
    tmp_path, monkeypatch, theirs
):
    monkeypatch.chdir(tmp_path)
    command = "--", sys.executable, "-m", "platform"

    with lock_folder(Path("runs/script")):
        Path("runs/script/command.txt").write_text(f"{sys.executable} -m {theirs}\n")
        unnamed = decodiloco("up", *command)
        named = decodiloco("up", "--dir", "runs/script", *command)

    assert "run script-2 is in runs/script-2" in unnamed.stdout
    assert "another demo or up runs in it" in named.stderr


def test_new_runs_that_name_no_server_each_get_their_own(tmp_path):
    default = f"nats://127.0.0.1:{free_ports(1)[0]}"  # stands in for port 4222

    async def start(stack, name):
        here = {"store": (tmp_path / "store").as_uri(), "nats": default}
        config = parse_config({"run": {"name": name}, "here": here}, "test")
        config.here.model_fields_set.remove("nats")
        (tmp_path / name).mkdir()
        used, _ = await stack.enter_async_context(
            running_nats(tmp_path / name, config, None, print)
        )
        return used.here.nats

    async def addresses():
        async with AsyncExitStack() as stack:
            at_once = await asyncio.gather(start(stack, "one"), start(stack, "two"))
            return {*at_once, await start(stack, "later")}

    found = asyncio.run(addresses())

    assert len(found) == 3 and default in found
