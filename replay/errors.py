"""Errors of `replay` and their exit codes. The base classes are in `streams.errors`.

Failure
├── Corrupt                 1
│   ├── TapeCorrupt            a tape file was changed or truncated
│   │   └── TapeUnsealed           its recording is unfinished
│   ├── Differs                a replayed result differs from the tape
│   │   └── BlobGone               a blob that the tape names is missing
│   └── InvariantBroken        a run violates an invariant
├── UsageError              2
│   ├── PlaceUnknown           the argument is not a run, a server address or a tape file
│   ├── NotExportable          a run does not fit a transformers model, or none is named
│   └── NotReached             a position, merge or version is not on the tape
└── TransientError          3
    ├── PlaceSilent            no source of a known run can be read
    ├── BeyondHorizon          retention deleted the requested blobs
    ├── TapeFileBusy           another process is recording into the file
    └── Unwritable             a file cannot be written
"""

from __future__ import annotations

from decodiloco.errors import NotExportable as NotExportable
from streams.errors import AskedWrongly as AskedWrongly
from streams.errors import Corrupt, TransientError, UsageError
from streams.errors import Trouble as Trouble


class TapeCorrupt(Corrupt):
    """A tape file was changed or truncated; `position` is the first affected record."""

    def __init__(self, position: int, why: str) -> None:
        super().__init__(f"the tape breaks at position {position}: {why}")
        self.position = position


class TapeUnsealed(TapeCorrupt):
    """A tape file has no seal: it is still being recorded, or its recorder was killed."""


class Differs(Corrupt):
    """A replayed result differs from the tape, at the event `position` and in the blob `key`."""

    def __init__(self, what: str, position: int | None = None, key: str | None = None) -> None:
        where = "" if position is None else f"position {position}: "
        super().__init__(f"{where}{what}" + ("" if key is None else f" ({key})"))
        self.what = what
        self.position = position
        self.key = key


class BlobGone(Differs):
    """A blob that the tape names is missing: lost, or deleted by retention."""


class InvariantBroken(Corrupt):
    """A run violates an invariant."""

    def __init__(self, invariant: str, what: str, position: int | None = None) -> None:
        where = "" if position is None else f"position {position}: "
        super().__init__(f"{where}{what} (invariant broken: {invariant})")
        self.invariant = invariant
        self.what = what
        self.position = position


class PlaceUnknown(UsageError):
    """The argument is not a run, a server address or a tape file."""


class NotReached(UsageError):
    """A position, merge or version is not on the tape."""


class PlaceSilent(TransientError):
    """No source of a known run can be read."""


class BeyondHorizon(TransientError):
    """Retention deleted the requested blobs."""


class TapeFileBusy(TransientError):
    """Another process is recording into this file."""


class Unwritable(TransientError):
    """A file cannot be written."""
