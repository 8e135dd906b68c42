"""How much of the host's disk a guest may fill. Use is counted on the disk, so restarts keep it."""

from __future__ import annotations

import asyncio
import math
import os
import re
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from decodiloco.process.logs import get_logger
from decodiloco.process.units import format_size
from decodiloco.retention.budget import free_bytes
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.keys import prefixes_of
from decodiloco.store.run.opening import Opening
from decodiloco.store.run.policies import writable_prefixes
from decodiloco.store.run.stored_opening import find_opening
from streams.access.permissions import Identity
from streams.errors import TransientError

BASE_BYTES = 256 * 2**20  # of the quota and of the reserve, whatever the model
ENTRY_BYTES = 4096  # what a file or a folder takes besides its content
HEADER_BYTES = 64 * 1024
CHECKPOINT_MODELS = 4  # a checkpoint's size in float32 models; Adam takes 2, and a residual 1
SPARE_CHECKPOINTS = 6  # under way, waiting to be deleted, or of a larger optimizer
STATISTICS_BYTES_MAX = 2**20  # of each cycle, for BatchNorm statistics
MERGED_MODELS = 3  # what storing each fragment whole writes: parameters, momentum and residual
_VERSION = re.compile(r"/f\d+/\d+-")  # in the keys of a version's parameters and of its patch


class NoRoom(TransientError):
    """A guest's quota is used up, or the disk is down to its reserve."""


def quota_bytes(opening: Opening | None, versions: int) -> float:
    """For a store with this many versions, so it follows retention.

    Each version allows two deltas in float32, statistics, and the checkpoints kept beside it.
    """
    if opening is None:
        return BASE_BYTES
    run, model = opening.run, _model_bytes(opening)
    checkpoint, kept = CHECKPOINT_MODELS * model, run.retention.checkpoints_kept
    cycle = 2 * model + min(model, STATISTICS_BYTES_MAX) + (0 if kept else checkpoint)
    if run.training.checkpoint_steps is not None:  # each goes to the store, at most one a merge
        if run.retention.keep_checkpoints == 0:  # or any number
            return math.inf
        cycle += run.fragments * checkpoint
    fixed = BASE_BYTES + (kept + SPARE_CHECKPOINTS) * checkpoint
    return fixed + cycle * versions / run.fragments


def reserve_bytes(opening: Opening | None) -> int:
    """The free space that only merges may take."""
    return BASE_BYTES + (MERGED_MODELS * _model_bytes(opening) if opening else 0)


@dataclass(slots=True)
class _Account:
    """`free_bytes` is as of the last count, less what was granted since."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    free_bytes: float = 0
    writing_bytes: int = 0
    is_refused: bool = False


class Quotas:
    """The accounts of a run's guests. A guest's files are counted again before it is refused."""

    def __init__(self, store: LocalStore) -> None:
        self._store = store
        self._opening: Opening | None = None
        self._accounts: defaultdict[str, _Account] = defaultdict(_Account)

    @asynccontextmanager
    async def room_for(self, guest: Identity, key: str, size_bytes: int) -> AsyncIterator[None]:
        """Write within it. Raises NoRoom, and logs the first of a series."""
        account, size_bytes = self._accounts[guest.id], size_bytes + ENTRY_BYTES * key.count("/")
        async with account.lock:
            writing_bytes = sum(each.writing_bytes for each in self._accounts.values())
            why = await asyncio.to_thread(self._refusal, guest, size_bytes, writing_bytes)
            if why and not account.is_refused:
                get_logger("gateway").warning("rejecting uploads", guest=guest.id, reason=why)
            account.is_refused = bool(why)
            if why:
                raise NoRoom(why)
            account.free_bytes -= size_bytes
            account.writing_bytes += size_bytes
        try:
            yield
        finally:
            account.writing_bytes -= size_bytes

    def _refusal(self, guest: Identity, size_bytes: int, writing_bytes: int) -> str:
        store, account = self._store, self._accounts[guest.id]
        opening = self._opening = self._opening or find_opening(store, guest.run)
        if size_bytes > account.free_bytes:
            used = account.writing_bytes  # first: a write that ends meanwhile must not be missed
            used += sum(bytes_in(store.folder / each) for each in writable_prefixes(guest))
            merged = map(_VERSION.search, store.keys(prefixes_of(guest.run)["global"]))
            quota = quota_bytes(opening, len({each[0] for each in merged if each}))
            account.free_bytes = quota - used
            if size_bytes > account.free_bytes:
                return (
                    f"the quota of {guest.id} is full: it has {format_size(used)} of "
                    f"{format_size(quota)} on the host's disk, more than training needs"
                )
        if free_bytes(store.folder) - writing_bytes - size_bytes < (
            reserve := reserve_bytes(opening)
        ):
            return (
                f"the host's disk is full: it keeps its last {format_size(reserve)} for merges, "
                f"and takes nothing from {guest.id} until space is freed there"
            )
        return ""


def _model_bytes(opening: Opening) -> int:
    layout = opening.layout
    return sum(4 * layout.elements(each) + HEADER_BYTES for each in range(layout.fragments))


def bytes_in(top: Path) -> int:
    """With unfinished uploads. Retention may delete meanwhile."""
    total = 0
    for folder, folders, files in os.walk(top):
        total += ENTRY_BYTES * (len(folders) + len(files))
        for name in files:
            with suppress(FileNotFoundError):
                total += Path(folder, name).stat().st_size
    return total
