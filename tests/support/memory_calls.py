"""The port for remote calls in memory, for mergers in the process of a test."""

import asyncio

from streams.calls import CALL_BYTES_MAX, CallHandler
from streams.subjects import check_name


class MemoryCalls:
    """Requests and replies within one process."""

    def __init__(self, run: str) -> None:
        self.run = check_name(run, "run")
        self._handlers: dict[str, tuple[asyncio.AbstractEventLoop, CallHandler]] = {}

    async def call(self, name: str, request: bytes) -> bytes | None:
        assert len(request) <= CALL_BYTES_MAX
        found = self._handlers.get(check_name(name, "merger"))
        if found is None or found[0].is_closed():
            return None

        async def reply() -> bytes:
            return found[1](request)

        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(reply(), found[0]))

    async def serve(self, name: str, handler: CallHandler) -> None:
        registration = asyncio.get_running_loop(), handler
        self._handlers[check_name(name, "merger")] = registration
        try:
            await asyncio.get_running_loop().create_future()  # until cancelled
        finally:
            if self._handlers.get(name) is registration:
                del self._handlers[name]
