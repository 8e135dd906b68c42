"""A TCP proxy that adds latency without limiting throughput, for kernels without netem.

`python -m tests.geo.delay MS LISTEN TARGET [LISTEN TARGET ...]`. SIGUSR1 turns the delay on (the
default), SIGUSR2 turns it off.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from contextlib import suppress

PIECE_BYTES = 64 * 1024
PIECES_MAX = 4096  # in flight


class LinkDelay:
    """A one-way delay that can be switched off."""

    def __init__(self, seconds: float) -> None:
        self.seconds = self._enabled_seconds = seconds

    def enable(self) -> None:
        self.seconds = self._enabled_seconds

    def disable(self) -> None:
        self.seconds = 0.0


async def relay(delay: LinkDelay, near: asyncio.StreamReader, far: asyncio.StreamWriter) -> None:
    """Forward data, and finally EOF, in order and delayed."""
    loop = asyncio.get_running_loop()
    pieces: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(PIECES_MAX)

    async def send() -> None:
        while True:
            due_seconds, piece = await pieces.get()
            await asyncio.sleep(due_seconds - loop.time())
            if not piece:
                return
            far.write(piece)
            await far.drain()

    sending = asyncio.create_task(send())
    with suppress(OSError):
        while piece := await near.read(PIECE_BYTES):
            if sending.done():
                break
            await pieces.put((loop.time() + delay.seconds, piece))
    if not sending.done():
        await pieces.put((loop.time() + delay.seconds, b""))
    with suppress(OSError):
        await sending
    far.close()


async def serve(delay: LinkDelay, listen: str, target: str) -> asyncio.Server:
    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, _, port = target.rpartition(":")
        try:
            far_reader, far_writer = await asyncio.open_connection(host, int(port))
        except OSError:
            writer.close()
            return
        await asyncio.gather(relay(delay, reader, far_writer), relay(delay, far_reader, writer))

    host, _, port = listen.rpartition(":")
    return await asyncio.start_server(forward, host, int(port))


async def main(args: list[str]) -> None:
    delay = LinkDelay(float(args[0]) / 1000)
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGUSR1, delay.enable)
    loop.add_signal_handler(signal.SIGUSR2, delay.disable)
    servers = [await serve(delay, *pair) for pair in zip(args[1::2], args[2::2], strict=True)]
    await asyncio.gather(*(server.serve_forever() for server in servers))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:]))
