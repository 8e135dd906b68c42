"""Shows where a process that has a snapshot of its fold begins to read the tape."""

from typing import Any

from decodiloco.connect.cache_file import decode_saved
from streams.memory import MemoryTape


class WatchedTape:
    """A view of a tape that notes after which positions it is followed, or read in batches."""

    def __init__(self, tape: MemoryTape):
        self._tape = tape
        self.followed_after = []
        self.read_after = []

    def __getattr__(self, name):
        return getattr(self._tape, name)

    async def read(self, after, limit):
        if limit > 1:
            self.read_after.append(after)
        return await self._tape.read(after, limit)

    def follow(self, after, learner=None):
        self.followed_after.append(after)
        return self._tape.follow(after, learner)


def saved_positions(folder):
    """The position of each snapshot below this folder."""
    files = sorted(folder.rglob("[!.]*snapshot"))
    return [decode_saved(each.read_bytes(), tuple[int, bytes, Any])[0] for each in files]
