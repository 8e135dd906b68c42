"""Which blobs an event names, and their checks, which include recomputing each merge."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial

from decodiloco.errors import BlobCorrupt, BlobMissing, StoreUnreachable
from decodiloco.exact import Floats
from decodiloco.merge.fragment import merge_fragment
from decodiloco.merge.gates import CORRUPT, MISSING, STORE_REASONS, UNREACHABLE
from decodiloco.merge.model_digest import model_digest
from decodiloco.merge.order import AbandonedMerge, MergedFragment, MergeOrder
from decodiloco.protocol.commands import merge_order
from decodiloco.protocol.draft_events import LEFT_OUT_MAX
from decodiloco.protocol.snapshot import decode_state, encode_state
from decodiloco.protocol.state import RunState
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.tensors import read_tensors
from decodiloco.store.keys import (
    VERSION_BLOBS,
    blobs_named_by,
    global_key,
    initial_blobs,
    key_of_buffers,
    key_of_offer,
    snapshot_key,
)
from decodiloco.store.run.model_files import ModelFiles
from decodiloco.store.run.opening import Opening
from replay.errors import BlobGone, Differs
from replay.state.blob_checks import (
    blob_errors_as_differs,
    check_same_bytes,
    check_tensor_header,
    check_tensors,
    describe_blob_difference,
    read_small_blob,
)
from replay.state.checked_fold import FoldedEvent
from replay.tape.checkpoints import DeletedCheckpoints
from replay.tape.horizon import NO_HORIZON, BlobHorizon
from replay.tape.synthetic_marker import SyntheticMarker
from streams.envelope import Envelope
from streams.event_parts import LeftOut
from streams.events import (
    BuffersStored,
    CheckpointStored,
    DeltaOffered,
    FragmentMerged,
    MergeAbandoned,
    RunClosed,
    RunOpened,
    SnapshotStored,
)

UNREADABLE_REASONS = (MISSING, CORRUPT)
"""Deltas left out for these reasons are not read: the tape already says that they are broken."""


@dataclass(frozen=True, slots=True)
class BlobCheck:
    """A check of blobs for the event at `position`; it may run in any thread.

    `run` returns how many bytes it checked, or raises Differs. `is_merge`: it recomputes a merge.
    `deferred` does the rest of this check, which a later merge does otherwise. `covers`: the
    positions whose deferred checks this one does.
    """

    position: int
    run: Callable[[], int]
    is_merge: bool = False
    deferred: Callable[[], int] | None = None
    covers: tuple[int, ...] = ()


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
    _last_merges: dict[int, int] = field(default_factory=dict)  # positions by fragment

    def add(self, envelope: Envelope) -> None:
        self.marker.observe(envelope)
        self.deleted.observe(envelope)
        self.horizon = self.horizon.after(envelope)
        event = envelope.event
        if isinstance(event, FragmentMerged):
            self._add_reads(event, envelope.position)
        if isinstance(event, FragmentMerged | MergeAbandoned):
            self.left_out_reasons.update((each.position, each.reason) for each in event.left_out)
        elif isinstance(event, SnapshotStored):
            self.snapshots[event.position] = self.snapshots.get(event.position, 0) + 1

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
        deltas = tuple(each for each in event.contributions if self.is_read_by_merge(each))
        base = self.base_merges.get(position)
        is_kept = base is not None and self.horizon.is_complete_at(base)
        return MergeReads(deltas, base if is_kept else None, self.is_read_by_merge(position))

    def _add_reads(self, event: FragmentMerged, position: int) -> None:
        self.read_by.update(dict.fromkeys(event.contributions, position))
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


def blob_checks(
    folded: FoldedEvent, context: CheckContext, snapshots: Mapping[int, RunState]
) -> Iterator[BlobCheck]:
    """The checks of all blobs that an event names.

    `snapshots` holds the folded state of each position that has a stored snapshot. Below the
    horizon only the blobs that it keeps are checked, and no merge is recomputed.
    """
    event, before = folded.envelope.event, folded.before
    position, store, survey = folded.envelope.position, context.store, context.survey
    if not survey.horizon.has_blobs_at(position):
        return
    match event:
        case RunOpened():
            yield BlobCheck(position, lambda: event.opening.bytes)  # already read and checked
            if (settings := context.opening.run).model.files:
                yield BlobCheck(position, lambda: ModelFiles(store, settings).verify())
            fragments = {each: index for index, each in enumerate(context.opening.fragments)}
            for key, manifest in initial_blobs(context.opening):
                index = fragments.get(manifest) if "/global/" in key else None
                tensors = None if index is None else before.layout.tensors_of(index)
                run = partial(check_tensors, store, key, manifest, position, tensors)
                yield BlobCheck(position, run)
        case BuffersStored():
            key = key_of_buffers(before.run, event)
            yield BlobCheck(position, partial(check_tensors, store, key, event.manifest, position))
        case DeltaOffered():
            if survey.left_out_reasons.get(position, "").startswith(UNREADABLE_REASONS):
                return
            delta = (store, key_of_offer(before.run, event), event.manifest, position)
            whole = partial(check_tensors, *delta)
            if survey.is_read_by_merge(position):
                yield BlobCheck(position, partial(check_tensor_header, *delta), deferred=whole)
            else:
                yield BlobCheck(position, whole)
        case FragmentMerged():
            whole = partial(_check_version, store, before, event, position)
            if not survey.horizon.is_complete_at(position):
                yield BlobCheck(position, whole)
                key, manifest = blobs_named_by(before.run, event)[2]
                read = partial(read_small_blob, store, key, manifest, position)
                yield BlobCheck(position, lambda: len(read()))
                return
            judged = (*event.contributions, *readable_offers(event.left_out))
            order = merge_order(before, event.round, contributions=judged)
            reads = survey.reads_of(event, position)
            run = partial(check_merge, store, order, event, position, reads)
            deferred = whole if reads.is_read_later else None
            yield BlobCheck(position, run, True, deferred, reads.positions)
        case MergeAbandoned():
            readable = readable_offers(event.left_out)
            left_out = {each.position for each in event.left_out}
            if readable:  # they are compared with the other offers, so these are read too
                judged = tuple(
                    each
                    for each in before.rounds[event.round].offers
                    if each in readable or each not in left_out
                )
                order = merge_order(before, event.round, contributions=judged)
                run = partial(check_abandoned_merge, store, order, event, position)
                yield BlobCheck(position, run)
        case CheckpointStored():
            yield BlobCheck(position, partial(_check_checkpoint, context, event, position))
        case SnapshotStored():
            state = snapshots[event.position]
            yield BlobCheck(position, partial(_check_snapshot, context, state, event, position))
        case RunClosed():
            yield BlobCheck(position, partial(_check_model, store, before, event, position))
        case _:
            pass


def _check_version(store: BlobStore, before: RunState, event: FragmentMerged, position: int) -> int:
    """Reads a version's blobs of tensors whole."""
    tensors, named = before.layout.tensors_of(event.fragment), blobs_named_by(before.run, event)
    return sum(check_tensors(store, *each, position, tensors) for each in (*named[:2], *named[3:]))


def _check_checkpoint(context: CheckContext, event: CheckpointStored, position: int) -> int:
    """Reads the blobs of all ranks, unless retention has deleted them."""
    store, run = context.store, context.opening.run
    blobs = blobs_named_by(run.name, event)
    try:
        return sum(check_tensors(store, *each, position) for each in blobs)
    except BlobGone:
        if not context.survey.deleted.accept(store, run, event, position):
            raise
        return 0


def _check_snapshot(
    context: CheckContext, state: RunState, event: SnapshotStored, position: int
) -> int:
    """A stored snapshot has the bytes of the folded state, and decodes to it."""
    key = snapshot_key(state.run, event.position, event.manifest)
    payload = read_small_blob(context.store, key, event.manifest, position)
    try:
        stored = decode_state(context.opening, payload)
    except BlobCorrupt as error:
        raise Differs(str(error), position, key) from None
    if payload != encode_state(state) or stored != state:
        raise Differs(f"the snapshot is not the state at position {event.position}", position, key)
    return len(payload)


def _check_model(store: BlobStore, state: RunState, event: RunClosed, position: int) -> int:
    """The final model has the recorded digest. Returns 0: other checks count its bytes."""

    def tensors() -> Iterator[tuple[str, Floats]]:
        for fragment, manifest in enumerate(state.parameters):
            key = global_key(state.run, fragment, state.versions[fragment], manifest)
            yield from read_tensors(store, key, manifest).items()

    with blob_errors_as_differs(position):
        digest = model_digest(state.layout, tensors())
    if digest != event.digest:
        raise Differs(
            f"the final model has digest {digest.hex()[:16]}; the tape has "
            f"{event.digest.hex()[:16]}",
            position,
        )
    return 0


@dataclass(frozen=True, slots=True)
class MergeReads:
    """Blobs that a recomputed merge reads completely, by the positions of the events naming them.

    `deltas` it merges; `base` is the merge that created the version from which it starts.
    `is_read_later`: a later merge reads the version that this one creates.
    """

    deltas: tuple[int, ...] = ()
    base: int | None = None
    is_read_later: bool = False

    @property
    def positions(self) -> tuple[int, ...]:
        return self.deltas if self.base is None else (*self.deltas, self.base)


NO_READS = MergeReads()


def check_merge(
    store: BlobStore,
    order: MergeOrder,
    event: FragmentMerged,
    position: int,
    reads: MergeReads = NO_READS,
) -> int:
    """Recomputes a merge and compares its result and its blobs. Returns the bytes checked.

    `order` includes the left-out offers that can be read: they must be left out for the same
    reasons. Of the tensors that a later merge reads, only the headers are checked here.
    """
    merged = _recompute_merge(store, order, position)
    _check_left_out(merged.left_out, event.left_out, position)
    contributions = merged.contributions if isinstance(merged, MergedFragment) else ()
    if not isinstance(merged, MergedFragment) or contributions != event.contributions:
        raise Differs(
            f"the recomputed merge takes the deltas {list(contributions)}; the tape has "
            f"{list(event.contributions)}",
            position,
        )
    for name, ours, theirs in (
        ("suspect deltas", list(merged.doubted), list(event.doubted)),
        ("attendance", order.attendance, event.attendance),
        ("steps of a cycle", order.contributions[0].cycle_steps, event.cycle_steps),
        ("note on clipping", merged.clipped, event.clipped),
        ("outer gradient norm", merged.outer_gradient_norm, event.outer_gradient_norm),
    ):
        if ours != theirs:
            raise Differs(f"recomputed {name}: {ours!r}; the tape has {theirs!r}", position)
    size_bytes = sum(_read_bytes(order, reads))
    made = [name for name in VERSION_BLOBS if getattr(merged, name)]
    if made != (named := [name for name in VERSION_BLOBS if getattr(event, name)]):
        raise Differs(f"the recomputed merge makes {made}; the tape has {named}", position)
    for name, (_, parts), (key, recorded) in zip(
        made, merged.blobs(order), blobs_named_by(order.run, event), strict=True
    ):
        manifest = getattr(merged, name).manifest
        if manifest != recorded:
            try:
                difference = describe_blob_difference(store, key, recorded, parts)
            except (BlobCorrupt, BlobMissing, Differs) as error:
                difference = str(error)
            raise Differs(
                f"recomputed {name}: digest {manifest.digest.hex()[:16]}; the tape has "
                f"{recorded.digest.hex()[:16]}. The same deltas give other bytes here than on the "
                f"syncer ({difference}): compare the builds",
                position,
            )
        if reads.is_read_later and name not in ("report", "patch"):
            check_tensor_header(store, key, recorded, position)
        else:
            size_bytes += check_same_bytes(store, key, recorded, parts, position)
    return size_bytes


def check_abandoned_merge(
    store: BlobStore, order: MergeOrder, event: MergeAbandoned, position: int
) -> int:
    """Recomputes why an abandoned merge left offers out. Returns 0: other checks count the bytes.

    An event that is full lists only the first offers that were left out.
    """
    left_out = _recompute_merge(store, order, position).left_out
    if len(event.left_out) == LEFT_OUT_MAX:
        last = max(each.position for each in event.left_out)
        left_out = tuple(each for each in left_out if each.position <= last)
    _check_left_out(left_out, event.left_out, position)
    return 0


def readable_offers(left_out: tuple[LeftOut, ...]) -> tuple[int, ...]:
    """Offers left out because of their content, which can be read and checked again."""
    return tuple(each.position for each in left_out if not each.reason.startswith(STORE_REASONS))


def _recompute_merge(
    store: BlobStore, order: MergeOrder, position: int
) -> MergedFragment | AbandonedMerge:
    prefix = "the merge cannot be recomputed: "
    try:
        with blob_errors_as_differs(position, prefix=prefix):
            merged = merge_fragment(order, store, sleep=_no_sleep)
    except AssertionError as error:
        raise Differs(f"{prefix}{error}", position) from error
    for each in merged.left_out:
        if each.reason.startswith(UNREACHABLE):
            raise StoreUnreachable(f"position {position}: {prefix}{each.reason}")
    return merged


def _check_left_out(
    found: tuple[LeftOut, ...], recorded: tuple[LeftOut, ...], position: int
) -> None:
    """The same offers are left out for the same reasons."""
    reasons = {each.position: each.reason for each in found}
    for each in sorted(each for each in reasons if reasons[each].startswith(MISSING)):
        raise BlobGone(
            f"the recomputed merge leaves out the delta at {each}: {reasons[each]}", position
        )
    for offer in recorded:
        if offer.reason.startswith(STORE_REASONS):
            continue
        reason = reasons.pop(offer.position, None)
        if reason != offer.reason:
            raise Differs(
                f"the tape leaves out the delta at {offer.position}: {offer.reason}; the "
                "recomputed "
                "merge " + ("accepts it" if reason is None else f"gives the reason: {reason}"),
                position,
            )
    for each in sorted(reasons):
        raise Differs(
            f"the recomputed merge leaves out the delta at {each}: {reasons[each]}", position
        )


def _read_bytes(order: MergeOrder, reads: MergeReads) -> Iterator[int]:
    """The size of each blob in `reads`."""
    for each in order.contributions:
        if each.position in reads.deltas:
            yield each.manifest.bytes
    if reads.base is not None:
        assert order.momentum is not None, "a merged version has momentum"
        yield order.parameters.bytes
        yield order.momentum.bytes
        yield order.residual.bytes if order.residual else 0


def _no_sleep(seconds: float) -> None:
    """Retries at once: the deltas of a finished merge are stored already, or gone."""
