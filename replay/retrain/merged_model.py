"""The global model during retraining, merged from the recomputed deltas.

Contributors and weights come from the tape, so windows and quorums play no part. Keeps the newest
version of each fragment, and older ones until their last adoption.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from decodiloco.exact import Floats
from decodiloco.learner.tensors.anchors import Arrays
from decodiloco.merge.fragment import merge_fragment
from decodiloco.merge.order import AbandonedMerge, Contribution, MergedFragment, MergeOrder
from decodiloco.merge.versions import VersionReader
from decodiloco.protocol.merge_input import merge_order
from decodiloco.protocol.state import RunState
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.blobs import BlobReader, Part, check_range
from decodiloco.store.formats.tensors import PreparedBlob, read_tensors
from decodiloco.store.keys import (
    VersionManifests,
    global_key,
    key_of_offer,
    version_blobs,
)
from decodiloco.store.run.opening import Opening
from replay.errors import Differs
from replay.retrain.history import TrainingHistory, Version
from streams.events import DeltaOffered, FragmentMerged
from streams.manifest import Manifest


class _NewestMerge(NamedTuple):
    """The round of a fragment's newest version, and its blobs."""

    round: int
    manifests: VersionManifests


class RetrainedModel:
    """The fragments merged so far."""

    def __init__(
        self,
        opening: Opening,
        recorded: VersionReader,
        history: TrainingHistory,
    ) -> None:
        """Starts with the run's initial fragments. Recomputed blobs stay in memory."""
        self._opening = opening
        self._recorded = recorded
        self._store = OverlayStore(recorded.store)
        self._offers: dict[int, DeltaOffered] = {}  # by position, with the manifest to merge
        self._remaining_uses = dict(history.version_uses)
        self._versions = list(opening.versions)
        self._merged: dict[int, _NewestMerge] = {}  # by fragment
        self._arrays: dict[Version, Arrays] = {}
        for fragment in range(opening.layout.fragments):
            self._read(fragment)

    def take_version(self, fragment: int, version: int) -> Arrays:
        """Returns the tensors of a version, and frees them if no learner needs them again.

        Raises Differs if it has not been merged yet.
        """
        key = fragment, version
        arrays = self._arrays.get(key)
        if arrays is None:
            raise Differs(f"version {version} of fragment {fragment} is applied before its merge")
        self._remaining_uses[key] = self._remaining_uses.get(key, 0) - 1
        self._drop_unused(key)
        return arrays

    def tensors(self) -> Iterator[tuple[str, Floats]]:
        """The tensors of the newest version of every fragment."""
        for fragment, version in enumerate(self._versions):
            yield from self._arrays[fragment, version].items()

    def add_delta(
        self,
        position: int,
        offer: DeltaOffered,
        chosen: Manifest,
        recomputed: PreparedBlob | None = None,
    ) -> None:
        """Keeps a submitted delta until it is merged.

        `chosen` names the blob to merge: the `recomputed` one, or else the one in the run's store.
        """
        offer = offer.model_copy(update={"manifest": chosen})
        self._offers[position] = offer
        if recomputed is not None and recomputed.manifest == chosen:
            self._store.put(key_of_offer(self._opening.run.name, offer), recomputed.parts)

    def merge_order(self, before: RunState, event: FragmentMerged) -> MergeOrder:
        """The inputs with which to repeat a recorded merge, using the retrained blobs.

        It has just the deltas that the merge took, so no quorum is required. Raises Differs if one
        of them is unknown.
        """
        for position in event.contributions:
            if position not in self._offers:
                raise Differs(f"version {event.version} includes the unknown delta {position}")
        order = merge_order(before, event.round, event.contributions)
        newest = self._merged.get(event.fragment)
        last = newest.manifests if newest else order  # the first merge builds on the recorded blobs
        return replace(
            order,
            quorum=1,
            contributions=tuple(map(self._with_chosen_delta, order.contributions)),
            parameters=last.parameters,
            momentum=last.momentum,
            residual=last.residual,
            report=last.report,
            settled=True,
        )

    def merge(self, order: MergeOrder, position: int) -> MergedFragment:
        """Computes a version without storing it. Raises Differs if no delta is usable."""
        recomputed = merge_fragment(order, self._store, sleep=_no_sleep)
        if isinstance(recomputed, AbandonedMerge):
            reasons = "; ".join(
                f"delta {entry.position}: {entry.reason}" for entry in recomputed.left_out
            )
            raise Differs(f"no delta can be merged: {reasons}", position)
        return recomputed

    def apply(
        self, order: MergeOrder, recomputed: MergedFragment, chosen: VersionManifests
    ) -> None:
        """Advances a fragment to its next version, and frees the blobs that led to it.

        `chosen` names the version: the recomputed one, or else the recorded one from the store.
        """
        if chosen == recomputed.manifests:
            blobs = dict(recomputed.blobs(order))
        else:
            blobs = self._recorded.whole(order.base.after(order.round, chosen)).parts
        for key, parts in blobs.items():
            self._store.put(key, parts)
        fragment = order.fragment
        previous = order.version - 1
        if fragment in self._merged:
            replaced = version_blobs(order.run, fragment, previous, *self._merged[fragment])
            for key, _ in replaced.values():
                self._store.forget(key)
        for contribution in order.contributions:
            del self._offers[contribution.position]
            self._store.forget(contribution.key)
        self._versions[fragment] = order.version
        self._merged[fragment] = _NewestMerge(order.round, chosen)
        self._read(fragment)
        self._drop_unused((fragment, previous))

    def _parameters(self, fragment: int) -> Manifest:
        merged = self._merged.get(fragment)
        return merged.manifests.parameters if merged else self._opening.fragments[fragment]

    def _read(self, fragment: int) -> None:
        version = self._versions[fragment]
        manifest = self._parameters(fragment)
        key = global_key(self._opening.run.name, fragment, version, manifest)
        self._arrays[fragment, version] = read_tensors(self._store, key, manifest)

    def _drop_unused(self, key: Version) -> None:
        fragment, version = key
        is_newest = self._versions[fragment] == version
        if not is_newest and self._remaining_uses.get(key, 0) <= 0:
            self._arrays.pop(key, None)

    def _with_chosen_delta(self, recorded: Contribution) -> Contribution:
        offer = self._offers[recorded.position]
        run = self._opening.run.name
        return replace(recorded, key=key_of_offer(run, offer), manifest=offer.manifest)


def _no_sleep(seconds: float) -> None:
    """Skips the retry backoff: a missing blob will not appear later."""


class OverlayStore:
    """Keeps recomputed blobs in memory. Reads fall through to `base`, which is never modified."""

    def __init__(self, base: BlobReader) -> None:
        self.url = base.url
        self.base = base
        self._blobs: dict[str, memoryview] = {}

    def put(self, key: str, parts: Sequence[Part]) -> None:
        self._blobs[key] = memoryview(b"".join(parts))

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        blob = self._blobs.get(key)
        if blob is None:
            return self.base.read(key, start, stop, bypass_cache)
        check_range(key, start, stop, len(blob))
        return blob[start:stop]

    def forget(self, key: str) -> None:
        """Drops a blob from memory, if it is there."""
        self._blobs.pop(key, None)


def tensors_of(encoded: PreparedBlob) -> Arrays:
    """Decodes a blob into float32 tensors."""
    store = MemoryStore("recomputed")
    store.put("blob", encoded.parts)
    return read_tensors(store, "blob", encoded.manifest)
