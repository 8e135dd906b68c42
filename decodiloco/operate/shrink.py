"""`decodiloco retain --shrink`: deletes what a finished run needs for neither `export` nor `fork`.

No syncer serves a finished run, so this takes over as the tape's last writer and does what a leader
does: it stores a snapshot, raises the horizon to it, and sweeps. So every reader of the tape knows
what is gone. If it is interrupted, the same command continues.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from decodiloco.config import Config
from decodiloco.connect.backends import Backends, open_backends
from decodiloco.connect.tape_check import check_tape
from decodiloco.health.problems import format_size
from decodiloco.launch.config import folder_store
from decodiloco.launch.folder import existing_config, folder_bytes, lock_folder
from decodiloco.launch.logs import append_entry
from decodiloco.launch.replay_tools import ReplayTools
from decodiloco.launch.servers import running_nats
from decodiloco.launch.tape_copies import TapeCopies
from decodiloco.merge.self_test import self_test
from decodiloco.merge.storing import store_version
from decodiloco.merge.versions import VersionReader
from decodiloco.process.logs import diverted_logging, get_logger
from decodiloco.protocol.draft_events import EventDraft, TapeWriter, compose_batch
from decodiloco.protocol.machine import fold
from decodiloco.protocol.rounds import version_made_by
from decodiloco.protocol.snapshot import encode_state
from decodiloco.protocol.state import Horizon, RunState
from decodiloco.protocol.stored_versions import version_stored
from decodiloco.store.blobs import put_small
from decodiloco.store.keys import manifests_of, snapshot_key
from decodiloco.store.run.retention import OlderStates, RetainedVersions, positions_kept
from decodiloco.store.run.sweep import read_blob_events
from decodiloco.syncer.follower import catch_up
from decodiloco.syncer.retention_jobs import RetentionJobs
from decodiloco.syncer.service import fingerprint
from decodiloco.syncer.stored_states import read_snapshot
from streams.address import strip_credentials
from streams.errors import Failure, TransientError, UsageError
from streams.events import (
    Event,
    FragmentMerged,
    HorizonRaised,
    SnapshotStored,
    StoreSwept,
    SyncerTookOver,
)
from streams.tape import Appended, append_confirmed

WRITER = "shrink"


class Shrunk(NamedTuple):
    """The fields are `--json` keys."""

    dir: str
    folder_bytes_before: int
    folder_bytes: int

    def __str__(self) -> str:
        before, after = map(format_size, (self.folder_bytes_before, self.folder_bytes))
        return f"{self.dir} took {before} and now takes {after}; export and fork still work"


def shrink_folder(folder: Path, replay: ReplayTools) -> Shrunk:
    """Raises UsageError unless it is the folder of a finished run that may delete."""
    config = existing_config(folder) if (folder / "summary.json").is_file() else None
    if config is None:
        raise UsageError(
            f"{folder} is not the folder of a run that `up` has finished; a live run keeps less "
            "with --budget-mb"
        )
    if config.here.store != folder_store(folder):
        raise UsageError(
            f"the run in {folder} has its store at {strip_credentials(config.here.store)}, and "
            "only a store in the run's own folder is shrunk"
        )
    with lock_folder(folder), diverted_logging(partial(append_entry, folder / "logs/up.log")):
        before = folder_bytes(folder)
        asyncio.run(_shrink(folder, config, replay))
        return Shrunk(str(folder), before, folder_bytes(folder))


async def _shrink(folder: Path, config: Config, replay: ReplayTools) -> None:
    note = get_logger(WRITER).info
    async with AsyncExitStack() as stack:
        served, _ = await stack.enter_async_context(running_nats(folder, config, None, note))
        backends = await stack.enter_async_context(await open_backends(served, WRITER))
        await check_tape(backends, may_read_archive=True)
        writer = _LastWriter(backends, await catch_up(backends))
        if not writer.state.keep_merges:
            raise UsageError(f"run {served.run.name} keeps everything, by keep_merges = 0")
        try:
            await writer.raise_horizon_to_end()
        finally:
            await TapeCopies(backends, folder, replay, note).finish(must_be_whole=True)


class _LastWriter:
    def __init__(self, backends: Backends, state: RunState) -> None:
        assert state.closed is not None, "a run with a summary is closed"
        self.state = state
        self._backends = backends
        self._jobs = RetentionJobs(backends)
        self._writer = TapeWriter(WRITER, state.fence + 1)

    async def raise_horizon_to_end(self) -> None:
        await self._append(
            SyncerTookOver(
                syncer=WRITER,
                fence=self._writer.fence,
                rules=self.state.rules,
                self_test=self_test(),
                fingerprint=fingerprint(),
            )
        )
        await self._store_kept_versions()
        await self._finish_pending()  # the state has room for only so many next horizons
        state = self.state
        key = partial(snapshot_key, state.run, state.position)
        manifest = put_small(self._backends.store, key, encode_state(state))
        await self._append(SnapshotStored(position=state.position, manifest=manifest))
        await self._finish_pending()

    async def _finish_pending(self) -> None:
        """Sweeps the last horizon if that was interrupted, then raises and sweeps the next one."""
        if (horizon := self.state.retention.horizon) and not horizon.swept:
            await self._sweep(horizon)
        if snapshot := self.state.retention.next:
            store, opening = self._backends.store, self.state.opening
            then = read_snapshot(store, opening, snapshot.position, snapshot.manifest)
            kept = await self._kept_below(then)
            await self._append(
                HorizonRaised(position=snapshot.position, snapshot=snapshot.manifest, kept=kept)
            )
            await self._finish_pending()

    async def _store_kept_versions(self) -> None:
        """Stores a kept version whole where the blobs that would rebuild it take more."""
        kept = await self._kept_below(self.state)
        versions = VersionReader(self._backends.store)
        earlier: list[int] = []
        for position, event in await read_blob_events(self._backends.tape, kept, 0, 0):
            if not isinstance(event, FragmentMerged) or event.stored == "whole":
                continue
            bytes_to_keep = (await self._jobs.inventory_at(self.state)).bytes_to_keep
            added_bytes = bytes_to_keep([*earlier, position]) - bytes_to_keep(earlier)
            earlier.append(position)
            version = version_made_by(event)
            if added_bytes > sum(each.bytes for each in manifests_of(event) if each):
                name = self.state.version_name(event.fragment, version)
                try:
                    await asyncio.to_thread(store_version, name, versions)
                except Failure as error:  # as on a full disk; it only saves further space
                    get_logger(WRITER).warning(f"keeping the deltas of {name}", error=str(error))
                    continue
                await self._append(version_stored(self.state, event.fragment, version))

    async def _kept_below(self, then: RunState) -> tuple[int, ...]:
        """What any horizon needs, and of the older states only the pinned ones and the best."""
        state, at, retention = self.state, then.position, self.state.config.retention
        events = await self._jobs.events_up_to(state, at)
        retained = RetainedVersions(frozenset(then.offers), then.versions, state.versions)
        best = state.retention.best[:1] if state.retention.best else ()
        least = retention.model_copy(update={"states_mb": 0, "pins": (*retention.pins, *best)})
        older = OlderStates(events, at, state.opening.versions)
        return older.added_to(positions_kept(events, at, retained), least, None, state.step)

    async def _sweep(self, horizon: Horizon) -> None:
        blobs, size = await self._jobs.sweep(self.state)
        await self._append(StoreSwept(position=horizon.position, blobs=blobs, bytes=size))

    async def _append(self, event: Event) -> None:
        batch = compose_batch(self.state, [EventDraft(lambda _: event)], self._writer, time.time())
        if not isinstance(await append_confirmed(self._backends.tape, batch), Appended):
            raise TransientError(f"run {self.state.run}: a syncer is still running; stop it first")
        self.state = fold(self.state, batch[0])
