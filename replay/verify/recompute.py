"""Recomputes a merge from its stored deltas and compares the result with the tape and the store."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from decodiloco.errors import BlobCorrupt, BlobMissing, StoreUnreachable
from decodiloco.merge.fragment import AbandonedMerge, MergedFragment, MergeOrder, merge_fragment
from decodiloco.merge.gates import MISSING, STORE_REASONS, UNREACHABLE
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import blobs_named_by
from decodiloco.syncer.draft_events import LEFT_OUT_MAX
from replay.errors import BlobGone, Differs
from replay.state.blob_checks import (
    Part,
    blob_errors_as_differs,
    check_same_bytes,
    check_tensor_header,
    describe_blob_difference,
)
from streams.event_parts import LeftOut
from streams.events import FragmentMerged, MergeAbandoned
from streams.manifest import Manifest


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
    """Recomputes a merge and compares its result and its three blobs. Returns the bytes checked.

    `order` includes the left-out offers that can be read: they must be left out for the same
    reasons. Of parameters and momentum that a later merge reads, only the headers are checked here.
    """
    merged = _recompute_merge(store, order, position)
    _check_left_out(merged.left_out, event.left_out, position)
    contributions = merged.contributions if isinstance(merged, MergedFragment) else ()
    if not isinstance(merged, MergedFragment) or contributions != event.contributions:
        raise Differs(
            f"the recomputed merge takes the offers {list(contributions)}; the tape has "
            f"{list(event.contributions)}",
            position,
        )
    for name, ours, theirs in (
        ("doubted offers", list(merged.doubted), list(event.doubted)),
        ("outer gradient norm", merged.outer_gradient_norm, event.outer_gradient_norm),
    ):
        if ours != theirs:
            raise Differs(f"recomputed {name}: {ours!r}; the tape has {theirs!r}", position)
    size_bytes = sum(_read_bytes(order, reads))
    manifests = merged.parameters.manifest, merged.momentum.manifest, merged.report.manifest
    for name, manifest, (_, parts), (key, recorded) in zip(
        ("parameters", "momentum", "report"),
        manifests,
        merged.blobs(order),
        blobs_named_by(order.run, event),
        strict=True,
    ):
        if manifest != recorded:
            raise Differs(
                f"recomputed {name}: digest {manifest.digest.hex()[:16]}; the tape has "
                f"{recorded.digest.hex()[:16]}. The same deltas give other bytes here than on the "
                f"syncer ({_describe_difference(store, key, recorded, parts)}): compare the builds",
                position,
            )
        if reads.is_read_later and name != "report":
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
            f"the recomputed merge leaves out the offer at {each}: {reasons[each]}", position
        )
    for offer in recorded:
        if offer.reason.startswith(STORE_REASONS):
            continue
        reason = reasons.pop(offer.position, None)
        if reason != offer.reason:
            raise Differs(
                f"the tape leaves out the offer at {offer.position}: {offer.reason}; "
                "the recomputed merge "
                + ("accepts it" if reason is None else f"gives the reason: {reason}"),
                position,
            )
    for each in sorted(reasons):
        raise Differs(
            f"the recomputed merge leaves out the offer at {each}: {reasons[each]}", position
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


def _describe_difference(
    store: BlobStore, key: str, manifest: Manifest, parts: Sequence[Part]
) -> str:
    try:
        return describe_blob_difference(store, key, manifest, parts)
    except (BlobCorrupt, BlobMissing, Differs) as error:
        return str(error)


def _no_sleep(seconds: float) -> None:
    """Retries at once: the deltas of a finished merge are stored already, or gone."""
