"""Replaces a learner's deltas with well-formed but wrong blobs just before they are offered."""

from __future__ import annotations

import asyncio

import numpy as np
import numpy.typing as npt

from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.tensors import encode_tensors, read_tensors
from decodiloco.store.keys import key_of_offer
from streams.events import DeltaOffered, LearnerMessage
from streams.inbox import Inbox

TIMES = 1000.0

Arrays = dict[str, npt.NDArray[np.float32]]


class PoisonedInbox:
    """An inbox that poisons every offered delta, identically on each retry."""

    def __init__(self, inbox: Inbox, store: BlobStore, poison: str) -> None:
        self._inbox = inbox
        self._store = store
        self._poison = poison

    def __getattr__(self, name: str):
        return getattr(self._inbox, name)

    async def send(self, message: LearnerMessage) -> int:
        if isinstance(message, DeltaOffered):
            message = await asyncio.to_thread(self._exchanged, message)
        return await self._inbox.send(message)

    def _exchanged(self, message: DeltaOffered) -> DeltaOffered:
        honest = read_tensors(self._store, key_of_offer(self.run, message), message.manifest)
        made = encode_tensors(poisoned(honest, self._poison), message.manifest.codec, squares=True)
        forged = message.model_copy(update={"manifest": made.manifest})
        self._store.put(key_of_offer(self.run, forged), made.parts)
        return forged


def poisoned(delta: Arrays, poison: str) -> Arrays:
    """A delta with a NaN in each tensor, of a thousand times its norm, or of other shapes."""
    if poison == "nan":
        corrupted = {name: array.copy() for name, array in delta.items()}
        for array in corrupted.values():
            array.reshape(-1)[0] = np.nan
        return corrupted
    if poison == "huge":
        return {name: np.float32(TIMES) * array for name, array in delta.items()}
    return {name: array.reshape(-1)[:-1].copy() for name, array in delta.items()}
