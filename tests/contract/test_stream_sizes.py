"""Reading the sizes of a run's streams from a real server."""

from __future__ import annotations

from streams.errors import TransientError
from streams.nats.provision import provision
from streams.nats.stream_sizes import read_stream_sizes
from streams.subjects import inbox_stream
from tests.contract.ports import connected
from tests.support.builders import joined, opened, tape_of


async def test_a_missing_stream_does_not_hide_the_others(run, nats_server):
    errors: list[str] = []

    def on_error(stream: str, error: TransientError) -> None:
        errors.append(f"{stream}: {error}")

    async with connected(nats_server.url) as connection:
        await provision(connection, run, ["home", "far"])
        await connection.tape(run).append(tape_of([opened(run), joined("a")], run))
        sizes = await read_stream_sizes(connection.link, run, ["home", "far"], on_error)
        assert [size.region for size in sizes] == [None, "home", "far"] and errors == []
        assert sizes[0].messages == sizes[0].last_sequence == 2 and sizes[0].bytes > 0
        gone = inbox_stream(run, "home")
        await connection.link.api_request(f"STREAM.DELETE.{gone}")
        rest = await read_stream_sizes(connection.link, run, ["home", "far"], on_error)
        assert rest == (sizes[0], sizes[2])
        assert len(errors) == 1 and errors[0].startswith(f"{gone}: ")
