"""The server of the page in this process, with an HTTP client."""

import asyncio
import json
from contextlib import asynccontextmanager

from aiohttp import ClientSession

from replay.page.server import listen, serving
from replay.page.watcher import RunWatcher
from replay.tape.source import find_source
from tests.support.process_cluster import until


@asynccontextmanager
async def served(tape, with_token=False, endpoint=None):
    listener = listen("127.0.0.1", 0, with_token)
    watcher = RunWatcher(lambda: find_source(tape, None, endpoint), "RUN", print)
    async with serving(watcher, listener), ClientSession(listener.url.split("?")[0]) as client:
        following = asyncio.create_task(watcher.follow(None))
        await until(lambda: watcher.history, "the tape is read")
        yield client, listener, watcher
        following.cancel()


async def next_update(response, mode="recorded"):
    async for line in response.content:
        if line.startswith(b"data: ") and (update := json.loads(line[6:]))["mode"] == mode:
            return update
    raise AssertionError("the stream ended")
