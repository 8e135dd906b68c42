"""Two tapes and their stores, compared despite unsealed files, corrupt tails or missing stores."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, islice

from decodiloco.errors import BlobMissing
from decodiloco.merge.versions import VersionReader
from decodiloco.process.progress import Notify, ReportProgress
from decodiloco.protocol.inputs_from_tape import InputsFromTape
from decodiloco.protocol.machine import initial_state
from decodiloco.protocol.rounds import version_made_by
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.tensors import TensorBlob, open_tensors
from decodiloco.store.run.named_blobs import blobs_named_by
from decodiloco.store.run.opening import Opening
from replay.diff.blobs import BlobComparison, compare_copies, compare_merges
from replay.diff.comparison import ComparedTape, Comparison
from replay.diff.merges import ComparedMerge, first_differing
from replay.errors import TapeCorrupt, TapeUnsealed
from replay.state.rebuild import opening_event, read_opening
from replay.tape.checkpoints import is_deleted_from
from replay.tape.horizon import NO_HORIZON, BlobHorizon
from replay.tape.source import TapeSource
from streams.envelope import Envelope
from streams.errors import Corrupt, Failure
from streams.events import Event, FragmentMerged, RunOpened, VersionStored
from streams.manifest import Manifest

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

    def open_weights(self, merge: FragmentMerged) -> TensorBlob:
        """Opens the parameters that one of this tape's merges made, rebuilding them if needed.

        Raises BlobMissing or BlobCorrupt.
        """
        if self.store is None or self.opening is None:
            raise BlobMissing(f"the manifest of run {self.source.run} cannot be read")
        # Naming a version takes only the run's layout and protocol version, which never change.
        first = replace(initial_state(self.opening), rules=self.opened.rules)
        version = first.version_name(merge.fragment, version_made_by(merge))
        find_inputs = InputsFromTape(self.opening, partial(read_available, self.source, []))
        blobs = VersionReader(self.store, find_inputs=find_inputs).weights(version)
        return open_tensors(blobs, *version.weights_blob)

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

    Raises Corrupt for an invalid first record, and TransientError for an unreachable tape.
    """
    tape_a = _open_one(one)
    tape_b = _open_one(other)
    if tape_a.opened.opening == tape_b.opened.opening:  # then either store can supply it
        tape_a.opening = tape_a.opening or tape_b.opening
        tape_b.opening = tape_b.opening or tape_a.opening
    return tape_a, tape_b


def read_available(source: TapeSource, notes: list[str]) -> Iterator[Envelope]:
    """Yields all complete records. A missing seal is a note instead of an error."""
    try:
        yield from source.envelopes()
    except TapeUnsealed:
        notes.append(f"{source.description}: {UNSEALED_NOTE}")


def _open_one(source: TapeSource) -> OpenedTape:
    """Opens a tape and, if possible, its store. A store that cannot be read becomes a note."""
    notes: list[str] = []
    records = read_available(source, notes)
    first = next(records, None)
    opened = opening_event(first, source)
    if opened.run != source.run:
        raise TapeCorrupt(1, f"it creates run {opened.run}, but the tape belongs to {source.run}")
    assert first is not None
    tape = OpenedTape(source, opened, chain([first], records), notes=notes)
    try:
        tape.store = source.open_store(opened)
        tape.opening = read_opening(tape.store, opened)
    except Failure as error:
        notes.append(f"{source.description}: the syncer's state is unavailable ({error})")
    return tape


def compare_stores(
    comparison: Comparison,
    tapes: tuple[OpenedTape, OpenedTape],
    merges: int,
    report_progress: ReportProgress,
    note: Notify,
) -> BlobComparison | None:
    """Compares the stored blobs of two tapes; None if one of the stores is not found.

    For tapes of one run, both copies of each blob up to the divergence are compared. Then so are
    the weights of the first `merges` differing merges. Blobs that retention has deleted, those up
    to a tape's horizon, are skipped.
    """
    one, other = tapes
    if one.store is None or other.store is None:
        note("no bytes are compared: a store is not found")
        return None
    compared = BlobComparison()
    horizon_a = one.horizon()
    horizon_b = other.horizon()
    horizons = (horizon_a, horizon_b)
    if horizon_a.position or horizon_b.position:
        positions = f"A's is position {horizon_a.position}, B's is position {horizon_b.position}"
        note(f"bytes beyond a horizon are not compared: {positions}")
    if comparison.same_run and one.store.url == other.store.url:
        note(f"both tapes name one store, {one.store.url}; name a copy of it with --store-b")
    elif comparison.same_run:

        def named() -> Iterator[tuple[str, Manifest]]:
            """The blobs that the common events name, except those that retention has deleted."""
            for envelope in islice(read_available(one.source, []), comparison.agreed.position):
                report_progress(envelope.position, comparison.agreed.position)
                if not all(horizon.has_blobs_at(envelope.position) for horizon in horizons):
                    continue
                event = envelope.event
                if _is_deleted_checkpoint(event, tapes) or _is_replaced_version(event, tapes):
                    continue
                yield from blobs_named_by(one.source.run, event, one.opening)

        compare_copies(compared, named(), one.store, other.store)
    shown = [
        pair
        for pair in first_differing(comparison.pairs, merges)
        if _is_kept(pair.one, horizon_a) and _is_kept(pair.other, horizon_b)
    ]
    compare_merges(compared, shown, one.open_weights, other.open_weights)
    return compared


def _is_kept(merge: ComparedMerge | None, horizon: BlobHorizon) -> bool:
    return merge is None or horizon.has_blobs_at(merge.position)


def _is_deleted_checkpoint(event: Event, tapes: Iterable[OpenedTape]) -> bool:
    """Whether retention has deleted this checkpoint in one of the stores."""
    return any(
        is_deleted_from(tape.store, tape.opening.run, event)
        for tape in tapes
        if tape.store is not None and tape.opening is not None
    )


def _is_replaced_version(event: Event, tapes: Iterable[OpenedTape]) -> bool:
    """Whether one of the stores lacks this stored version: a later one may have replaced it."""
    return isinstance(event, VersionStored) and any(
        tape.store.size(key) is None
        for tape in tapes
        if tape.store is not None
        for key, _ in blobs_named_by(tape.source.run, event)
    )
