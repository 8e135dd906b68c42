"""`decodiloco retain --shrink`: keeps only the final, best and pinned states of a finished run.

It does what a leader does, by the same jobs: it stores a snapshot, raises the horizon to it, and
deletes the blobs before it. If it is interrupted, the same command continues.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from decodiloco.config import RetentionConfig
from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.launch.config import folder_store
from decodiloco.launch.folder import existing_summary, folder_bytes, write_summary
from decodiloco.launch.replay_tools import ReplayTools
from decodiloco.merge.storing import store_version
from decodiloco.merge.versions import VersionReader
from decodiloco.operate.last_writer import WRITER, LastWriter, finished_config, with_last_writer
from decodiloco.process.logs import get_logger
from decodiloco.process.units import format_size
from decodiloco.protocol.snapshot import encode_state
from decodiloco.protocol.stored_versions import version_stored
from decodiloco.retention.inventory import Inventory, Release
from decodiloco.retention.jobs import RetentionJobs
from decodiloco.retention.plan import merges_of_state, plan_horizon
from decodiloco.retention.states import describe_ranges
from decodiloco.store.blobs import put_small
from decodiloco.store.keys import snapshot_key
from streams.address import strip_credentials
from streams.errors import Failure, UsageError
from streams.events import SnapshotStored, StoreSwept

States = list[tuple[int, int]]  # the first and the last merge of each stretch


class Shrunk(NamedTuple):
    """The fields are `--json` keys. `repaired` are the blobs that were missing or damaged."""

    dir: str
    folder_bytes_before: int
    folder_bytes: int
    states: States
    repaired: list[str]

    def __str__(self) -> str:
        before = format_size(self.folder_bytes_before)
        lines = [f"stored {key} anew, since a blob was missing or damaged" for key in self.repaired]
        lines.append(f"{self.dir} took {before} and now takes {format_size(self.folder_bytes)}")
        lines.append(f"states to fork or export, by merge: {describe_ranges(self.states)}")
        return "\n".join(lines)


def shrink_folder(folder: Path, replay: ReplayTools) -> Shrunk:
    """Deletes all but the final, best and pinned states of the finished run in this folder.

    Raises UsageError unless it is the folder of a finished run that may delete. Raises BlobMissing,
    and deletes nothing, if a state that would stay cannot be rebuilt.
    """
    config = finished_config(folder)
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
    summary = existing_summary(folder) or {}
    bytes_before = folder_bytes(folder)

    async def shrink(writer: LastWriter) -> tuple[States, list[str]]:
        """Returns the states that stay, and the keys of the blobs that were repaired."""

        async def announce(states: States) -> None:
            """Updates run.tape and the summary, from which other commands offer the states."""
            await replay.record(writer.backends.tape, folder / "run.tape", get_logger(WRITER).info)
            write_summary(folder, summary | {"states": states})

        shrinking = Shrinking(writer, announce)
        await shrinking.run()
        inventory = await shrinking.inventory()
        return inventory.states.ranges(), shrinking.repaired

    states, repaired = with_last_writer(folder, config, replay, shrink)
    return Shrunk(str(folder), bytes_before, folder_bytes(folder), states, repaired)


class Shrinking:
    """Raises the horizon of a closed run to the end of its tape.

    `announce` gets the states that stay, before any other is deleted.
    """

    def __init__(self, writer: LastWriter, announce: Callable[[States], Awaitable[None]]) -> None:
        self._announce = announce
        self._writer = writer
        self._store = writer.backends.store
        self._jobs = RetentionJobs(writer.backends)
        self.repaired = self._jobs.deleter.read_back.repaired

    async def run(self) -> None:
        """Checks that the states to keep are intact, and only then deletes the others."""
        if not self._writer.state.keep_merges:
            raise UsageError(f"run {self._writer.state.run} keeps everything, by keep_merges = 0")
        merges_to_keep = await self._merges_to_keep()
        retention = self._writer.state.config.retention
        retention = retention.model_copy(update={"states_mb": 0, "pins": tuple(merges_to_keep)})
        kept = await self._kept_at_end(retention)
        await self._check_intact(merges_to_keep, kept)
        await self._store_kept_versions(kept)
        # Deletion advances from snapshot to snapshot, and only so many can wait. So use those up,
        # and then add one at the tape's end.
        await self._delete_up_to_snapshots(retention)
        await self._store_snapshot()
        await self._delete_up_to_snapshots(retention)

    async def inventory(self) -> Inventory:
        return await self._jobs.inventory_at(self._writer.state)

    async def _merges_to_keep(self) -> list[int]:
        """The final, the best and the pinned merges, as far as their states are still kept."""
        state = self._writer.state
        inventory = await self.inventory()
        best = inventory.best().kept
        merges = [state.step]
        if best:
            merges.append(best.step)
        merges += state.config.retention.pins
        return [merge for merge in dict.fromkeys(merges) if inventory.states.has(merge)]

    async def _kept_at_end(self, retention: RetentionConfig) -> tuple[int, ...]:
        """The positions of the events whose blobs stay when the horizon is at the tape's end."""
        state = self._writer.state
        inventory = await self.inventory()
        fragments = len(state.fragments)
        return plan_horizon(inventory, state.position, (), retention, fragments, state.step)

    async def _check_intact(self, merges: list[int], kept: tuple[int, ...]) -> None:
        """Checks that the states at these `merges` can be rebuilt without the blobs to be deleted.

        `kept` are the tape positions of the events whose blobs stay. Raises BlobMissing for a
        damaged state.
        """
        state = self._writer.state
        inventory = await self.inventory()
        # The blobs to delete, with those that an interrupted deletion has left.
        keys = [*inventory.released().keys, *inventory.release_by(state.position, kept).keys]
        for merge in merges:
            release = Release(keys, merges_of_state(inventory, merge))
            deletion = await self._jobs.deletion_of(state, release)
            try:
                await self._jobs.deleter.secure(state, deletion, may_lose_older=False)
            except (BlobMissing, BlobCorrupt) as error:
                is_pinned = merge in state.config.retention.pins
                other_way = f"--unpin {merge}" if is_pinned else "export the models that you need"
                raise BlobMissing(
                    f"nothing was deleted, since the state at merge {merge} is damaged: {error}. "
                    f"Copy the blob back, or {other_way}"
                ) from None

    async def _store_kept_versions(self, kept: tuple[int, ...]) -> None:
        """Stores each remaining version of a fragment whole, where that saves space.

        Otherwise the deltas that rebuild it would have to stay. `kept` are the tape positions of
        the events whose blobs stay.
        """
        versions = VersionReader(self._store)
        earlier: list[int] = []
        for position in kept:
            inventory = await self.inventory()
            merge = inventory.merges.get(position)
            if merge is None:
                continue
            bytes_before = inventory.bytes_to_keep(earlier)
            earlier.append(position)
            added_bytes = inventory.bytes_to_keep(earlier) - bytes_before
            if merge.stored_at or added_bytes <= merge.version_bytes:
                continue
            version = await self._jobs.version_at(position)
            name = self._writer.state.version_name(merge.fragment, version)
            try:
                await asyncio.to_thread(store_version, name, versions)
            except Failure as error:  # as on a full disk; it only saves further space
                get_logger(WRITER).warning(f"keeping the deltas of {name}", error=str(error))
                continue
            await self._writer.append(version_stored(self._writer.state, merge.fragment, version))

    async def _store_snapshot(self) -> None:
        state = self._writer.state
        key_of = partial(snapshot_key, state.run, state.position)
        manifest = put_small(self._store, key_of, encode_state(state))
        await self._writer.append(SnapshotStored(position=state.position, manifest=manifest))

    async def _delete_up_to_snapshots(self, retention: RetentionConfig) -> None:
        """Deletes the blobs that are not retained, up to each waiting snapshot in turn.

        The horizon is the tape position before which blobs may go. Each round records a new horizon
        at the next snapshot, and then sweeps: it deletes the blobs, and records that.
        """
        while True:
            state = self._writer.state
            horizon = state.retention.horizon
            if horizon is not None and not horizon.swept:
                # Announce first, so that no command offers a deleted state if this one is killed.
                inventory = await self.inventory()
                await self._announce(inventory.states.ranges())
                blobs, size_bytes = await self._jobs.sweep(state)
                swept = StoreSwept(position=horizon.position, blobs=blobs, bytes=size_bytes)
                await self._writer.append(swept)
            elif state.retention.next is not None:
                await self._writer.append(await self._jobs.raise_horizon(state, retention))
            else:
                return
