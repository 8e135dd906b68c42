"""Which blobs an event names, and their checks, which include recomputing each merge."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial

from decodiloco.errors import BlobCorrupt
from decodiloco.exact import Floats
from decodiloco.merge.gates import CORRUPT, MISSING
from decodiloco.merge.model_digest import model_digest
from decodiloco.merge.order import MergeOrder
from decodiloco.merge.versions import VersionReader
from decodiloco.protocol.merge_input import merge_order
from decodiloco.protocol.snapshot import decode_state, encode_state
from decodiloco.protocol.state import RunState
from decodiloco.retention.inventory import Inventory
from decodiloco.rules_versions import rules_of
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.tensors import read_tensors
from decodiloco.store.keys import key_of_buffers, key_of_offer, snapshot_key
from decodiloco.store.run.model_files import ModelFiles
from decodiloco.store.run.named_blobs import blobs_named_by, initial_blobs
from decodiloco.store.run.opening import Opening
from replay.errors import BlobGone, Differs
from replay.state.blob_checks import (
    blob_errors_as_differs,
    check_tensor_header,
    check_tensors,
    read_small_blob,
)
from replay.state.checked_fold import FoldedEvent
from replay.tape.checkpoints import DeletedCheckpoints, may_be_replaced
from replay.tape.horizon import NO_HORIZON, BlobHorizon
from replay.tape.synthetic_marker import SyntheticMarker
from replay.verify.absent_blobs import AbsentBlobs
from replay.verify.merge_checks import (
    MergeReads,
    check_abandoned_merge,
    check_merge,
    readable_offers,
)
from streams.envelope import Envelope
from streams.events import (
    BuffersStored,
    CheckpointStored,
    DeltaOffered,
    FragmentMerged,
    MergeAbandoned,
    RunClosed,
    RunOpened,
    SnapshotStored,
    VersionStored,
)
from streams.manifest import SMALL_CODEC

UNREADABLE_REASONS = (MISSING, CORRUPT)
"""Deltas left out for these reasons are not read: the tape already says that they are broken."""


@dataclass(frozen=True, slots=True)
class BlobCheck:
    """A check of blobs for the event at `position`; it may run in any thread.

    `run` returns how many bytes it checked, or raises Differs. `is_merge`: it recomputes a merge.
    `deferred` does the rest of this check, which a later merge does otherwise. `covers`: the
    positions whose deferred checks this one does. It needs the versions that the earlier checks of
    its `fragments` have computed.
    """

    position: int
    run: Callable[[], int]
    is_merge: bool = False
    deferred: Callable[[], int] | None = None
    covers: tuple[int, ...] = ()
    fragments: tuple[int, ...] = ()


@dataclass(slots=True)
class TapeSurvey:
    """A first pass over the tape, which collects how later events use earlier ones.

    The maps are by position. `snapshots` counts the stored snapshots of each position.
    `read_by`: the merge that reads a merged offer, or the version that an earlier merge created.
    `base_merges`: the merge that created the version from which a merge starts.
    """

    left_out_reasons: dict[int, str] = field(default_factory=dict)
    read_by: dict[int, int] = field(default_factory=dict)
    base_merges: dict[int, int] = field(default_factory=dict)
    snapshots: dict[int, int] = field(default_factory=dict)
    marker: SyntheticMarker = field(default_factory=SyntheticMarker)
    horizon: BlobHorizon = NO_HORIZON
    deleted: DeletedCheckpoints = field(default_factory=DeletedCheckpoints)
    inventory: Inventory | None = None
    is_closed: bool = False
    _last_merges: dict[int, int] = field(default_factory=dict)  # positions by fragment

    def add(self, envelope: Envelope) -> None:
        """Notes what the next record says about earlier blobs: deleted, rejected or read again."""
        self.marker.observe(envelope)
        self.deleted.observe(envelope)
        self.horizon = self.horizon.after(envelope)
        event = envelope.event
        self.is_closed |= isinstance(event, RunClosed)
        if isinstance(event, RunOpened):
            self.inventory = Inventory(event.run)  # of the blobs that retention keeps
        if self.inventory:
            self.inventory.add(envelope)
        if isinstance(event, FragmentMerged):
            self._add_reads(event, envelope.position)
        if isinstance(event, FragmentMerged | MergeAbandoned):
            self.left_out_reasons.update((offer.position, offer.reason) for offer in event.left_out)
        elif isinstance(event, SnapshotStored):
            self.snapshots[event.position] = self.snapshots.get(event.position, 0) + 1

    def has_blobs_of(self, envelope: Envelope) -> bool:
        """Whether retention keeps the blobs that this event has stored.

        For deltas and versions the `inventory` knows exactly. For other blobs it is enough to
        compare with the horizon, the position up to which blobs are deleted. The report of a merge
        that is stored as a patch stays in either case.
        """
        has_fragment_blobs = isinstance(
            envelope.event, DeltaOffered | FragmentMerged | VersionStored
        )
        if self.inventory and has_fragment_blobs:
            return self.inventory.has_blobs_at(envelope.position)
        return self.horizon.has_blobs_at(envelope.position)

    def release_state(self, envelope: Envelope, states: dict[int, RunState]) -> None:
        """Drops a position's entry in `states` after the last SnapshotStored for that position."""
        if isinstance(envelope.event, SnapshotStored):
            position = envelope.event.position
            self.snapshots[position] -= 1
            if self.snapshots[position] == 0:
                del states[position]

    def is_read_by_merge(self, position: int) -> bool:
        """Whether a recomputed merge reads the whole blobs of this offer or merge."""
        return position in self.read_by and self.horizon.is_complete_at(self.read_by[position])

    def reads_of(self, event: FragmentMerged, position: int) -> MergeReads:
        """The blobs that this merge reads in place of their own checks."""
        deltas = tuple(delta for delta in event.contributions if self.is_read_by_merge(delta))
        base = self.base_merges.get(position)
        is_kept = base is not None and self.horizon.is_complete_at(base)
        return MergeReads(deltas, base if is_kept else None, self.is_read_by_merge(position))

    def _add_reads(self, event: FragmentMerged, position: int) -> None:
        """Notes which earlier events' blobs this merge reads, so that they are read only once.

        These are its deltas and, if every version is stored whole, the fragment's previous version.
        """
        self.read_by.update(dict.fromkeys(event.contributions, position))
        if event.stored != "whole":
            return
        base = self._last_merges.get(event.fragment)
        if base is not None:
            self.read_by[base] = position
            self.base_merges[position] = base
        self._last_merges[event.fragment] = position


@dataclass(frozen=True, slots=True)
class CheckContext:
    """What the checks of a run share. The survey of a run that is followed live stays empty."""

    store: BlobStore
    opening: Opening
    survey: TapeSurvey
    versions: VersionReader
    absent: AbsentBlobs = field(default_factory=AbsentBlobs)


def blob_checks(
    folded: FoldedEvent, context: CheckContext, snapshots: Mapping[int, RunState]
) -> Iterator[BlobCheck]:
    """Yields the checks of the stored blobs that an event names, to be run in threads.

    `snapshots` has the true state at each position of which a snapshot is stored. Blobs that
    retention has deleted are skipped. The `survey` knows from a first pass over the tape how later
    events use this one.
    """
    event = folded.envelope.event
    before = folded.before
    position = folded.envelope.position
    store = context.store
    survey = context.survey
    if not survey.has_blobs_of(folded.envelope):
        return
    match event:
        case RunOpened():
            yield from _opening_checks(context, before, event, position)
        case BuffersStored():
            key = key_of_buffers(before.run, event)
            read = partial(check_tensors, store, key, event.manifest, position)
            yield BlobCheck(position, partial(context.absent.unless_absent, read))
        case DeltaOffered():
            if survey.left_out_reasons.get(position, "").startswith(UNREADABLE_REASONS):
                return  # a merge has recorded that this blob is missing or corrupt
            delta = (store, key_of_offer(before.run, event), event.manifest, position)
            whole = partial(check_tensors, *delta)
            if survey.is_read_by_merge(position):  # so that it is not read twice
                yield BlobCheck(position, partial(check_tensor_header, *delta), deferred=whole)
            else:
                yield BlobCheck(position, whole)
        case FragmentMerged():
            yield _merge_check(context, before, event, position)
        case VersionStored():
            yield BlobCheck(position, partial(_check_stored, context, before, event, position))
        case MergeAbandoned() if readable_offers(event.left_out):
            yield _abandoned_check(context, before, event, position)
        case CheckpointStored():
            read = partial(_check_checkpoint, context, event, position)
            yield BlobCheck(position, partial(context.absent.unless_absent, read))
        case SnapshotStored():
            read = partial(_check_snapshot, context, snapshots[event.position], event, position)
            yield BlobCheck(position, partial(context.absent.unless_absent, read))
        case RunClosed():
            read = partial(_check_model, context.versions, before, event, position)
            yield BlobCheck(position, read, fragments=tuple(range(len(before.fragments))))
        case _:
            pass


def _opening_checks(
    context: CheckContext, before: RunState, event: RunOpened, position: int
) -> Iterator[BlobCheck]:
    """Yields the checks of what a run is created with: manifest, model files and weights."""
    store = context.store
    opening = context.opening
    yield BlobCheck(position, lambda: event.opening.bytes)  # checked already; counts its bytes
    if opening.run.model.files:
        yield BlobCheck(position, lambda: ModelFiles(store, opening.run).verify())
    fragment_of = {manifest: index for index, manifest in enumerate(opening.fragments)}
    for key, manifest in initial_blobs(opening):
        # The parameters, whose keys have `/global/`, must also be exactly their fragment's tensors.
        fragment = fragment_of.get(manifest) if "/global/" in key else None
        tensors = None if fragment is None else before.layout.tensors_of(fragment)
        yield BlobCheck(position, partial(check_tensors, store, key, manifest, position, tensors))


def _merge_check(
    context: CheckContext, before: RunState, event: FragmentMerged, position: int
) -> BlobCheck:
    """Builds the check that repeats a merge and compares the result with the stored one.

    If retention has deleted the merge's inputs, the check only reads its output. A blob that a
    merge reads as input needs no check of its own: this one `covers` its inputs, and the full read
    of its output is `deferred` if a later merge reads that.
    """
    whole = partial(_check_version, context.store, before, event, position)
    if not context.survey.horizon.is_complete_at(position):
        return BlobCheck(position, whole)
    judged = (*event.contributions, *readable_offers(event.left_out))
    order = merge_order(before, event.round, contributions=judged)
    reads = context.survey.reads_of(event, position)
    run = partial(check_merge, context.versions, order, event, position, reads, context.absent)
    deferred = whole if reads.is_read_later else None
    return BlobCheck(
        position,
        run,
        is_merge=True,
        deferred=deferred,
        covers=reads.positions,
        fragments=_fragments_to_wait_for(order),
    )


def _abandoned_check(
    context: CheckContext, before: RunState, event: MergeAbandoned, position: int
) -> BlobCheck:
    """Builds the check that a merge was rightly abandoned, for too few usable deltas.

    Deltas are left out by comparison with the others, so all readable ones of the round are read.
    """
    left_out = {offer.position for offer in event.left_out}
    unreadable = left_out - set(readable_offers(event.left_out))
    judged = [offer for offer in before.rounds[event.round].offers if offer not in unreadable]
    order = merge_order(before, event.round, contributions=judged)
    run = partial(check_abandoned_merge, context.versions, order, event, position)
    return BlobCheck(position, run, fragments=_fragments_to_wait_for(order))


def _fragments_to_wait_for(order: MergeOrder) -> tuple[int, ...]:
    """The fragments whose earlier checks must finish first: none if the base is stored."""
    return (order.fragment,) if rules_of(order.rules).rebuilds_versions else ()


def _check_version(
    store: BlobStore, before: RunState, event: FragmentMerged | VersionStored, position: int
) -> int:
    """Reads and checks all blobs that the event has stored. Returns their bytes."""
    tensors = before.layout.tensors_of(event.fragment)
    size_bytes = 0
    for key, manifest in blobs_named_by(before.run, event):
        if manifest.codec == SMALL_CODEC:
            size_bytes += len(read_small_blob(store, key, manifest, position))
        else:
            size_bytes += check_tensors(store, key, manifest, position, tensors)
    return size_bytes


def _check_stored(
    context: CheckContext, before: RunState, event: VersionStored, position: int
) -> int:
    """Reads a stored version, unless a later one has replaced it. Returns the bytes read."""
    read = partial(_check_version, context.store, before, event, position)
    try:
        return context.absent.unless_absent(read)
    except BlobGone:
        # An open run may have replaced it in an event that was not read.
        if context.survey.is_closed or not may_be_replaced(context.store, before.config, event):
            raise
        return 0


def _check_checkpoint(context: CheckContext, event: CheckpointStored, position: int) -> int:
    """Reads the blobs of all ranks, unless retention has deleted them."""
    store = context.store
    run = context.opening.run
    blobs = blobs_named_by(run.name, event)
    try:
        return sum(check_tensors(store, key, manifest, position) for key, manifest in blobs)
    except BlobGone:
        if not context.survey.deleted.accept(store, run, event, position):
            raise
        return 0


def _check_snapshot(
    context: CheckContext, state: RunState, event: SnapshotStored, position: int
) -> int:
    """Checks that a stored snapshot has the bytes of the folded state, and decodes to it."""
    key = snapshot_key(state.run, event.position, event.manifest)
    payload = read_small_blob(context.store, key, event.manifest, position)
    try:
        stored = decode_state(context.opening, payload)
    except BlobCorrupt as error:
        raise Differs(str(error), position, key) from None
    if payload != encode_state(state) or stored != state:
        raise Differs(f"the snapshot is not the state at position {event.position}", position, key)
    return len(payload)


def _check_model(versions: VersionReader, state: RunState, event: RunClosed, position: int) -> int:
    """Checks that the final model has the digest that the run's closing event records.

    Returns 0 as the bytes checked, since the checks of the merges have counted them.
    """

    def tensors() -> Iterator[tuple[str, Floats]]:
        for fragment in range(len(state.fragments)):
            version = state.version_name(fragment)
            yield from read_tensors(versions.weights(version), *version.weights_blob).items()

    with blob_errors_as_differs(position):
        digest = model_digest(state.layout, tensors())
    if digest != event.digest:
        raise Differs(
            f"the final model has digest {digest.hex()[:16]}; the tape has "
            f"{event.digest.hex()[:16]}",
            position,
        )
    return 0
