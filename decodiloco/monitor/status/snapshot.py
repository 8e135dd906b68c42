"""The status snapshot, from which `status` and `up` continue instead of folding the whole tape.

The syncer's snapshots do not serve: they have neither times nor losses. Whoever has folded enough
events writes this one, into the folder of `up`, or else into the user's cache folder. The digest of
its last record covers all before it, so one look at the tape shows whether it belongs to it.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from decodiloco.connect.backends import cache_folder
from decodiloco.monitor.status.cache_file import (
    CacheFile,
    decode_saved,
    encode_saved,
    with_checksum,
)
from decodiloco.monitor.status.run_totals import RunTotals
from decodiloco.monitor.status.run_view import RunView, empty_view
from decodiloco.monitor.status.view_codec import decode_view, encode_view
from decodiloco.process.progress import Notify
from decodiloco.retention.states import KeptStates
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.tape import Tape

SNAPSHOT_NAME = "status.snapshot"
UNSAVED_EVENTS_MIN = 500  # fewer are folded in a tenth of a second
EVENT_BYTES = 400  # on a tape, roughly


@dataclass(slots=True)
class FoldedTape:
    """All that `status` and the launcher know from a tape."""

    view: RunView
    kept: KeptStates
    totals: RunTotals

    @classmethod
    def empty(cls, opening: Opening) -> FoldedTape:
        return cls(empty_view(opening), KeptStates(opening.step), RunTotals())

    @property
    def position(self) -> int:
        return self.view.state.position

    def apply(self, envelope: Envelope) -> None:
        """Apply the next event of the tape."""
        before = self.view.state
        self.view.apply(envelope)
        self.kept.add(envelope)
        self.totals.add(envelope, before, self.view.state)


@dataclass(frozen=True, slots=True)
class SavedTape:
    """A `FoldedTape` as it is in the file."""

    view: bytes
    kept: KeptStates
    totals: RunTotals


class StatusSnapshot:
    """The file of one run. `folder` is that of `up`, if the run has one on this machine."""

    def __init__(
        self, folder: Path | None, opening: Opening, first: Envelope, note: Notify
    ) -> None:
        cached = cache_folder(None) / "status" / f"{opening.run.name}-{first.digest.hex()[:16]}"
        self._file = CacheFile(folder / SNAPSHOT_NAME if folder else cached, "snapshot", note)
        self._opening = opening
        self._position = 0
        self._size_bytes = 0

    async def resume(self, tape: Tape) -> FoldedTape:
        """What the snapshot has of a live tape; nothing without a fitting one."""
        saved = self.load()
        found = await tape.read(saved.position - 1, 1) if saved.position else []
        return self.confirm(saved, found[0] if found else None)

    def load(self) -> FoldedTape:
        """The file's content, or an empty one. Pass it to `confirm`."""
        return self._file.read(self._decode) or FoldedTape.empty(self._opening)

    def confirm(self, saved: FoldedTape, record: Envelope | None) -> FoldedTape:
        """`saved` if the tape has this record at its position, otherwise an empty one."""
        if saved.position and (record is None or record.digest != saved.view.state.digest):
            self._file.reject("it belongs to another tape, or a longer one")
            return FoldedTape.empty(self._opening)
        self._position = saved.position
        return saved

    def save_if_due(self, folded: FoldedTape) -> None:
        """A large snapshot is saved less often, so that it writes no more bytes than the tape."""
        events_min = max(UNSAVED_EVENTS_MIN, self._size_bytes // EVENT_BYTES)
        if folded.position - self._position >= events_min:
            self.save(folded)

    def save(self, folded: FoldedTape) -> None:
        """Writes the file, unless it is up to date or the tape is short."""
        if folded.position == self._position or folded.position < UNSAVED_EVENTS_MIN:
            return
        folded.view.drop_evaluations(folded.kept.has)
        saved = SavedTape(encode_view(folded.view), folded.kept, folded.totals)
        payload = with_checksum(encode_saved(saved))
        self._file.write(payload)
        self._position = folded.position
        self._size_bytes = len(payload)

    def _decode(self, payload: bytes) -> FoldedTape:
        saved = decode_saved(payload, SavedTape)
        self._size_bytes = len(payload)
        return FoldedTape(decode_view(self._opening, saved.view), saved.kept, saved.totals)
