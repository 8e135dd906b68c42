"""Rebuilds the merged model and the run's state at any moment from the tape and the store.

`find_nearest_snapshot` finds the newest stored snapshot before a moment, to fold from it. An
event names the snapshot by its digest; the state digests of later merges confirm its content.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import chain, islice
from pathlib import Path
from typing import Literal

import numpy as np
import numpy.typing as npt

from decodiloco.errors import BlobCorrupt, BlobMissing, VersionLost
from decodiloco.merge.model_digest import model_digest
from decodiloco.merge.outer_steps.interface import STATE_PREFIX
from decodiloco.merge.versions import VersionReader, rebuilding_threads
from decodiloco.process.progress import Notify, ReportProgress, ignore_note, ignore_progress
from decodiloco.protocol.machine import initial_state
from decodiloco.protocol.snapshot import state_digest
from decodiloco.protocol.state import RunState
from decodiloco.protocol.tape_recipes import TapeRecipes
from decodiloco.retention.lost_states import describe_lost_states
from decodiloco.retention.states import KeptStates
from decodiloco.store.blobs import BlobReader, BlobStore
from decodiloco.store.formats.tensors import TensorBlob, open_tensors, read_tensors
from decodiloco.store.keys import (
    AVERAGE_PREFIX,
    global_key,
    key_of_buffers,
    opening_key,
    outer_key,
    residual_key,
    snapshot_key,
)
from decodiloco.store.run.model_files import ModelFiles
from decodiloco.store.run.opening import Opening, decode_named_opening
from decodiloco.syncer.stored_states import SNAPSHOTS_TRIED_MAX, UNUSABLE, read_event_snapshot
from decodiloco.training.export.model import LazyTensor
from replay.errors import Differs, NotReached
from replay.state.blob_checks import CHUNK_ELEMENTS, check_layout, read_small_blob
from replay.state.checked_fold import next_state
from replay.state.moment import Moment, parse_moment
from replay.state.weights_file import save_weights
from replay.tape.horizon import NO_HORIZON, BlobHorizon, horizon_of
from replay.tape.reader import TapeReader
from replay.tape.source import TapeSource, find_source
from streams.envelope import Envelope
from streams.errors import ChainBroken
from streams.events import (
    BuffersStored,
    EvaluationReported,
    FragmentMerged,
    HorizonRaised,
    RunClosed,
    RunOpened,
    SnapshotStored,
)
from streams.manifest import Manifest

Array = npt.NDArray[np.float32]
Kind = Literal["parameters", "momentum", "residual"]

_KEY_OF = {"parameters": global_key, "momentum": outer_key, "residual": residual_key}


@dataclass(frozen=True, slots=True)
class FoldStart:
    """Where a fold started: the position of its `snapshot`, or 0 for the first event.

    `named_at` is the event that names the snapshot. `agreed_at` is the newest merge whose state
    digest confirmed the fold, or 0.
    """

    snapshot: int = 0
    named_at: int = 0
    agreed_at: int = 0

    @property
    def description(self) -> str:
        if not self.snapshot:
            return "replayed from the first event; the whole chain is checked"
        agreed = (
            f"the merge at position {self.agreed_at} agrees"
            if self.agreed_at
            else "no later merge confirms it"
        )
        return (
            f"replayed from the snapshot of position {self.snapshot}, named at position "
            f"{self.named_at}; {agreed}"
        )

    told = description  # public under this name too, through `state_at(...).begun`


class StateAt:
    """A run after one position: the syncer's state, and its tensors, rebuilt on first use.

    `begun` is where the fold started. `source` is read again only when a blob is missing.
    """

    def __init__(
        self,
        state: RunState,
        store: BlobStore,
        source: TapeSource,
        begun: FoldStart,
    ) -> None:
        self.begun = begun
        self._state = state
        self._store = store
        self._source = source
        self._versions = VersionReader(store, recipes=TapeRecipes(state.opening, source.envelopes))
        self._fragments: list[BlobReader] = []
        self._has_outer_state = False

    @property
    def run_state(self) -> RunState:
        """The folded events. Its fields are internal; `replay state --json` has stable names."""
        return self._state

    @property
    def run(self) -> str:
        """The run's name."""
        return self._state.run

    @property
    def position(self) -> int:
        """The last position that is in this state."""
        return self._state.position

    @property
    def step(self) -> int:
        """Merges so far."""
        return self._state.step

    @property
    def tokens(self) -> int:
        """Tokens trained so far, as reported by all learners."""
        return self._state.tokens

    @property
    def versions(self) -> tuple[int, ...]:
        """How many merges each fragment has had."""
        return self._state.versions

    @property
    def digest(self) -> str:
        """State digest v1 in hex: what a merge recorded next would carry as `state_digest`."""
        return state_digest(self._state).hex()

    @property
    def opening(self) -> Opening:
        """The run's settings and layout."""
        return self._state.opening

    @property
    def origin(self) -> dict[str, object]:
        """Run, position and step, as in the metadata of a model file."""
        return {"run": self.run, "position": self.position, "step": self.step}

    def model_files(self) -> ModelFiles:
        """The config, tokenizer and untrained tensors that are stored with the run."""
        return ModelFiles(self._store, self.opening.run)

    def model_digest(self) -> str:
        """The digest of the model in hex, as RunClosed and leaving learners carry it."""
        return model_digest(self._state.layout, self._tensors("parameters")).hex()

    def parameters(self) -> dict[str, Array]:
        """Every trained tensor by name: float32, shaped.

        Raises BlobMissing or BlobCorrupt, and BeyondHorizon if retention deleted the blobs.
        """
        return self._state.layout.join(self._tensors("parameters"))

    def momentum(self) -> dict[str, Array]:
        """The outer optimizer's momentum by tensor name: float32, shaped, zeros at version 0."""
        return self._state.layout.join(self._tensors("momentum"))

    def residual(self) -> dict[str, Array]:
        """What the patches so far lack of the outer steps, like `momentum`; zeros without any."""
        return self._state.layout.join(self._tensors("residual"))

    def rebuild(
        self, with_outer_state: bool = False, report_progress: ReportProgress = ignore_progress
    ) -> None:
        """Rebuilds the weights now, and perhaps momentum and residual, which takes longer."""
        if self._fragments and (self._has_outer_state or not with_outer_state):
            return
        names = [self._state.version_name(index) for index in range(len(self.versions))]
        read = self._versions.whole if with_outer_state else self._versions.weights
        fragments: list[BlobReader] = []
        pool = ThreadPoolExecutor(rebuilding_threads(), "rebuild")
        try:
            with self._explain_missing():
                for blobs in pool.map(read, names):
                    fragments.append(blobs)
                    report_progress(len(fragments), len(names))
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
        self._fragments = fragments
        self._has_outer_state = with_outer_state

    def lazy_parameters(self) -> list[LazyTensor]:
        """The trained tensors in stored order, read on demand; a tied one under each name."""
        return self.lazy_tensors("parameters")

    def lazy_tensors(self, kind: Kind) -> list[LazyTensor]:
        """Like `lazy_parameters`. The momentum has the outer step's further state too."""
        layout = self._state.layout

        @lru_cache(maxsize=1)  # an open blob holds a chunk in memory
        def blob_of(fragment: int) -> TensorBlob | None:
            blob = self._open_blob(fragment, kind)
            return blob and blob.with_chunk_source(blob.read_chunk)  # its chunk is freed with it

        def elements(name: str) -> Iterator[Array]:
            for piece in layout.pieces_of(name):
                blob = blob_of(piece.fragment)
                if blob is None:
                    yield np.zeros(piece.elements, np.float32)
                    continue
                with self._explain_missing():  # a live run may delete the blob meanwhile
                    yield from blob.iter_elements(piece.name, CHUNK_ELEMENTS)

        tensors = [
            LazyTensor(name, tensor.shape, partial(elements, tensor.name))
            for tensor in sorted(layout.model_tensors, key=lambda tensor: tensor.fragment)
            for name in (tensor.name, *tensor.aliases)
        ]
        return [*tensors, *self._further_state()] if kind == "momentum" else tensors

    def running_statistics(self) -> tuple[int, dict[str, Array]]:
        """The merge nearest to this one for which a learner stored any, and their flat values.

        Of several, those with the lowest validation loss; for the final model, the first.
        """
        inherited = self._state.opening.buffers
        kept, losses, is_closed = KeptStates(), {}, False
        for envelope in self._source.envelopes():
            is_closed |= isinstance(event := envelope.event, RunClosed)
            kept.add(envelope)
            if isinstance(event, EvaluationReported) and not is_closed:
                losses[event.speaker, event.step] = event.loss

        def rank(each: BuffersStored) -> tuple[int, float]:
            return abs(each.step - self.step), losses.get((each.speaker, each.step), math.inf)

        stored = [*([inherited] if inherited else []), *kept.statistics.values()]
        nearest = min(stored, key=rank, default=None)
        if nearest is None:
            return self.step, {}
        key = key_of_buffers(self.run, nearest)
        arrays = read_tensors(self._store, key, nearest.manifest)
        return nearest.step, {x: arrays[x] for x in arrays if not x.startswith(AVERAGE_PREFIX)}

    def lazy_statistics(self, note: Notify) -> list[LazyTensor]:
        """The running statistics as a state dict has them."""
        step, arrays = self.running_statistics()
        if arrays and step != self.step:
            note(
                f"the running statistics are those of merge {step}, the nearest that has any, and "
                "may not fit these weights"
            )
        tensors = []
        for name, flat in arrays.items():
            is_count = name.endswith("num_batches_tracked")
            array = flat.astype("int64").reshape(()) if is_count else flat
            tensors.append(LazyTensor(name, array.shape, partial(list, [array]), str(array.dtype)))
        return tensors

    def save(self, path: Path, note: Notify = lambda _: None) -> None:
        """Writes the parameters and running statistics to a safetensors file, atomically.

        A tied tensor is written under each name. `note` hears of another merge's statistics.
        """
        state = self._state
        # Looking for statistics reads the whole tape, and the built-in trainer stores none.
        has_evaluating_learner = bool(state.speakers.keys() & state.learners.keys())
        may_have_any = state.config.is_scripted or state.opening.buffers or has_evaluating_learner
        statistics = self.lazy_statistics(note) if may_have_any else []
        save_weights(path, [*self.lazy_parameters(), *statistics], self.origin)

    def close(self) -> None:
        """Closes the store."""
        self._versions.close()
        self._store.close()

    def _further_state(self) -> Iterator[LazyTensor]:
        blobs = (self._open_blob(index, "momentum") for index in range(len(self.versions)))
        for blob in filter(None, blobs):
            for name in blob.names:
                if name.startswith(STATE_PREFIX):
                    elements = partial(blob.iter_elements, name, CHUNK_ELEMENTS)
                    yield LazyTensor(name, blob.shape(name), elements)

    def _tensors(self, kind: Kind) -> Iterator[tuple[str, Array]]:
        layout = self._state.layout
        for fragment in range(layout.fragments):
            blob = self._open_blob(fragment, kind)
            for tensor in layout.tensors_of(fragment):
                if blob is None:
                    yield tensor.name, np.zeros(tensor.shape, np.float32)
                else:
                    yield tensor.name, blob.read(tensor.name)

    def _open_blob(self, fragment: int, kind: Kind) -> TensorBlob | None:
        """None stands for zeros."""
        version = self._state.fragments[fragment]
        manifest: Manifest | None = getattr(version, kind)
        if manifest is None:
            return None
        self.rebuild(with_outer_state=kind != "parameters")
        key = _KEY_OF[kind](self.run, fragment, version.version, manifest)
        with self._explain_missing():
            blob = open_tensors(self._fragments[fragment], key, manifest)
        check_layout(blob, self._state.layout.tensors_of(fragment))
        return blob

    @contextmanager
    def _explain_missing(self) -> Iterator[None]:
        try:
            yield
        except BlobMissing as error:
            horizon, kept = NO_HORIZON, KeptStates(self.opening.step)
            for envelope in self._source.envelopes():
                horizon = horizon.after(envelope)
                kept.add(envelope)
            if not kept.has(self.step):
                what = f"the model at position {self.position} (merge {self.step})"
                raise horizon.beyond_horizon(self.run, what, kept.describe()) from None
            if not isinstance(error, VersionLost):
                raise
            lost = error.fragment, error.version
            cost = describe_lost_states(self._store, self.run, self._source.envelopes(), *lost)
            raise BlobMissing(
                f"{error}. {cost}; copy the blob back, or use another merge"
            ) from None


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
    """The state at a moment; the caller closes it.

    Unusable snapshots are reported through `note`. Without a usable one, the whole tape is folded.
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
            found, begun = _fold_from_start(reader, opening, moment, report_progress), FoldStart()
        else:
            found, begun = _fold_from_snapshot(reader, start, moment, report_progress)
        _check_reached(source, moment, found)
        on_failure.pop_all()
        return StateAt(found, store, source, begun)


def _fold_from_snapshot(
    reader: TapeReader, start: NearestSnapshot, moment: Moment, report_progress: ReportProgress
) -> tuple[RunState, FoldStart]:
    """The state at the moment, or else the last one, folded from a snapshot before it.

    Continues to the first merge after the moment, whose state digest confirms the state. The fold
    includes the event that names the snapshot, so the chain links the two.
    """
    last, agreed_at = start.state, 0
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
    """A run's checked opening, its store, and all its records from the first on."""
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
    """The stored opening that RunOpened names, checked against its digest."""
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
        """Raises Differs, naming the snapshot, for an event that does not follow from it."""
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
    """The newest snapshot that the tape names up to a moment, or None.

    An unusable snapshot is reported through `note`, unless retention deleted it, and the previous
    one is tried.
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
        if moment.has_passed(state):
            note("the merges on this tape are not in order; replaying from the first event")
            return None
        key = snapshot_key(opening.run.name, event.position, event.manifest)
        return NearestSnapshot(state, envelope.position, key)
    return None


def newest_horizon(reader: TapeReader) -> BlobHorizon:
    """The horizon at the end of a tape."""
    return horizon_of(islice(reader.read_backwards(HorizonRaised.kind, reader.last), 1))
