"""Sizes of a run's streams, from a real server: of each stream that answers, and no fewer."""

from __future__ import annotations

import asyncio

from streams.errors import Trouble
from streams.nats_connection import connect
from streams.nats_server import NatsServer
from streams.provision import provision
from streams.stream_sizes import read_stream_sizes
from streams.subjects import inbox_stream
from tests.contract.records import new_run
from tests.support.builders import joined, opened, tape_of


def test_a_stream_that_cannot_be_told_hides_no_other(nats_server: NatsServer) -> None:
    async def story() -> None:
        run = new_run()
        untold: list[str] = []

        def read_tape(stream: str, error: Trouble) -> None:
            untold.append(f"{stream}: {error}")

        connection = await connect(nats_server.url, "test")
        try:
            await provision(connection, run, ["home", "far"])
            await connection.tape(run).append(tape_of([opened(run), joined("a")], run))
            whole = await read_stream_sizes(connection.link, run, ["home", "far"], read_tape)
            assert [one.region for one in whole] == [None, "home", "far"] and untold == []
            assert whole[0].messages == whole[0].last_sequence == 2 and whole[0].bytes > 0
            gone = inbox_stream(run, "home")
            await connection.link.api_request(f"STREAM.DELETE.{gone}")
            rest = await read_stream_sizes(connection.link, run, ["home", "far"], read_tape)
            assert rest == (whole[0], whole[2])
            assert len(untold) == 1 and untold[0].startswith(f"{gone}: ")
        finally:
            await connection.close()

    asyncio.run(story())
