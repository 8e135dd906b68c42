"""Merges stored deltas into the next version of a fragment.

The result depends only on the `MergeOrder` and its blobs: it has the same bytes on any machine and
with any number of threads. Nothing here writes to the store.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from functools import cache

from decodiloco.errors import BlobCorrupt, BlobMissing, StoreUnreachable
from decodiloco.merge import gates
from decodiloco.merge.merge_pass import MergePass, PreviousVersion, UnfitDeltas, check_this_thread
from decodiloco.merge.order import AbandonedMerge, MergedFragment, MergeOrder
from decodiloco.merge.outer_steps.registry import outer_step_named
from decodiloco.merge.read_ahead import ReadAheadPool
from decodiloco.merge.report import decode_report
from decodiloco.store.blobs import (
    BlobReader,
    read_small,
)
from decodiloco.store.byte_buffer import ByteBuffer, allocate_buffer
from decodiloco.store.formats.codecs import LOSSLESS
from decodiloco.store.formats.tensors import Part, RangeReader, TensorBlob, open_tensors
from decodiloco.store.keys import global_key, outer_key, report_key, residual_key
from streams.event_parts import LeftOut
from streams.manifest import Manifest
from streams.times import doubling_pauses

MERGE_FETCH_PAUSE_SECONDS = 0.05  # for a delta's missing blob, first pause; then: another read
# For a delta's missing blob, longest pause; run.times.fetch_seconds_max in all; then: another read.
MERGE_FETCH_PAUSE_SECONDS_MAX = 1.0


def merge_fragment(
    order: MergeOrder,
    store: BlobReader,
    threads: int = 1,
    sleep: Callable[[float], None] = time.sleep,
    allocate: Callable[[str, int], ByteBuffer] = lambda _, nbytes: allocate_buffer(nbytes),
) -> MergedFragment | AbandonedMerge:
    """Merge the deltas that pass the checks, if they are a quorum, and take the outer step.

    A delta is left out, with a reason, if it is missing after `fetch_seconds_max` of waiting,
    corrupt, not finite, has other tensors, or sums of squares other than its header says. The
    header is trusted at first and checked during the pass; if it was wrong, the pass starts again
    without the delta. The same happens to a delta that is far too long or points elsewhere than
    the others, as long as these are more than half.

    Memory holds a few chunks of each delta (`decodiloco.merge.read_ahead`) and the new version,
    unless that is in files: `allocate(name, bytes)` gives the buffer for each of `VERSION_BLOBS`.

    Raises BlobMissing, BlobCorrupt or StoreUnreachable if the previous version cannot be read,
    StoreUnreachable if there is no space for a file, and Disagreement if this thread's arithmetic
    fails the self-test.
    """
    _check_order(order)
    check_this_thread(outer_step_named(order.settings.step))
    retrying = RetryingStore(store, order.settings.fetch_seconds_max, sleep)
    previous = _open_previous(order, store, retrying)
    deltas, unfit = _open_deltas(order, retrying)
    outliers: dict[int, str] = {}  # left out by comparison with the others
    allocate = cache(allocate)  # a further pass overwrites the buffers of the last
    with ReadAheadPool(store) as read_pool:
        while len(deltas) - len(outliers) >= order.quorum:
            attempt = MergePass(order, previous, _without(deltas, outliers), read_pool, allocate)
            too_long = attempt.find_extreme_norms()
            if too_long:
                outliers |= too_long
                continue
            try:
                tensors = attempt.run(threads)
            except UnfitDeltas as error:
                unfit |= error.reasons
                deltas = _without(deltas, error.reasons)
                outliers = {}  # compare again without the unfit delta
                continue
            misdirected = attempt.find_misdirected(len(outliers))
            if not misdirected:
                return attempt.build_result(tensors, _left_out(unfit | outliers))
            outliers |= misdirected
    return AbandonedMerge(_left_out(unfit | outliers))


def _check_order(order: MergeOrder) -> None:
    """Asserts that the order is consistent, and sorted as the order of the sums requires."""
    learners = [contribution.learner for contribution in order.contributions]
    assert learners == sorted(set(learners)), (
        "contributions must be sorted by learner id, each once"
    )
    names = [tensor.name for tensor in order.tensors]
    assert names and names == sorted(set(names)), "tensors must be sorted by name, each once"
    assert order.quorum >= 1 and order.version >= 1
    assert (order.momentum is None) == (order.version == 1), "momentum begins with version 1"
    has_patches = order.version > 1 and order.settings.fragment_codec != LOSSLESS
    assert has_patches or order.residual is None, "only a patch leaves a residual"
    assert (order.report is None) == (order.report_round is None)


def _open_previous(
    order: MergeOrder, store: BlobReader, retrying: RetryingStore
) -> PreviousVersion:
    """Opens the version that the merge starts from. Raises BlobCorrupt if it has other tensors."""
    fragment = order.fragment

    def opened(key_of: Callable[[str, int, int, Manifest], str], manifest: Manifest) -> TensorBlob:
        key = key_of(order.run, fragment, order.version - 1, manifest)
        return open_tensors(retrying, key, manifest)

    parameters = opened(global_key, order.parameters)
    momentum = opened(outer_key, order.momentum) if order.momentum else None
    residual = opened(residual_key, order.residual) if order.residual else None
    shapes = {tensor.name: tensor.shape for tensor in order.tensors}
    state = outer_step_named(order.settings.step).state_shapes(order.tensors)
    for blob, expected in ((parameters, shapes), (momentum, state), (residual, shapes)):
        if blob and [(name, blob.shape(name)) for name in blob.names] != sorted(expected.items()):
            raise BlobCorrupt(f"blob {blob.key} does not hold the tensors of fragment {fragment}")
    report = None
    if order.report is not None and order.report_round is not None:
        key = report_key(order.run, order.report_round, order.report)
        report = decode_report(read_small(store, key, order.report))
    return PreviousVersion(parameters, momentum, report, residual)


def _open_deltas(
    order: MergeOrder, retrying: RetryingStore
) -> tuple[dict[int, TensorBlob], dict[int, str]]:
    """The deltas whose headers pass, and the reasons why others do not; both by position."""
    opened: dict[int, TensorBlob] = {}
    reasons: dict[int, str] = {}
    for contribution in order.contributions:
        reason = gates.check_codec(contribution.manifest.codec, order.settings.delta_codec)
        if reason is None:
            try:
                blob = open_tensors(
                    retrying, contribution.key, contribution.manifest, will_read_all=True
                )
            except (BlobMissing, BlobCorrupt, StoreUnreachable) as error:
                reason = gates.read_failure_reason(error)
            else:
                reason = gates.check_header(blob, order.tensors)
        if reason is None:
            opened[contribution.position] = blob
        else:
            reasons[contribution.position] = reason
    return opened, reasons


def _without(deltas: Mapping[int, TensorBlob], gone: Mapping[int, str]) -> dict[int, TensorBlob]:
    return {position: blob for position, blob in deltas.items() if position not in gone}


def _left_out(reasons: Mapping[int, str]) -> tuple[LeftOut, ...]:
    return tuple(
        LeftOut(position=position, reason=reasons[position]) for position in sorted(reasons)
    )


class RetryingStore:
    """Retries reads of blobs that are not in the store yet, or while it does not answer.

    All reads of one merge share `seconds_max`, so many missing blobs delay it no longer than one.
    Once that is used up, each read still gets one attempt.
    """

    def __init__(
        self, store: RangeReader, seconds_max: float, sleep: Callable[[float], None]
    ) -> None:
        assert seconds_max >= 0
        self._store = store
        self._left_seconds = seconds_max
        self._sleep = sleep
        self._lock = threading.Lock()

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        """Return `stop - start` bytes, or raise the last BlobMissing or StoreUnreachable."""
        pauses = doubling_pauses(MERGE_FETCH_PAUSE_SECONDS, MERGE_FETCH_PAUSE_SECONDS_MAX)
        while True:
            try:
                return self._store.read(key, start, stop, bypass_cache)
            except BlobMissing, StoreUnreachable:
                if not self._sleep_within_limit(next(pauses)):
                    raise

    def _sleep_within_limit(self, pause_seconds: float) -> bool:
        """Pauses for as much of this time as is left; returns False if none is."""
        with self._lock:
            granted_seconds = min(pause_seconds, self._left_seconds)
            self._left_seconds -= granted_seconds
        if granted_seconds <= 0:
            return False
        self._sleep(granted_seconds)
        return True
