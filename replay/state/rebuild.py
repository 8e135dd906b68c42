"""Rebuilds a run's state at any moment by folding its tape, from the nearest stored snapshot.

An event names the snapshot by its digest; the state digests of later merges confirm its content.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path

from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.process.progress import Notify, ReportProgress, ignore_note, ignore_progress
from decodiloco.protocol.machine import initial_state
from decodiloco.protocol.state import RunState
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import (
    opening_key,
    snapshot_key,
)
from decodiloco.store.run.opening import Opening, decode_named_opening
from decodiloco.syncer.stored_states import SNAPSHOTS_TRIED_MAX, UNUSABLE, read_event_snapshot
from replay.errors import Differs, NotReached
from replay.state.blob_checks import read_small_blob
from replay.state.checked_fold import next_state
from replay.state.moment import Moment, parse_moment
from replay.state.rebuilt_state import FoldStart, StateAt
from replay.tape.horizon import BlobHorizon, horizon_of
from replay.tape.reader import TapeReader
from replay.tape.source import TapeSource, find_source
from streams.envelope import Envelope
from streams.errors import ChainBroken
from streams.events import (
    FragmentMerged,
    HorizonRaised,
    RunOpened,
    SnapshotStored,
)


def state_at(
    place: str | Path,
    position: int | None = None,
    *,
    step: int | None = None,
    fragment: int | None = None,
    version: int | None = None,
    store: str | None = None,
    from_start: bool = False,
) -> StateAt:
    """The state after a position, a merge (`step`) or a fragment's version; by default the last.

    A merge or version means the state right after that merge; 0 is the opening. The
    fold starts at the newest snapshot before that moment and is checked against the next merge.
    `from_start` folds from the first event and checks the whole tape, including later events.
    Raises NotReached when the moment is not on the tape, and the errors of `open_tape`.
    """
    moment = parse_moment(position, step, fragment, version)
    source = find_source(place, store)
    if not moment.is_end:  # only the last state depends on the file being complete
        source = source.as_far_as_recorded(ignore_note)
    return rebuild_state(source, moment, from_start=from_start)


def rebuild_state(
    source: TapeSource,
    moment: Moment,
    report_progress: ReportProgress = ignore_progress,
    note: Notify = ignore_note,
    from_start: bool = False,
) -> StateAt:
    """Replays a run's tape up to a moment, and returns its state; the caller closes that.

    It starts at the nearest usable snapshot, unless `from_start`. Unusable ones are reported
    through `note`.
    """
    with closing(source.open_reader()) as reader, ExitStack() as on_failure:
        first = next(reader.read_all() if from_start else reader.read(0), None)
        opened = opening_event(first, source)
        store = on_failure.enter_context(closing(source.open_store(opened)))
        opening = read_opening(store, opened)
        assert first is not None
        next_state(initial_state(opening), first)  # checks RunOpened, which no snapshot covers
        start = None if from_start else find_nearest_snapshot(reader, store, opening, moment, note)
        if start is None:
            found = _fold_from_start(reader, opening, moment, report_progress)
            begun = FoldStart()
        else:
            found, begun = _fold_from_snapshot(reader, start, moment, report_progress)
        _check_reached(source, moment, found)
        on_failure.pop_all()
        return StateAt(found, store, source, begun)


def _fold_from_snapshot(
    reader: TapeReader, start: NearestSnapshot, moment: Moment, report_progress: ReportProgress
) -> tuple[RunState, FoldStart]:
    """Replays from a snapshot to the moment; returns the state there, or else the last one.

    A snapshot could be forged, so the replay goes on until two things confirm it: the next merge,
    which records a digest of the state, and the event that names the snapshot, which the hash chain
    covers. The second result says how it was confirmed.
    """
    last = start.state
    agreed_at = 0
    found: RunState | None = None
    for envelope in reader.read(last.position):
        last = start.next_state(last, envelope)
        report_progress(last.position, 0)
        if isinstance(envelope.event, FragmentMerged):
            agreed_at = envelope.position
        if found is None and moment.matches(last):
            found = last
        is_agreed = found is not None and agreed_at > found.position
        if is_agreed and last.position >= start.named_at:
            break
    return found or last, FoldStart(start.state.position, start.named_at, agreed_at)


def _fold_from_start(
    reader: TapeReader, opening: Opening, moment: Moment, report_progress: ReportProgress
) -> RunState:
    """The state at the moment, or else the last one; the whole tape is read and checked."""
    last = initial_state(opening)
    found: RunState | None = None
    for envelope in reader.read_all():
        last = next_state(last, envelope)
        report_progress(envelope.position, 0)
        if found is None and moment.matches(last):
            found = last
    return found or last


def _check_reached(source: TapeSource, moment: Moment, found: RunState) -> None:
    """Raises NotReached unless `found`, the matching or else the last state, is the moment."""
    if not moment.is_end and not moment.matches(found):
        raise NotReached(
            f"run {source.run}: {moment.description} is not on this tape, which ends at position "
            f"{found.position}, merge {found.step}, with {len(found.versions)} fragments at "
            f"versions {min(found.versions)} to {max(found.versions)}"
            + (f"; this fork begins at merge {found.opening.step}" if found.opening.parent else "")
        )


@contextmanager
def read_run(source: TapeSource) -> Iterator[tuple[Opening, BlobStore, Iterator[Envelope]]]:
    """Opens a run, and yields its checked manifest, its store and an iterator of its records."""
    envelopes = source.envelopes()
    first = next(envelopes, None)
    opened = opening_event(first, source)
    assert first is not None
    with closing(source.open_store(opened)) as store:
        yield read_opening(store, opened), store, chain([first], envelopes)


def opening_event(first: Envelope | None, source: TapeSource) -> RunOpened:
    """The RunOpened in a tape's first record. Raises NotReached or Differs if there is none."""
    if first is None:
        raise NotReached(f"run {source.run}: the tape at {source.description} is empty")
    if not isinstance(first.event, RunOpened):
        raise Differs(f"a tape begins with run_opened, not {first.event.kind}", first.position)
    return first.event


def read_opening(store: BlobStore, opened: RunOpened) -> Opening:
    """Reads the manifest with a run's settings and layout, which its first event names."""
    key = opening_key(opened.run, opened.opening)
    payload = read_small_blob(store, key, opened.opening, position=1)
    try:
        return decode_named_opening(opened, payload)
    except BlobCorrupt as error:
        raise Differs(str(error), 1, key) from None


@dataclass(frozen=True, slots=True)
class NearestSnapshot:
    """A stored state, and the position of the event that names it."""

    state: RunState
    named_at: int
    key: str

    def next_state(self, state: RunState, envelope: Envelope) -> RunState:
        """Folds one event. Raises Differs, naming the snapshot, if it does not follow from it."""
        try:
            return next_state(state, envelope)
        except (Differs, ChainBroken) as error:
            what = error.what if isinstance(error, Differs) else str(error)
            raise Differs(
                f"{what}. This was replayed from the snapshot of position {self.state.position}: "
                "`replay verify` shows whether it or the tape is wrong, `replay state "
                "--from-start` replays without it",
                envelope.position,
                self.key,
            ) from error


def find_nearest_snapshot(
    reader: TapeReader,
    store: BlobStore,
    opening: Opening,
    moment: Moment,
    note: Notify,
) -> NearestSnapshot | None:
    """The newest usable snapshot of the run's state before a moment, or None.

    One that cannot be read is reported through `note`, unless retention deleted it, and the
    previous one is tried.
    """
    upto = moment.find_in(reader, opening.layout.fragments)
    for envelope in islice(reader.read_backwards(SnapshotStored.kind, upto), SNAPSHOTS_TRIED_MAX):
        event = envelope.event
        assert isinstance(event, SnapshotStored)
        try:
            state = read_event_snapshot(store, opening, envelope)
        except (BlobMissing, BlobCorrupt) as error:
            if newest_horizon(reader).has_blobs_at(envelope.position):
                note(f"{UNUSABLE}: {error}")
            continue
        if moment.has_passed(state):  # the search for the moment went wrong
            note("the merges on this tape are not in order; replaying from the first event")
            return None
        key = snapshot_key(opening.run.name, event.position, event.manifest)
        return NearestSnapshot(state, envelope.position, key)
    return None


def newest_horizon(reader: TapeReader) -> BlobHorizon:
    """The horizon at the end of a tape."""
    return horizon_of(islice(reader.read_backwards(HorizonRaised.kind, reader.last), 1))
