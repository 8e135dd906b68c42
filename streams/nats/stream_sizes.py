"""Reads how full the streams of a run are."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from streams.errors import ServerUnreachable, TransientError
from streams.nats.link import ApiError
from streams.nats.reconnecting_link import ReconnectingLink
from streams.subjects import inbox_stream, tape_stream


@dataclass(frozen=True, slots=True)
class StreamSize:
    """The size of one stream. `region` is None for the tape.

    `bytes_max` is the limit of the stream, or else of its account; None if neither has one.
    """

    name: str
    region: str | None
    messages: int
    bytes: int
    last_sequence: int
    bytes_max: int | None
    replicas_behind: int


async def read_stream_sizes(
    link: ReconnectingLink,
    run: str,
    regions: Sequence[str],
    on_unknown: Callable[[str, TransientError], None],
) -> tuple[StreamSize, ...]:
    """The sizes of the tape and of each inbox, without those that cannot be read.

    An inbox is on one server, so its size is unknown while that server is down. `on_unknown` is
    called with the name of such a stream and the error. Raises ServerUnreachable if no server
    answers at all, and PermissionDenied.
    """
    account_max = await _account_bytes_max(link)

    async def read_size(stream: str, region: str | None) -> StreamSize | None:
        try:
            info = await link.api_request(f"STREAM.INFO.{stream}", region=region or "")
            return _size(info, region, account_max)
        except (ApiError, ServerUnreachable) as error:
            on_unknown(stream, error)
            return None

    sizes = await asyncio.gather(
        read_size(tape_stream(run), None),
        *(read_size(inbox_stream(run, region), region) for region in regions),
    )
    return tuple(size for size in sizes if size is not None)


async def _account_bytes_max(link: ReconnectingLink) -> int | None:
    limits = (await link.api_request("INFO")).get("limits") or {}
    bytes_max = int(limits.get("max_storage", -1))
    return bytes_max if bytes_max > 0 else None


def _size(info: dict[str, Any], region: str | None, account_max: int | None) -> StreamSize:
    """A stream's size, from the server's info on it."""
    state = info["state"]
    config = info["config"]
    bytes_max = int(config.get("max_bytes", -1))
    replicas = (info.get("cluster") or {}).get("replicas") or []
    return StreamSize(
        name=config["name"],
        region=region,
        messages=int(state["messages"]),
        bytes=int(state["bytes"]),
        last_sequence=int(state["last_seq"]),
        bytes_max=bytes_max if bytes_max > 0 else account_max,
        replicas_behind=sum(
            1 for replica in replicas if replica.get("offline") or not replica.get("current", False)
        ),
    )
