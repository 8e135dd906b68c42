"""The blobs that a copy of a run may leave out.

From rules 6 on, the tape, the initial weights and the deltas are the whole record. A run never
deletes a report, so a store without any is such a copy. In any other, a missing blob is a loss.
"""

from __future__ import annotations

from collections.abc import Callable

from replay.errors import BlobGone


class AbsentBlobs:
    """Collects the keys of missing blobs, from any thread. Unless `is_allowed`, each differs."""

    def __init__(self, is_allowed: bool = False) -> None:
        self.is_allowed = is_allowed
        self.keys: set[str] = set()

    def unless_absent(self, check: Callable[[], int]) -> int:
        """Runs a check of a blob, and returns the bytes that it has read.

        A minimal copy of a run may lack blobs that can be recomputed. If this store is such a copy
        (`is_allowed`), a missing blob is only noted, and the result is 0.
        """
        try:
            return check()
        except BlobGone as gone:
            if not self.is_allowed or gone.key is None:
                raise
            self.keys.add(gone.key)
            return 0
