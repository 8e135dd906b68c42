"""Opens two tapes for a comparison. Tolerates unsealed files, corrupt tails, missing stores."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain

from decodiloco.store.blobs import BlobStore
from decodiloco.store.run.opening import Opening
from replay.diff.comparison import ComparedTape
from replay.errors import TapeCorrupt, TapeUnsealed
from replay.progress import ReportProgress
from replay.state.rebuild import opening_event, read_opening
from replay.tape.horizon import NO_HORIZON, BlobHorizon
from replay.tape.source import TapeSource
from streams.envelope import Envelope
from streams.errors import Corrupt, Failure
from streams.events import RunOpened

UNSEALED_NOTE = "no seal yet: it is still being recorded, or its recorder was killed"


@dataclass(slots=True)
class OpenedTape:
    """A tape being read, with `notes` for the user. `broken` is the error that ended reading."""

    source: TapeSource
    opened: RunOpened
    records: Iterator[Envelope]
    opening: Opening | None = None
    store: BlobStore | None = None
    notes: list[str] = field(default_factory=list)
    broken: str = ""

    def side(self, report_progress: ReportProgress) -> ComparedTape:
        """The tape as the comparison reads it."""
        return ComparedTape(self._until_broken(report_progress), self.opening, self.source.run)

    def horizon(self) -> BlobHorizon:
        """The newest horizon in the readable part of the tape."""
        horizon = NO_HORIZON
        with suppress(Corrupt):
            for envelope in read_available(self.source, []):
                horizon = horizon.after(envelope)
        return horizon

    def close(self) -> None:
        if self.store is not None:
            self.store.close()

    def _until_broken(self, report_progress: ReportProgress) -> Iterator[Envelope]:
        """Yields records up to the first corrupt one, whose error goes to `broken`."""
        try:
            for envelope in self.records:
                report_progress(envelope.position, 0)
                yield envelope
        except Corrupt as error:
            self.broken = str(error)


def open_tapes(one: TapeSource, other: TapeSource) -> tuple[OpenedTape, OpenedTape]:
    """Both tapes, opened, with their stored openings where these can be read.

    Raises Corrupt for an invalid first record, and Trouble for an unreachable tape.
    """
    mine, theirs = _open_one(one), _open_one(other)
    same = mine.opened.opening == theirs.opened.opening
    mine.opening = mine.opening or (theirs.opening if same else None)
    theirs.opening = theirs.opening or (mine.opening if same else None)
    return mine, theirs


def read_available(source: TapeSource, notes: list[str]) -> Iterator[Envelope]:
    """Yields all complete records. A missing seal is a note instead of an error."""
    try:
        yield from source.envelopes()
    except TapeUnsealed:
        notes.append(f"{source.description}: {UNSEALED_NOTE}")


def _open_one(source: TapeSource) -> OpenedTape:
    notes: list[str] = []
    records = read_available(source, notes)
    first = next(records, None)
    opened = opening_event(first, source)
    if opened.run != source.run:
        raise TapeCorrupt(1, f"it opens run {opened.run}, but the tape belongs to {source.run}")
    assert first is not None
    tape = OpenedTape(source, opened, chain([first], records), notes=notes)
    try:
        tape.store = source.open_store(opened)
        tape.opening = read_opening(tape.store, opened)
    except Failure as error:
        notes.append(f"{source.description}: the syncer's state is unavailable ({error})")
    return tape
