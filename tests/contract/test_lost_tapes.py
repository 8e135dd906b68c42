"""Every reader detects a purged, truncated, recreated or altered tape, and no writer appends."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager

import pytest

from decodiloco.connect.archiver import Archiver
from decodiloco.store.backends.memory import MemoryStore
from replay import open_tape
from replay.errors import Differs, NotReached
from replay.tape.recording import RecordOutput, record_tape, record_until_closed
from streams.access.permissions import Identity
from streams.chain import RECOVERY_HINT, Chain
from streams.codec import make_envelope
from streams.envelope import Envelope
from streams.errors import ChainBroken, Corrupt, StreamExists, StreamMissing, StreamUnfit
from streams.nats import restore
from streams.nats.connection import Connection
from streams.nats.provision import provision, tape_settings
from streams.nats.read_only_tape import PolledTape
from streams.nats.server import NatsServer
from streams.tape import Appended, AppendRefused, append_confirmed
from tests.contract.nats_faults import NatsProxy, port_of
from tests.contract.ports import connected, new_run, opened_run, rounds, take
from tests.support.builders import round_opened

pytestmark = pytest.mark.long

END = 8
ERROR_BY_DAMAGE = {
    "emptied": r"position 8: .* found none",
    "purged": r"position 8: .* found none",
    "cut": r"position 8: .* found none",
    "another of the same length": r"position 8: .* recreated or altered: expected the record",
    "another that is longer": r"position 8: .* recreated or altered: expected the record",
    "its last event altered": r"position 8: .* recreated or altered: expected the record",
}


@pytest.fixture(autouse=True)
def short_end_checks(monkeypatch):
    """The pauses allow for a leader change, which a single server does not have."""
    for module in ("tape", "nats.tape"):
        monkeypatch.setattr(f"streams.{module}.END_CHECK_PAUSE_SECONDS", 0.01)


def next_records(tape: Sequence[Envelope], count: int = 1) -> list[Envelope]:
    """The records that a writer would append to this tape next."""
    chain, records = Chain("x", tape[-1].position, tape[-1].digest), []
    for number in range(count):
        event = round_opened(round=90 + number)
        records.append(make_envelope(chain.position + 1, chain.tip, 0, "s", None, 0.0, event))
        chain = Chain("x", records[-1].position, records[-1].digest)
    return records


async def damage_tape(operator: Connection, run: str, damage: str) -> list[bytes]:
    """Damages a tape of END records, and returns the digests that it then contains."""
    tape, other = rounds(run, END), rounds(run, END + 3, first=50)
    remaining: Sequence[Envelope] = {
        "emptied": (),
        "purged": (),
        "cut": tape[:3],
        "another of the same length": other[:END],
        "another that is longer": other,
        "its last event altered": (*tape[: END - 1], *next_records(tape[: END - 1])),
    }[damage]
    await operator.link.api_request(f"STREAM.DELETE.TAPE_{run}")
    if damage == "purged":  # a purged stream is empty, but its numbering continues
        settings = {**tape_settings(run), "first_seq": END + 1}
        await operator.link.api_request(f"STREAM.CREATE.TAPE_{run}", settings)
    await provision(operator, run, ["home"])
    if remaining:
        assert isinstance(await operator.tape(run).append(remaining), Appended)
    return [record.digest for record in remaining]


async def stored_digests(operator: Connection, run: str) -> list[bytes]:
    tape = operator.tape(run)
    return [record.digest for record in await tape.read(0)] if await tape.last() else []


@asynccontextmanager
async def proxied_run(
    server: NatsServer,
) -> AsyncIterator[tuple[NatsProxy, str, Connection, Connection]]:
    """A run of END records. Yields a proxy, the run's name, a direct and a proxied connection."""
    run = new_run()
    async with (
        NatsProxy(port_of(server.url)).open() as proxy,
        opened_run(server.url, run) as operator,
    ):
        await operator.tape(run).append(rounds(run, END))
        async with connected(proxy.url) as connection:
            yield proxy, run, operator, connection


async def damage_while_disconnected(
    proxy: NatsProxy, operator: Connection, run: str, damage: str
) -> None:
    """Damages the tape while the proxied client is disconnected."""
    proxy.down = True
    proxy.cut()
    await damage_tape(operator, run, damage)
    proxy.down = False


@pytest.mark.parametrize("damage", ERROR_BY_DAMAGE)
@pytest.mark.parametrize("role", ["syncer", "learner", "viewer"])
async def test_a_follower_detects_the_damage(nats_server, role, damage):
    async with proxied_run(nats_server) as (proxy, run, operator, connection):
        tape = connection.tape(run)
        if role == "viewer":
            tape = PolledTape(connection.link, run, Identity(run, "viewer", "v", ("home",)))
        async with aclosing(tape.follow(0, "a" if role == "learner" else None)) as follower:
            await take(follower, END)
            waiting = asyncio.create_task(take(follower, 1))
            await damage_while_disconnected(proxy, operator, run, damage)

            with pytest.raises(ChainBroken, match=ERROR_BY_DAMAGE[damage]) as caught:
                await waiting

        assert f"TAPE_{run}" in str(caught.value)
        assert RECOVERY_HINT in str(caught.value)


@pytest.mark.parametrize("damage", ERROR_BY_DAMAGE)
@pytest.mark.parametrize("size", [1, 3])
async def test_a_writer_does_not_append_to_a_damaged_tape(run, connection, size, damage):
    tape = rounds(run, END)
    await connection.tape(run).append(tape)
    remaining = await damage_tape(connection, run, damage)

    with pytest.raises(ChainBroken, match=r"position 8: .*(expected one|expected the rec)"):
        await append_confirmed(connection.tape(run), next_records(tape, size))

    assert await stored_digests(connection, run) == remaining


async def test_a_taken_position_is_a_refusal_and_not_damage(run, connection):
    tape = rounds(run, END)
    await connection.tape(run).append(tape)

    outcome = await append_confirmed(connection.tape(run), next_records(tape[:5], 2))

    assert isinstance(outcome, AppendRefused)


@pytest.mark.parametrize("damage", ERROR_BY_DAMAGE)
async def test_the_archiver_detects_the_damage_and_stores_nothing(nats_server, damage):
    run, store = new_run(), MemoryStore(damage.replace(" ", "-"))
    async with opened_run(nats_server.url, run) as connection, asyncio.timeout(25):
        await connection.tape(run).append(rounds(run, END))
        archiver = await Archiver.open(connection.tape(run), store)
        await archiver.archive_pending(await archiver.count_pending())
        await damage_tape(connection, run, damage)

        with pytest.raises(
            ChainBroken, match=ERROR_BY_DAMAGE[damage].replace(".*", f".*{run}.*", 1)
        ):
            await archiver.count_pending()
        with pytest.raises(Corrupt):
            await Archiver.open(connection.tape(run), store)

        assert len(store.keys(f"{run}/archive/")) == 1


@pytest.mark.parametrize("damage", ERROR_BY_DAMAGE)
async def test_the_recorder_detects_the_damage_and_keeps_its_file(nats_server, tmp_path, damage):
    path, reached = tmp_path / "run.tape", asyncio.Event()
    output = RecordOutput(lambda _: None, lambda done, _: reached.set() if done == END else None)
    async with proxied_run(nats_server) as (proxy, run, operator, connection):
        tape, stop = connection.tape(run), asyncio.Event()
        recording = asyncio.create_task(record_until_closed(tape, path, stop, output))
        await reached.wait()
        await damage_while_disconnected(proxy, operator, run, damage)

        with pytest.raises(ChainBroken, match=ERROR_BY_DAMAGE[damage]):
            await recording
        before = path.read_bytes()
        with pytest.raises((ChainBroken, Differs, NotReached)):
            await record_tape(tape, path, output)

        assert path.read_bytes() == before


@pytest.mark.parametrize("damage", ["one in the middle altered", "purged"])
def test_reading_from_the_start_detects_the_damage(run, nats_server, damage):
    async def scenario() -> None:
        async with opened_run(nats_server.url, run) as connection:
            tape = rounds(run, END)
            if damage == "purged":
                await connection.tape(run).append(tape)
                await damage_tape(connection, run, damage)
                return
            await connection.tape(run).append((*tape[:3], *next_records(tape[:3])))
            link = await connection.link.live_link()
            for record in tape[4:]:  # bypasses append(), which checks the chain
                await link.request(connection.tape(run)._batch_messages([record])[0])
            with pytest.raises(ChainBroken, match=r"position 4: .* recreated or altered"):
                async with aclosing(connection.tape(run).follow(0)) as follower:
                    await take(follower, END)

    asyncio.run(scenario())
    with pytest.raises((ChainBroken, StreamMissing)):
        list(open_tape(f"{nats_server.url}/{run}"))


async def test_the_error_for_a_deleted_tape_names_restore(run, connection):
    await connection.tape(run).append(rounds(run, 2))
    async with aclosing(connection.tape(run).follow(0)) as follower:
        await take(follower, 2)
        waiting = asyncio.create_task(take(follower, 1))
        await connection.link.api_request(f"STREAM.DELETE.TAPE_{run}")
        with pytest.raises(StreamMissing, match=rf"run {run} has no tape .* `.* restore`"):
            await waiting


async def test_a_partly_restored_tape_cannot_be_used(run, nats_server):
    async with connected(nats_server.url) as connection:
        assert await restore.begin_restore(connection, run, 1) == 0
        await connection.tape(run).append(rounds(run, 3))

        with pytest.raises(StreamUnfit, match="being restored"):
            await connection.tape(run).last()
        with pytest.raises(StreamUnfit, match="being restored"):
            await provision(connection, run, ["home"])
        assert await restore.begin_restore(connection, run, 1) == 3
        await restore.end_restore(connection, run, ["home"], 1)

        assert await connection.tape(run).last() == 3
        await provision(connection, run, ["home"])
        with pytest.raises(StreamExists, match=rf"run {run} already has a tape of 3 events"):
            await restore.begin_restore(connection, run, 1)


async def test_the_error_names_the_stream_and_both_digests(run, connection):
    tape = rounds(run, END)
    await connection.tape(run).append(tape)
    await damage_tape(connection, run, "another of the same length")
    expected, found = tape[-1].digest.hex()[:16], rounds(run, END, 50)[-1].digest.hex()[:16]
    pattern = rf"TAPE_{re.escape(run)} .* {expected} there, found {found}; nothing is written"
    with pytest.raises(ChainBroken, match=pattern):
        await connection.tape(run).append(next_records(tape))
