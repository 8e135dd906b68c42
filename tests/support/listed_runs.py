"""Which runs a NATS server has."""

from streams.nats.connection import Connection

_TAPE_PREFIX = "TAPE_"


async def list_runs(connection: Connection) -> list[str]:
    """Names of the runs that have a tape on this server, sorted."""
    names: list[str] = []
    while True:
        answer = await connection.link.api_request(
            "STREAM.NAMES", {"subject": "tape.>", "offset": len(names)}
        )
        page = answer.get("streams") or []
        names.extend(page)
        if not page or len(names) >= int(answer["total"]):
            break
    return sorted(
        name.removeprefix(_TAPE_PREFIX) for name in names if name.startswith(_TAPE_PREFIX)
    )
