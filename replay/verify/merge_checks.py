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
    """Recomputes a merge and compares its result and its blobs. Returns the bytes checked.

    `order` includes the left-out offers that can be read: they must be left out for the same
    reasons. Of the tensors that a later merge reads, only the headers are checked here.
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
    """Recomputes why an abandoned merge left offers out. Returns 0: other checks count the bytes.

    An event that is full lists only the first offers that were left out.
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
    """Merges the deltas into the version that the merge started from.

    Where versions are not stored, the result is kept for the fragment's next merge.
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
    """Raises Differs unless the same offers are left out for the same reasons as on the tape."""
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
    """The size of each blob in `reads`."""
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
