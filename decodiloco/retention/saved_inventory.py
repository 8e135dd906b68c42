"""The inventory in a file on this machine, from which its next leader continues."""

from __future__ import annotations

from functools import partial

from decodiloco.connect.backends import Backends
from decodiloco.connect.cache_file import from_plain
from decodiloco.connect.tape_cache import Folded, InThread, TapeCache, cache_path
from decodiloco.protocol.state import RunState
from decodiloco.retention.inventory import Inventory
from streams.envelope import Envelope


class SavedInventory:
    """Does nothing for backends without a cache folder."""

    def __init__(self, backends: Backends, in_thread: InThread) -> None:
        self._backends = backends
        self._in_thread = in_thread
        self._cache: TapeCache[Inventory] | None = None

    async def resume(self, state: RunState) -> Inventory:
        """The saved inventory if it is of this state or an earlier one, otherwise an empty one."""
        cache = await self._open(state)
        saved = await cache.resume(self._backends.tape, self._in_thread) if cache else None
        if saved and saved.position <= state.position:
            return saved.value
        return Inventory(state.run, state.config.retention.checkpoints_kept, state.opening.step)

    async def save_if_due(self, inventory: Inventory, last: Envelope) -> None:
        """`last` is the newest record in the inventory."""
        if self._cache and self._cache.is_due(last.position):
            await self._cache.save(Folded(last.position, last.digest, inventory), self._in_thread)

    async def remove(self, state: RunState) -> None:
        if cache := await self._open(state):
            await self._in_thread(cache.file.remove)

    async def _open(self, state: RunState) -> TapeCache[Inventory] | None:
        # What the inventory holds depends on this setting too.
        name = f"inventory-{state.config.retention.checkpoints_kept}"
        if self._cache is None and (path := await cache_path(self._backends, name)):
            note = self._backends.host.logger("syncer").info
            self._cache = TapeCache(path, partial(from_plain, Inventory), note)
        return self._cache
