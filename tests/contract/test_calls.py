"""The contract of calls: the named process replies, or the call returns None."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from streams.calls import CALL_BYTES_MAX, CallHandler, Calls
from tests.contract.ports import until


@asynccontextmanager
async def serving(calls: Calls, name: str, handler: CallHandler) -> AsyncIterator[None]:
    """Serves calls to `name`; enters the block once the handler is reachable."""
    task = asyncio.create_task(calls.serve(name, handler))

    async def is_reachable() -> bool:
        return await calls.call(name, b"there?") is not None

    await until(is_reachable)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait({task})


async def test_the_named_handler_replies(ports):
    first = serving(ports.calls, "m1", lambda request: b"one: " + request)
    second = serving(ports.calls, "m2", lambda request: b"two: " + request)
    async with first, second:
        assert await ports.calls.call("m1", b"x") == b"one: x"
        assert await ports.calls.call("m2", b"x") == b"two: x"
        many = [ports.calls.call("m1", str(number).encode()) for number in range(50)]
        assert await asyncio.gather(*many) == [f"one: {n}".encode() for n in range(50)]


async def test_a_call_without_a_handler_returns_none(ports):
    assert await ports.calls.call("m1", b"x") is None
    async with serving(ports.calls, "m1", lambda request: request):
        assert await ports.calls.call("m1", b"x") == b"x"
    assert await ports.calls.call("m1", b"x") is None


async def test_request_and_reply_may_have_the_maximum_size(ports):
    request = bytes(CALL_BYTES_MAX)
    async with serving(ports.calls, "m1", lambda request: request):
        assert await ports.calls.call("m1", request) == request
