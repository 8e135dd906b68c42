"""Continues a run from an old copy of its tape, and records that the later events are lost."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from decodiloco.config import Config
from decodiloco.config.resolving import resolve_config
from decodiloco.connect.archive import (
    SegmentName,
    list_segments,
    read_segment,
)
from decodiloco.connect.backends import Backends
from decodiloco.connect.tape_check import check_tape
from decodiloco.connect.tape_evidence import Evidence, TapeEnd, find_evidence, write_note
from decodiloco.errors import BlobMissing, Disagreement, TapeBehind
from decodiloco.merge.self_test import self_test
from decodiloco.merge.storing import repair_version
from decodiloco.merge.versions import VersionReader
from decodiloco.protocol.draft_events import EventDraft, TapeWriter, compose_batch
from decodiloco.protocol.state import RunState
from decodiloco.protocol.stored_versions import is_newest_stored
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import prefixes_of
from decodiloco.syncer.follower import catch_up
from decodiloco.syncer.service import fingerprint
from streams.access.permissions import Identity
from streams.errors import SegmentCorrupt, UsageError
from streams.events import (
    EventsGivenUp,
    SyncerTookOver,
)
from streams.segment import RECORDS_MAX
from streams.tape import Appended, append_confirmed, read_existing

WRITER = "restore"
HOW_TO_START = "repeat your `decodiloco up` command, or start the syncers and then the learners"


async def give_up_run(config: Config, endpoint: str, learners: Sequence[Identity]) -> list[str]:
    """Lets a run continue from an old copy of its tape, and returns the lines of a report.

    The store shows that later events existed; those are given up. The loss is recorded on the tape
    before that evidence is set aside, and inboxes and mirrors are reset. No blob is destroyed, and
    an interrupted command can be repeated.
    """
    from streams.nats.connection import connect  # the NATS client loads only where it is used
    from streams.nats.provision import provision, provision_consumers
    from streams.nats.restore import delete_mirrors, delete_old_inboxes

    run = config.run
    store = await asyncio.to_thread(open_store, config.here.store, config.here.store_endpoint)
    connection = await connect(endpoint, WRITER)
    tape = connection.tape(run.name)
    heartbeats = connection.heartbeats(run.name)
    async with Backends(tape, {}, heartbeats, store, connections=(connection,)) as backends:
        state, event = await give_up_lost_events(config, backends)
        await delete_old_inboxes(connection, run.name, state.inboxes)
        await delete_mirrors(connection, run.name, run.regions)
        await provision(connection, run.name, run.regions, state.config.tape_replicas)
        for identity in learners:
            await provision_consumers(connection, identity)
    return [
        f"run {run.name} continues from position {event.position}, after {state.step} merges",
        "given up, and recorded on the tape: every later event, at least up to "
        f"{Evidence(event.lost_position, event.lost_round, 0)}",
        HOW_TO_START,
    ]


async def give_up_lost_events(config: Config, backends: Backends) -> tuple[RunState, EventsGivenUp]:
    """Records on an old copy of the tape that the events after its end are lost.

    What proves those events in the store is then set aside, or the run would refuse to start.
    Returns the copy's state and the recorded event.

    Raises UsageError if nothing is lost, TapeLost if there is no copy to continue from, and
    BlobMissing if retention has deleted that copy's newest versions.
    """
    is_behind = False
    try:
        await check_tape(backends, may_read_archive=True)
    except TapeBehind:
        is_behind = True
    state = await catch_up(backends)
    resolve_config(config, state.opening.run)
    position = state.position
    if is_behind:
        await asyncio.to_thread(_check_newest_versions, backends.store, state)
        position = await _record_loss(backends, state)
    envelopes = await read_existing(backends.tape, position - 1, 1)
    event = envelopes[0].event
    if not isinstance(event, EventsGivenUp):
        raise UsageError(
            f"run {state.run}: nothing to give up; {backends.store.url} proves no event after the "
            f"tape's end, position {position}"
        )
    await _set_segments_aside(backends, position)
    await asyncio.to_thread(write_note, backends.store, state.run, position, state.next_round - 1)
    return state, event


async def _record_loss(backends: Backends, state: RunState) -> int:
    """Appends EventsGivenUp to the tape, and returns its position.

    Only the leading syncer may write, so a takeover with the next fence (leader number) precedes
    it.
    """
    end = TapeEnd(state.position, state.next_round - 1)
    fence = state.fence + 1
    lost = await asyncio.to_thread(find_evidence, backends.store, state.run, end, may_read=True)
    takeover = SyncerTookOver(
        syncer=WRITER,
        fence=fence,
        rules=state.rules,
        self_test=self_test(),
        fingerprint=backends.host.fingerprint or fingerprint(),
    )
    event = EventsGivenUp(position=end.position, lost_position=lost.position, lost_round=lost.round)
    drafts = [EventDraft(lambda _: takeover), EventDraft(lambda _: event)]
    batch = compose_batch(state, drafts, TapeWriter(WRITER, fence), backends.host.wall_time())
    outcome = await append_confirmed(backends.tape, batch)
    if not isinstance(outcome, Appended):
        raise Disagreement(
            f"run {state.run}: another process writes to the tape ({outcome.why}); stop every "
            "syncer and try again"
        )
    return outcome.last


def _check_newest_versions(store: BlobStore, state: RunState) -> None:
    """Raises BlobMissing unless the store can give each fragment's newest version in `state`."""
    versions = VersionReader(store)
    for fragment in range(len(state.fragments)):
        try:
            version = state.version_name(fragment)
            versions.whole(version)
            if is_newest_stored(state, fragment):  # the lost part of the run may have replaced it
                repair_version(version, versions)
        except BlobMissing as error:
            raise BlobMissing(
                f"{error}. It was deleted by retention or lost, so the run cannot continue from "
                f"position {state.position}. Nothing was given up; use newer NATS data, or "
                "`decodiloco restore --replace`"
            ) from None
        versions.cache.drop(fragment)


async def _set_segments_aside(backends: Backends, position: int) -> None:
    """Moves the archive's segments with lost events away, since new events take their positions.

    It moves the newest first, so that an interruption leaves no gap in the archive.
    """
    store = backends.store
    names = await asyncio.to_thread(list_segments, store, backends.tape.run)
    # Only segments that begin near the position, or after it, can have lost events.
    recent = [name for name in names if name.first_position + 2 * RECORDS_MAX > position]
    for index, name in enumerate(recent):
        if not await _is_on_tape(backends, name):
            for lost in reversed(recent[index:]):
                await asyncio.to_thread(set_segment_aside, store, backends.tape.run, lost.key)
            return


async def _is_on_tape(backends: Backends, name: SegmentName) -> bool:
    """Whether a segment of the archive is intact, and the tape has its last record."""
    try:
        segment = await asyncio.to_thread(read_segment, backends.store, backends.tape.run, name)
    except SegmentCorrupt:
        return False
    found = await backends.tape.read(segment.last - 1, 1)
    return bool(found) and found[0].digest == segment.records[-1].digest


def set_segment_aside(store: BlobStore, run: str, key: str) -> None:
    """Moves a segment from the archive to the prefix for events that were given up."""
    payload = store.read(key, 0, store.size(key) or 0)
    _, _, name = key.rpartition("/")
    store.put(prefixes_of(run)["given-up"] + name, [payload])
    store.delete(key)
