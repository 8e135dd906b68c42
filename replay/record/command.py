"""The `replay record` process: connection and signal handling around one recording."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

from replay.record.recording import Recording, RecordOutput, record_tape, record_until_closed
from replay.tape.source import find_live_run
from streams.nats_connection import connect

CLIENT = "replay record"


def record_run(run: str, path: Path, follow: bool, output: RecordOutput) -> Recording:
    """Records a live run into a tape file; with `follow` until it is closed or a signal arrives.

    Raises what `find_live_run` and the server raise; the file then stays unsealed, to be continued.
    """
    source = find_live_run(run)
    assert source.url is not None
    return asyncio.run(_record(source.url, source.run, path, follow, output))


async def _record(url: str, run: str, path: Path, follow: bool, output: RecordOutput) -> Recording:
    stop = asyncio.Event()
    if follow:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, stop.set)
    connection = await connect(url, CLIENT)
    try:
        tape = connection.tape(run)
        if follow:
            return await record_until_closed(tape, path, stop, output)
        return await record_tape(tape, path, output)
    finally:
        await connection.close()
