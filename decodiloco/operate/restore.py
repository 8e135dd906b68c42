"""`decodiloco restore`: recreates a run's streams from its archive.

The whole archive is fetched and verified before any server is modified. Every record is restored
byte for byte at its original position, so the tape has the same digest and followers can continue.
If the store cannot give the archive's last state, the tape ends at the newest one that it can give.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, closing
from dataclasses import dataclass, field
from itertools import count, islice
from pathlib import Path
from shlex import quote
from typing import Literal

from decodiloco.config import Config, RunConfig
from decodiloco.config.resolving import resolve_config
from decodiloco.connect.archive import (
    encode_archive_segment,
    find_archive_end,
    list_segments,
    read_segment,
)
from decodiloco.connect.backends import opened_store
from decodiloco.connect.tape_check import last_position
from decodiloco.connect.tape_evidence import write_note
from decodiloco.errors import Disagreement
from decodiloco.gateway.access import AccessFolder
from decodiloco.operate.fetched_archive import FetchedArchive
from decodiloco.operate.give_up import (
    HOW_TO_START,
    give_up_run,
    set_segment_aside,
)
from decodiloco.operate.keys import operator_endpoint, roster_learners
from decodiloco.operate.resume_point import find_resume_point
from decodiloco.process.progress import ReportProgress, progress
from decodiloco.store.blobs import BlobStore, read_small
from decodiloco.store.keys import opening_key, prefixes_of
from decodiloco.store.run.opening import decode_opening
from decodiloco.store.run.stored_opening import read_opening
from streams.access.permissions import Identity
from streams.chain import Chain
from streams.envelope import Envelope
from streams.errors import Corrupt, SegmentCorrupt, StreamExists, TransientError
from streams.events import (
    DeltaOffered,
    FragmentMerged,
    LearnerJoined,
    LearnerLeft,
    LearnerLost,
    RoundOpened,
    RunClosed,
    RunOpened,
)
from streams.segment import RECORDS_MAX
from streams.subjects import tape_stream
from streams.tape import BATCH_MAX, Appended, Tape, append_confirmed

ShowProgress = Callable[[str], AbstractContextManager[ReportProgress]]


@dataclass(slots=True)
class ArchiveSummary:
    """A summary of the archived records read so far."""

    chain: Chain
    opened: RunOpened | None = None
    replicas: int = 1
    step: int = 0
    round: int = 0
    time_seconds: float = 0.0
    closed: bool = False
    learner_steps: dict[str, int] = field(default_factory=dict)
    """The step of each active learner's last join or offer."""
    inboxes: dict[str, tuple[str, int]] = field(default_factory=dict)
    """The id of each region's inbox, and the sequence of its last recorded message."""
    whole: ArchiveSummary | None = None
    """The summary of the whole archive, if this one ends before it because of `cause`."""
    cause: str = ""

    def add(self, record: Envelope) -> None:
        """Takes the next record of the archive."""
        self.chain = Chain(self.chain.run, record.position, record.digest)
        self.time_seconds = record.time_seconds
        if source := record.source:  # it records a message; `life` identifies that inbox
            self.inboxes[source.inbox] = source.life, source.sequence
        match record.event:
            case RoundOpened():
                self.round = record.event.round
            case RunOpened():
                self.opened = record.event
            case FragmentMerged(step=step):
                self.step = step
            case LearnerJoined(learner=learner) | DeltaOffered(learner=learner):
                self.learner_steps[learner] = record.event.learner_step
            case LearnerLeft(learner=learner) | LearnerLost(learner=learner):
                self.learner_steps.pop(learner, None)
            case RunClosed():
                self.closed = True

    def describe(self, now_seconds: float) -> Iterator[str]:
        """Lines that report what was restored, what was lost and where each learner resumes."""
        run = self.chain.run
        chain = self.chain
        age_seconds = max(0.0, now_seconds - self.time_seconds)
        yield (
            f"run {run} is restored: positions 1 to {chain.position}, {self.step} merges; its last "
            f"record is {chain.digest.hex()[:16]}, written {age_seconds:.0f} s ago"
        )
        if self.whole is not None:  # the summary of the whole archive, which goes further
            yield (
                f"lost in the store: merges {self.step + 1} to {self.whole.step}, although they "
                f"were archived ({self.cause}). Their events are now in "
                f"{prefixes_of(run)['given-up']}"
            )
        if self.closed:
            yield "the run was already closed; at most the learners' leave events are missing"
            return
        yield (
            f"lost with the servers: every event after position {chain.position}. Later rounds "
            "will be repeated with new deltas"
        )
        for learner in sorted(self.learner_steps):
            yield (
                f"learner {learner}: resumes at step {self.learner_steps[learner]}, its last "
                "archived step; later steps are not counted and will be trained again"
            )
        yield HOW_TO_START


def restore_run(
    config: Config,
    folder: Path,
    keys: Path | None = None,
    old_tape: Literal["refuse", "replace", "continue"] = "refuse",
    show_progress: ShowProgress = progress,
) -> Iterator[str]:
    """Restore the run and yield the lines of a report.

    `folder` contains run.toml and possibly a recording; `keys` is the run's key folder.
    `old_tape` says what to do with a tape that the server still has.
    """
    endpoint = config.here.nats_endpoint
    learners = list[Identity]()
    if keys is not None:
        endpoint = operator_endpoint(config, keys)
        learners = roster_learners(keys, config.run.name)
    if old_tape == "continue":
        yield from asyncio.run(give_up_run(config, endpoint, learners))
    else:
        replace = old_tape == "replace"
        summary = asyncio.run(restore(config, endpoint, learners, replace, show_progress))
        yield from summary.describe(time.time())
    yield from _rename_recording(folder / "run.tape")
    if config.here.nats_key is not None and keys is None and not AccessFolder(folder).exists():
        yield "create the learners' consumers with `decodiloco keys RUN.toml --out DIR --apply`"


def _rename_recording(recording: Path) -> Iterator[str]:
    """Rename an existing recording, so that a new one does not overwrite the lost events."""
    if not recording.is_file():
        return
    names = (recording.with_name(f"run.before-{number}.tape") for number in count(1))
    renamed = next(name for name in names if not name.exists())
    try:
        recording.rename(renamed)
    except OSError as error:
        raise TransientError(
            f"the run is restored, but {recording} cannot be renamed ({error.strerror}); "
            "rename it yourself, since it may contain the lost events"
        ) from None
    yield (
        f"renamed {recording} to {renamed.name}; it may contain the lost events. To continue from "
        f"its end instead: decodiloco fork {quote(str(renamed))} --name NAME"
    )


async def restore(
    config: Config,
    endpoint: str,
    learners: Sequence[Identity],
    replace: bool = False,
    show_progress: ShowProgress = progress,
) -> ArchiveSummary:
    """Recreates a run's tape on the NATS server from its archive, and summarizes the result.

    It also creates consumers for `learners`, and resumes an interrupted restore.

    `endpoint` is the NATS address, with the operator's key if the run uses keys. Raises
    SegmentCorrupt for a gap, a fork or an altered segment; ConfigDiffers if the run was created
    with other settings; BlobMissing if no state can be rebuilt; TransientError if there is no
    archive; and StreamExists if the server already has events of this run; with `replace`,
    unarchived ones.
    """
    from streams.nats import restore
    from streams.nats.connection import connect  # the NATS client loads only where it is used
    from streams.nats.provision import provision_consumers

    run = config.run
    async with AsyncExitStack() as stack:
        here = config.here
        store = await stack.enter_async_context(opened_store(here.store, here.store_endpoint))
        archive = stack.enter_context(closing(FetchedArchive(store, run.name)))
        summary = await asyncio.to_thread(check_archive, config, archive, show_progress)
        connection = await stack.enter_async_context(await connect(endpoint, "restore"))
        tape = connection.tape(run.name)
        position = summary.chain.position
        if replace:
            await _check_same_history(tape, archive)
            archived = (summary.whole or summary).chain.position
            await restore.delete_tape(connection, run.name, archived)
        restored = await restore.begin_restore(connection, run.name, summary.replicas)
        if summary.whole is not None:  # the archive goes on beyond what the store can resume
            await asyncio.to_thread(cut_archive, store, run.name, position)
        with show_progress("writing the tape") as report_progress:
            await append_missing(tape, archive, restored, position, report_progress)
        await asyncio.to_thread(_check_not_grown, store, summary.chain)
        # The note tells later checks that the blobs of lost events do not mean a lagging tape.
        await asyncio.to_thread(write_note, store, run.name, position, summary.round)
        await restore.delete_old_inboxes(connection, run.name, summary.inboxes)
        await restore.end_restore(connection, run.name, run.regions, summary.replicas)
        for identity in learners:  # after the mirrors, to which they may belong
            await provision_consumers(connection, identity)
    return summary


def check_archive(
    config: Config, archive: FetchedArchive, show_progress: ShowProgress = progress
) -> ArchiveSummary:
    """Fetches and verifies the whole archive, and checks that it belongs to the configured run.

    The summary ends at the newest position from which the store lets the run continue.
    """
    run = archive.run
    store = archive.store
    summary = ArchiveSummary(Chain(run))
    with show_progress("fetching the archive") as report_progress:
        for record in archive.fetch(report_progress):
            summary.add(record)
            if record.position == 1:
                summary.replicas = _check_opening(config, store, record).tape_replicas
    if not summary.chain.position:
        raise TransientError(
            f"run {run} has no archive in {store.url}, so it cannot be restored; "
            "check here.store and the run's name. "
            "`decodiloco archive` must run while the tape still exists"
        )
    assert summary.opened is not None
    opening = read_opening(store, summary.opened)
    with show_progress("rebuilding") as report_progress:
        point = find_resume_point(store, opening, archive.records, report_progress)
    if not point.cause:  # nothing is missing, so the run resumes at the archive's end
        return summary
    earlier = ArchiveSummary(
        Chain(run), replicas=summary.replicas, whole=summary, cause=point.cause
    )
    for record in islice(archive.records(), point.position):
        earlier.add(record)
    return earlier


def cut_archive(store: BlobStore, run: str, position: int) -> None:
    """Moves the events after a position out of the archive, which at no moment has a gap."""
    for name in reversed(list_segments(store, run)):
        if name.first_position + RECORDS_MAX <= position:  # even a full segment ends before it
            return
        segment = read_segment(store, run, name)
        if segment.last <= position:
            continue
        kept = [record for record in segment.records if record.position <= position]
        if kept:
            key, payload = encode_archive_segment(segment.before, kept)
            store.put(key, [payload])
        set_segment_aside(store, run, name.key)


async def append_missing(
    tape: Tape, archive: FetchedArchive, restored: int, last: int, report_progress: ReportProgress
) -> None:
    """Appends the archive's records up to position `last` to the tape.

    An interrupted restore has already written the first `restored`; those are only compared.
    """
    records = islice(archive.records(), last)
    while batch := await asyncio.to_thread(_next_batch, records):
        existing = [record for record in batch if record.position <= restored]
        if existing:
            await _check_same_event(tape, existing[-1])
        missing = batch[len(existing) :]
        if missing:
            outcome = await append_confirmed(tape, missing)
            if not isinstance(outcome, Appended):
                raise Disagreement(
                    f"run {tape.run}: another process wrote to the tape during the restore "
                    f"({outcome.why}); stop every syncer, delete its stream, and restore again"
                )
        report_progress(batch[-1].position, last)
    if restored > last:
        raise Disagreement(
            f"run {tape.run}: the stream has {restored} events, the archive {last}; "
            "delete the stream and restore again"
        )


def _check_not_grown(store: BlobStore, checked: Chain) -> None:
    """Raises SegmentCorrupt if an archiver has added events since the archive was checked."""
    end = find_archive_end(store, checked.run)
    if end.position > checked.position:
        raise SegmentCorrupt(
            f"the archive of run {checked.run} ended at position {checked.position} when it was "
            f"checked and at {end.position} when it was restored: stop `decodiloco archive`, and "
            "restore again"
        )


async def _check_same_history(tape: Tape, archive: FetchedArchive) -> None:
    """Raises StreamExists if the archive has another record in place of the tape's last one."""
    last = await last_position(tape)
    try:
        existing = await tape.read(last - 1, 1) if last else []
    except Corrupt:  # a damaged tape is there to be replaced
        return
    if not existing:
        return
    archived = await asyncio.to_thread(_next_batch, archive.records(last - 1))
    if archived and archived[0].digest != existing[0].digest:
        store = archive.store
        raise StreamExists(
            f"run {tape.run}: the tape and the archive in {store.url} differ at position {last}, "
            "so the tape is not replaced: it may be another run of that name. Check here.nats and "
            f"here.store, or give the tape up with `nats stream rm {tape_stream(tape.run)}`"
        )


async def _check_same_event(tape: Tape, record: Envelope) -> None:
    """Raises Disagreement unless the tape has this very record at its position."""
    existing = await tape.read(record.position - 1, 1)
    if not existing or existing[0].digest != record.digest:
        raise Disagreement(
            f"run {tape.run}: the partly restored stream differs from the archive at "
            f"position {record.position}; delete the stream and restore again"
        )


def _next_batch(records: Iterator[Envelope]) -> list[Envelope]:
    return list(islice(records, BATCH_MAX))


def _check_opening(config: Config, store: BlobStore, first: Envelope) -> RunConfig:
    """The run's settings, after checking that the archive's first record fits the config."""
    opened = first.event
    run = config.run
    if not isinstance(opened, RunOpened) or opened.run != run.name:
        raise SegmentCorrupt(f"the archive of run {run.name} does not begin with RunOpened")
    if opened.config_digest == run.digest:
        return run
    key = opening_key(run.name, opened.opening)
    opening = decode_opening(read_small(store, key, opened.opening), opened.opening)
    return resolve_config(config, opening.run).run
