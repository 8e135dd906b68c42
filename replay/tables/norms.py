"""The norms of a merge's deltas. They are in its report in the store, not on the tape."""

from __future__ import annotations

import math
from dataclasses import dataclass

from decodiloco.merge.report import decode_report
from decodiloco.store.blobs import BlobStore, read_small
from decodiloco.store.keys import report_key
from streams.events import FragmentMerged


@dataclass(frozen=True, slots=True)
class ContributionNorm:
    """The L2 norm of a delta before clipping, and the number of its tensors that were clipped."""

    norm: float
    clipped_tensors: int


def read_norms(store: BlobStore, run: str, merge: FragmentMerged) -> dict[int, ContributionNorm]:
    """Reads the norm of each merged delta from the merge's report, by the delta's position.

    Raises BlobMissing if retention deleted the report or the tape is synthetic, BlobCorrupt, and
    the errors of the store.
    """
    key = report_key(run, merge.round, merge.report)
    report = decode_report(read_small(store, key, merge.report))
    return {
        contributor.position: ContributionNorm(
            norm=math.hypot(*(tensor.norms[index] for tensor in report.tensors)),
            clipped_tensors=sum(tensor.clips[index] < 1 for tensor in report.tensors),
        )
        for index, contributor in enumerate(report.contributors)
    }
