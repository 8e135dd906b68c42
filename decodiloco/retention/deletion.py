"""The only code that deletes a run's blobs. It can be interrupted and repeated.

Before it deletes, it reads back and repairs the versions that must outlast the deletion, and
archives the tape up to the event that allows it. A tape that is restored from the archive therefore
never needs a deleted blob, however far the archiver lags.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import NamedTuple

from decodiloco.connect.archiver import ArchiveGuard
from decodiloco.connect.backends import Backends
from decodiloco.connect.run_connection import read_events
from decodiloco.connect.tape_cache import InThread
from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.merge.merge_inputs import MergeInputs
from decodiloco.merge.order import VersionName
from decodiloco.merge.versions import FindInputs
from decodiloco.protocol.inputs_from_tape import recorded_inputs
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.state import RunState
from decodiloco.protocol.stored_versions import stored_of
from decodiloco.retention.read_back import ReadBack
from decodiloco.store.blobs import delete_all
from streams.events import FragmentMerged

TAPE_INPUTS_MAX = 1000  # of a fragment, taken from the tape; a chain has 32 by default


class Deletion(NamedTuple):
    """Blobs to delete, which the event at `allowed_at` or an earlier one has let go.

    `exposed` are the kept versions that these blobs could repair. They must not rest on the
    `superseded` blobs either, which a later deletion takes.
    """

    keys: Sequence[str]
    allowed_at: int
    exposed: Sequence[VersionName] = ()
    superseded: Collection[str] = ()


class Deleter:
    """Deletes for one writer of the tape. `check` is called before each request, and may raise."""

    def __init__(
        self,
        backends: Backends,
        in_thread: InThread = asyncio.to_thread,
        check: Callable[[], None] = lambda: None,
    ) -> None:
        self.read_back = ReadBack(backends.store, backends.host)
        self._tape = backends.tape
        self._store = backends.store
        self._log = backends.host.logger("syncer")
        self._archive = ArchiveGuard(backends.tape, backends.store)
        self._in_thread = in_thread
        self._check = check

    async def delete(self, state: RunState, deletion: Deletion) -> None:
        """Deletes the blobs, except those that a damaged version cannot do without.

        Raises as `secure` does, and the errors of store and tape.
        """
        try:
            spared = await self.secure(state, deletion)
        finally:
            self.read_back.forget()
        await self._archive.cover(deletion.allowed_at, state.position)
        keys = [key for key in deletion.keys if key not in spared]
        await self._in_thread(partial(delete_all, self._store, keys, self._check))

    async def secure(
        self, state: RunState, deletion: Deletion, may_lose_older: bool = True
    ) -> set[str]:
        """Reads back and repairs the exposed versions. Returns the keys that must stay for them.

        Raises BlobMissing or BlobCorrupt for one that is lost already, since older ones may then be
        all that is left. With `may_lose_older`, it only warns if a newer version is stored.
        """
        if not deletion.exposed:
            return set()
        going = {*deletion.keys, *deletion.superseded}
        breaks = await self._in_thread(partial(self.read_back.find_breaks, deletion.exposed, going))
        spared: set[str] = set()
        for version, broken in zip(deletion.exposed, breaks, strict=True):
            if broken is None:
                continue
            spared.update(key for key, _ in (*broken.whole_blobs, *version.whole_blobs))
            try:
                await self._repair(state, version, broken)
            except (BlobMissing, BlobCorrupt) as error:
                newest = stored_of(state, version.fragment).newest
                has_successor = newest is not None and newest.version > version.version
                if not (may_lose_older and has_successor):
                    raise
                self._log.warning("an older kept state is lost", error=str(error))
        return spared

    async def _repair(self, state: RunState, version: VersionName, broken: VersionName) -> None:
        repair = partial(self.read_back.repair, version, broken)
        try:
            await self._in_thread(partial(repair, None))
        except BlobMissing, BlobCorrupt:
            # A report may be damaged, or too old to have the inputs. This reads the whole tape.
            await self._in_thread(partial(repair, await self._inputs_up_to(state, version)))

    async def _inputs_up_to(self, state: RunState, version: VersionName) -> FindInputs:
        """The inputs of the merges that made this version and those before it, from the tape."""
        inputs: dict[int, MergeInputs] = {}
        before = initial_state(state.opening)
        async for envelope in read_events(self._tape, state.position):
            event = envelope.event
            if isinstance(event, FragmentMerged) and event.fragment == version.fragment:
                inputs[event.version] = recorded_inputs(before, event)
                inputs.pop(event.version - TAPE_INPUTS_MAX, None)
                if event.version == version.version:
                    break
            before = fold(before, envelope)

        def find(wanted: VersionName) -> MergeInputs:
            if wanted.version not in inputs:
                raise BlobMissing(f"run {state.run}: {wanted} is not stored, and has no recipe")
            return inputs[wanted.version]

        return find
