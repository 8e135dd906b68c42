"""Compares recomputed blobs with the tape and chooses which version to continue with.

A blob that differs is counted, measured and replaced by the stored one, so that one difference does
not propagate to everything after it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from decodiloco.errors import BlobCorrupt, BlobMissing, Disagreement
from decodiloco.learner.checkpoint.format import MOMENT_PREFIX, RawArrays
from decodiloco.learner.machine.residuals import RESIDUAL_PREFIX
from decodiloco.merge.order import MergedFragment, MergeOrder, VersionName
from decodiloco.merge.versions import VersionReader
from decodiloco.store.formats.tensors import PreparedBlob, read_raw, read_tensors
from decodiloco.store.keys import (
    VersionManifests,
    key_of_checkpoint,
    key_of_offer,
    manifests_of,
)
from decodiloco.store.run.opening import Opening
from replay.retrain.merged_model import tensors_of
from replay.retrain.result import (
    DeltaDistance,
    IncarnationResult,
    RetrainDifference,
    RetrainResult,
    delta_distance,
)
from replay.retrain.retrained_learner import RecomputedCheckpoint, RecomputedDelta
from streams.codec import pack
from streams.events import DeltaOffered, FragmentMerged, RunClosed
from streams.manifest import Manifest


class _MergeInputs(NamedTuple):
    """The blobs of a fragment's previous version, on which a merge builds."""

    parameters: Manifest
    momentum: Manifest | None
    report: Manifest | None
    residual: Manifest | None

    @classmethod
    def of(cls, source: VersionManifests | MergeOrder) -> _MergeInputs:
        return cls(source.parameters, source.momentum, source.report, source.residual)


class TapeComparator:
    """Records comparisons in a `RetrainResult`. Compares nothing on a synthetic tape."""

    def __init__(self, opening: Opening, versions: VersionReader, result: RetrainResult) -> None:
        """Prepares to compare recomputed blobs with the recorded ones; `result` collects that."""
        self._run = opening.run.name
        self._versions = versions
        self._store = versions.store
        self._result = result
        self._recorded = {  # by fragment, what the tape has as the inputs of its next merge
            fragment: _MergeInputs(
                opening.fragments[fragment], outer.momentum, report=None, residual=outer.residual
            )
            for fragment, outer in enumerate(opening.outer_states)
        }

    def choose_delta(self, counts: IncarnationResult, recomputed: RecomputedDelta) -> Manifest:
        """Compares a recomputed delta and its data cursor with the tape; picks one to merge.

        If it differs and the stored delta is readable, that one is picked, so that one difference
        does not spread to all later merges. A synthetic tape has no real deltas to compare with.
        """
        offer = recomputed.offer
        actual = recomputed.encoded.manifest
        if self._result.synthetic:
            return actual
        if pack(recomputed.cursor) != offer.cursor:
            description = f"the recomputed data cursor {recomputed.cursor} differs from the tape"
            self._add_difference(counts, recomputed.position, offer, description)
        if self.compare_delta(counts, recomputed.position, offer, recomputed.encoded) is None:
            return actual
        self._result.replaced_by_stored += 1
        return offer.manifest

    def compare_delta(
        self, counts: IncarnationResult, position: int, offer: DeltaOffered, encoded: PreparedBlob
    ) -> DeltaDistance | None:
        """Compares a recomputed delta with the recorded one, and notes that in `counts`.

        Returns their distance; None if they are identical or the recorded one cannot be read.
        """
        counts.deltas.compared += 1
        if encoded.manifest == offer.manifest:
            counts.deltas.identical += 1
            return None
        description = _other_digest("delta", encoded.manifest, offer.manifest)
        try:
            recorded = read_tensors(self._store, key_of_offer(self._run, offer), offer.manifest)
        except BlobMissing, BlobCorrupt:
            counts.deltas.unread += 1
            self._add_difference(counts, position, offer, description)
            return None
        distance = delta_distance(tensors_of(encoded), recorded)
        counts.distances.append(distance)
        description += f" (relative error {distance.relative:.2e})"
        self._add_difference(counts, position, offer, description)
        return distance

    def compare_checkpoint(
        self, counts: IncarnationResult, recomputed: RecomputedCheckpoint
    ) -> RawArrays | None:
        """Compares a recomputed checkpoint with the recorded one, and notes that in `counts`.

        Checkpoints that differ only in their random state count as identical. Returns the stored
        optimizer state to continue with if it differs and is readable, and None otherwise.
        """
        if self._result.synthetic:
            return None
        stored = recomputed.stored
        actual = recomputed.encoded.manifest
        counts.checkpoints.compared += 1
        if actual == stored.manifest:
            counts.checkpoints.identical += 1
            return None
        recorded: RawArrays | None = None
        try:
            key = key_of_checkpoint(self._run, stored)
            recorded = read_raw(self._store, key, stored.manifest)
        except BlobMissing, BlobCorrupt:
            counts.checkpoints.unread += 1
        if recorded is not None and _same_moments(recomputed.arrays, recorded):
            counts.checkpoints.identical += 1
            counts.random_only += 1
            return None
        difference = RetrainDifference(
            recomputed.position,
            _other_digest("checkpoint", actual, stored.manifest),
            stored.learner,
            stored.learner_step,
        )
        # A learner that was killed may have applied merges that it never reported. Then a
        # difference proves nothing.
        if not recomputed.is_fully_reported:
            counts.unexplained += 1
        self._result.add_difference(difference, recomputed.is_fully_reported and counts.must_match)
        if recorded is not None:
            self._result.replaced_by_stored += 1
        return recorded

    def choose_version(
        self, position: int, event: FragmentMerged, order: MergeOrder, recomputed: MergedFragment
    ) -> VersionManifests:
        """Compares a recomputed merge with the tape, and returns the version to continue with.

        That is the stored one if it differs and is readable. A difference is a failure only if the
        merge started from the recorded version, since then it must match on any machine. A
        synthetic tape has no real merges to compare with.
        """
        result = self._result
        actual = recomputed.manifests
        if result.synthetic:
            return actual
        result.merges.compared += 1
        recorded = manifests_of(event)
        recorded_inputs = self._recorded[event.fragment]
        self._recorded[event.fragment] = _MergeInputs.of(recorded)
        if actual == recorded:
            result.merges.identical += 1
            return actual
        has_recorded_inputs = _MergeInputs.of(order) == recorded_inputs
        difference = RetrainDifference(
            position,
            f"recomputed version {event.version} has parameters {_short(actual.parameters)}, "
            f"momentum {_short(actual.momentum)} and report {_short(actual.report)}; the tape has "
            f"{_short(recorded.parameters)}, {_short(recorded.momentum)} and "
            f"{_short(recorded.report)}",
            fragment=event.fragment,
        )
        result.add_difference(difference, is_failure=has_recorded_inputs)
        if not self._can_read(order.base.after(order.round, recorded)):
            result.merges.unread += 1
            return actual
        result.replaced_by_stored += 1
        return recorded

    def check_model(self, position: int, closed: RunClosed, digest: bytes) -> None:
        """Compares the digest of the final model with the recorded one."""
        if self._result.synthetic:
            return
        models = self._result.models
        models.compared += 1
        if digest == closed.digest:
            models.identical += 1
        else:
            description = (
                f"the final model has digest {digest.hex()[:16]}; the tape has "
                f"{closed.digest.hex()[:16]}"
            )
            self._result.add_difference(RetrainDifference(position, description), is_failure=True)

    def _add_difference(
        self, counts: IncarnationResult, position: int, offer: DeltaOffered, description: str
    ) -> None:
        where = offer.learner, offer.learner_step, offer.fragment
        difference = RetrainDifference(position, description, *where)
        self._result.add_difference(difference, counts.must_match)

    def _can_read(self, version: VersionName) -> bool:
        """Whether the store has all blobs of this recorded version, undamaged."""
        try:
            blobs = self._versions.whole(version)
            for key, manifest in version.state_blobs:
                read_tensors(blobs, key, manifest)
        except BlobMissing, BlobCorrupt, Disagreement:
            return False
        return True


def _same_moments(actual: Mapping[str, Any], recorded: Mapping[str, Any]) -> bool:
    """Whether two checkpoints have equal moments and residuals, ignoring RNG state."""
    kinds = (MOMENT_PREFIX, RESIDUAL_PREFIX)
    names = sorted(name for name in actual if name.startswith(kinds))
    if names != sorted(name for name in recorded if name.startswith(kinds)):
        return False
    return all(np.array_equal(actual[name], recorded[name]) for name in names)


def _other_digest(what: str, actual: Manifest, recorded: Manifest) -> str:
    return f"the recomputed {what} has digest {_short(actual)}; the tape has {_short(recorded)}"


def _short(manifest: Manifest) -> str:
    return manifest.digest.hex()[:16]
