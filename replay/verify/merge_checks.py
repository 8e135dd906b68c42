"""Recomputes a recorded merge with all its verdicts, and compares it with tape and store."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from decodiloco.errors import BlobCorrupt, BlobMissing, StoreUnreachable
from decodiloco.merge.fragment import merge_fragment
from decodiloco.merge.gates import MISSING, STORE_REASONS, UNREACHABLE
from decodiloco.merge.order import AbandonedMerge, MergedFragment, MergeOrder
from decodiloco.merge.version_cache import HeldBlobs, HeldVersion
from decodiloco.merge.versions import VersionReader
from decodiloco.protocol.draft_events import LEFT_OUT_MAX
from decodiloco.rules_versions import rules_of
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import (
    VERSION_BLOBS,
    blobs_made_by,
)
from replay.errors import BlobGone, Differs
from replay.state.blob_checks import (
    blob_errors_as_differs,
    check_same_bytes,
    check_tensor_header,
    describe_blob_difference,
)
from replay.verify.absent_blobs import AbsentBlobs
from streams.event_parts import LeftOut
from streams.events import (
    FragmentMerged,
    MergeAbandoned,
)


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


def check_merge(
    versions: VersionReader,
    order: MergeOrder,
    event: FragmentMerged,
    position: int,
    reads: MergeReads,
    absent: AbsentBlobs,
) -> int:
    """Repeats a merge, and raises Differs unless its event and its stored blobs agree.

    Returns the bytes that were checked. `order` has the merge's inputs, including the readable
    deltas that it left out: they must be left out again, for the same reasons. If a later merge
    reads this one's tensors anyway (`reads.is_read_later`), only their headers are checked here.
    """
    merged = _recompute_merge(versions, order, position)
    _check_left_out(merged.left_out, event.left_out, position)
    contributions = merged.contributions if isinstance(merged, MergedFragment) else ()
    if not isinstance(merged, MergedFragment) or contributions != event.contributions:
        raise Differs(
            f"the recomputed merge takes the deltas {list(contributions)}; the tape has "
            f"{list(event.contributions)}",
            position,
        )
    for name, recomputed, on_tape in (
        ("suspect deltas", list(merged.doubted), list(event.doubted)),
        ("attendance", order.attendance, event.attendance),
        ("steps of a cycle", order.contributions[0].cycle_steps, event.cycle_steps),
        ("note on clipping", merged.clipped, event.clipped),
        ("outer gradient norm", merged.outer_gradient_norm, event.outer_gradient_norm),
    ):
        if recomputed != on_tape:
            raise Differs(f"recomputed {name}: {recomputed!r}; the tape has {on_tape!r}", position)
    store = versions.store
    _check_digests(store, order, merged, event, position)
    size_bytes = sum(_read_bytes(order, reads))
    for name, (key, recorded) in blobs_made_by(order.run, event).items():
        if reads.is_read_later and name not in ("report", "patch"):
            check_tensor_header(store, key, recorded, position)
        elif name in order.stored_names:
            parts = getattr(merged, name).parts
            compare = partial(check_same_bytes, store, key, recorded, parts, position)
            size_bytes += absent.unless_absent(compare)
    return size_bytes


def _check_digests(
    store: BlobStore,
    order: MergeOrder,
    merged: MergedFragment,
    event: FragmentMerged,
    position: int,
) -> None:
    """Raises Differs unless the recomputed merge gives the blobs and digests on the tape."""
    recomputed = [name for name in VERSION_BLOBS if getattr(merged, name)]
    named = blobs_made_by(order.run, event)
    if recomputed != list(named):
        raise Differs(
            f"the recomputed merge makes {recomputed}; the tape has {list(named)}", position
        )
    for name, (key, recorded) in named.items():
        blob = getattr(merged, name)
        if blob.manifest == recorded:
            continue
        try:
            difference = describe_blob_difference(store, key, recorded, blob.parts)
        except (BlobCorrupt, BlobMissing, Differs) as error:
            count = sum(
                getattr(merged, other_name).manifest != manifest
                for other_name, (_, manifest) in named.items()
            )
            # Not every blob of a merge is stored, so a missing one may be no further error.
            unstored = f"{count} of the merge's {len(named)} blobs differ"
            difference = str(error) if name in order.stored_names else unstored
        raise Differs(
            f"recomputed {name}: digest {blob.manifest.digest.hex()[:16]}; the tape has "
            f"{recorded.digest.hex()[:16]}. The same deltas give other bytes here than on the "
            f"syncer ({difference}): compare the builds",
            position,
        )


def check_abandoned_merge(
    versions: VersionReader, order: MergeOrder, event: MergeAbandoned, position: int
) -> int:
    """Repeats a merge that was abandoned, and checks that it leaves out the same deltas.

    An event has room for only LEFT_OUT_MAX of them, so a full one is compared that far. Returns 0
    as the bytes checked, since the deltas' own checks count them.
    """
    left_out = _recompute_merge(versions, order, position).left_out
    if len(event.left_out) == LEFT_OUT_MAX:
        last = max(offer.position for offer in event.left_out)
        left_out = tuple(offer for offer in left_out if offer.position <= last)
    _check_left_out(left_out, event.left_out, position)
    return 0


def readable_offers(left_out: tuple[LeftOut, ...]) -> tuple[int, ...]:
    """Offers left out because of their content, which can be read and checked again."""
    return tuple(offer.position for offer in left_out if not offer.reason.startswith(STORE_REASONS))


def _recompute_merge(
    versions: VersionReader, order: MergeOrder, position: int
) -> MergedFragment | AbandonedMerge:
    """Merges again. Raises Differs if that is impossible, StoreUnreachable if it may be retried."""
    prefix = "the merge cannot be recomputed: "
    try:
        with blob_errors_as_differs(position, prefix=prefix):
            merged = _merge_from_base(versions, order)
    except AssertionError as error:
        raise Differs(f"{prefix}{error}", position) from error
    for offer in merged.left_out:
        if offer.reason.startswith(UNREACHABLE):
            raise StoreUnreachable(f"position {position}: {prefix}{offer.reason}")
    return merged


def _merge_from_base(versions: VersionReader, order: MergeOrder) -> MergedFragment | AbandonedMerge:
    """Merges the deltas into the fragment's previous version.

    Newer runs do not store every version. For them, the result is cached, since the fragment's next
    merge starts from it.
    """
    if not rules_of(order.rules).rebuilds_versions:
        return merge_fragment(order, versions.store, sleep=_no_sleep)
    merged = merge_fragment(
        order,
        versions.whole(order.base),
        sleep=_no_sleep,
        allocate=lambda _, nbytes: versions.cache.allocate(order.base, nbytes),
    )
    if isinstance(merged, MergedFragment):
        blobs = HeldBlobs(versions.store, merged.next_inputs(order))
        versions.cache.keep(HeldVersion(merged.name(order), blobs))
    return merged


def _check_left_out(
    found: tuple[LeftOut, ...], recorded: tuple[LeftOut, ...], position: int
) -> None:
    """Raises Differs unless the repeated merge leaves out the `recorded` deltas, likewise.

    A delta that is missing now raises BlobGone. One that the syncer could not read then is ignored,
    since that cannot be repeated.
    """
    reasons = {offer.position: offer.reason for offer in found}
    missing = [delta for delta, reason in reasons.items() if reason.startswith(MISSING)]
    if missing:
        delta = min(missing)
        raise BlobGone(
            f"the recomputed merge leaves out the delta at {delta}: {reasons[delta]}", position
        )
    for offer in recorded:
        if offer.reason.startswith(STORE_REASONS):
            continue
        reason = reasons.pop(offer.position, None)
        if reason != offer.reason:
            verdict = "accepts it" if reason is None else f"gives the reason: {reason}"
            raise Differs(
                f"the tape leaves out the delta at {offer.position}: {offer.reason}; the "
                f"recomputed merge {verdict}",
                position,
            )
    if reasons:  # left out here, but not on the tape
        delta = min(reasons)
        raise Differs(
            f"the recomputed merge leaves out the delta at {delta}: {reasons[delta]}", position
        )


def _read_bytes(order: MergeOrder, reads: MergeReads) -> Iterator[int]:
    """Yields the sizes of the input blobs that a repeated merge has read, and so checked.

    These are the deltas in `reads`, and the previous version if `reads` has it as the base.
    """
    for delta in order.contributions:
        if delta.position in reads.deltas:
            yield delta.manifest.bytes
    if reads.base is not None:
        assert order.momentum is not None, "a merged version has momentum"
        yield order.parameters.bytes
        yield order.momentum.bytes
        yield order.residual.bytes if order.residual else 0


def _no_sleep(seconds: float) -> None:
    """Retries at once: the deltas of a finished merge are stored already, or gone."""
