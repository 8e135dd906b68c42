"""Merge orders for tests: a fragment of three tensors and learners' deltas, in a memory store.

`FragmentBench("name").order({"a": delta})` stores the blobs of the order. Values are deterministic.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.fragment import merge_fragment
from decodiloco.merge.order import Contribution, MergedFragment, MergeOrder, MergeSettings
from decodiloco.merge.report import Report, decode_report
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore, Part
from decodiloco.store.formats.tensors import PreparedBlob, encode_tensors
from decodiloco.store.keys import delta_key, global_key
from streams.manifest import Manifest

Arrays = dict[str, npt.NDArray[np.float32]]

RUN = "trial"
SETTINGS = MergeSettings(
    lr=0.7,
    mu=0.9,
    norm_clip=2.0,
    direction=0.5,
    norm_extreme=100.0,
    delta_codec="bf16",
    fragment_codec="fp32",
    fetch_seconds_max=0.0,
)


def tensor(name: str, shape: tuple[int, ...], rule: str = "radial") -> LayoutTensor:
    return LayoutTensor(name=name, shape=shape, dtype="float32", fragment=0, rule=rule)


def hidden(name: str, shape: tuple[int, ...]) -> LayoutTensor:
    return tensor(name, shape).model_copy(update={"is_hidden": True})


ISOTROPIC_SETTINGS = {
    "step": "isotropic",
    "lr": 1.25,
    "mu": 0.5,
    "options": (("plain_scale", 0.6),),
}

TENSORS = (
    tensor("attention", (130, 257)),
    tensor("bias", ()),
    tensor("embedding", (40, 16), rule="mean"),
)


def numbers(elements: int, seed: int, size: float = 1.0) -> npt.NDArray[np.float32]:
    """Values of both signs up to `size`, from integers, the same on any machine."""
    index = np.arange(elements, dtype=np.uint64) + np.uint64(seed * 1_000_003)
    mixed = index * np.uint64(6364136223846793005) + np.uint64(1442695040888963407)
    bits = mixed >> np.uint64(40)
    values = (bits.astype(np.float64) / 2.0**23 - 1.0) * size
    return values.astype(np.float32)


def filled(seed: int, size: float = 1.0, tensors: tuple[LayoutTensor, ...] = TENSORS) -> Arrays:
    """A value for each tensor of the fragment."""
    return {
        spec.name: numbers(spec.elements, 31 * seed + index, size).reshape(spec.shape)
        for index, spec in enumerate(tensors)
    }


class FragmentBench:
    """Builds merge orders and keeps their blobs in a memory store."""

    def __init__(self, name: str, tensors: tuple[LayoutTensor, ...] = TENSORS) -> None:
        self.store: BlobStore = open_store(f"memory://{name}")
        self.tensors = tensors

    def offer(
        self, learner: str, position: int, delta: Arrays | PreparedBlob, codec: str = "bf16"
    ) -> Contribution:
        """A contribution whose delta is stored."""
        if not isinstance(delta, PreparedBlob):
            delta = encode_tensors(delta, codec, squares=True)
        key = delta_key(RUN, learner, 3, 0, position, delta.manifest)
        self.store.put(key, delta.parts)
        return Contribution(position, learner, 1000 + position, 24, key, delta.manifest)

    def order(
        self, deltas: Mapping[str, Arrays | PreparedBlob], quorum: int = 1, **settings: Any
    ) -> MergeOrder:
        """A first merge (version 1) of these learners' deltas, at positions 11, 12, ..."""
        parameters = encode_tensors(filled(99, tensors=self.tensors), "fp32")
        self.store.put(global_key(RUN, 0, 0, parameters.manifest), parameters.parts)
        contributions = tuple(
            self.offer(learner, 11 + index, deltas[learner])
            for index, learner in enumerate(sorted(deltas))
        )
        return MergeOrder(
            run=RUN,
            round=0,
            fragment=0,
            version=1,
            tensors=self.tensors,
            quorum=quorum,
            contributions=contributions,
            parameters=parameters.manifest,
            momentum=None,
            report=None,
            report_round=None,
            settings=replace(SETTINGS, **settings),
        )

    def merge(self, order: MergeOrder, store: Any = None, **options: Any) -> MergedFragment:
        """Run a merge that must not be abandoned."""
        merged = merge_fragment(order, store or self.store, **options)
        assert isinstance(merged, MergedFragment), merged
        return merged

    def following(
        self, order: MergeOrder, merged: MergedFragment, deltas: Mapping[str, Arrays]
    ) -> MergeOrder:
        """Store a merge's blobs; the order of the fragment's next version."""
        for key, parts in merged.blobs(order):
            self.store.put(key, parts)
        return replace(
            order,
            round=order.round + 1,
            version=order.version + 1,
            contributions=tuple(
                self.offer(learner, 1011 + index + 100 * order.version, deltas[learner])
                for index, learner in enumerate(sorted(deltas))
            ),
            parameters=merged.parameters.manifest,
            momentum=merged.momentum.manifest,
            residual=merged.manifests.residual,
            report=merged.report.manifest,
            report_round=order.round,
        )


def isotropic_merge() -> tuple[FragmentBench, MergeOrder]:
    """A second merge with the isotropic step, of strips that cross tiles and of narrow ones."""
    tensors = tensor("bias", (9,)), hidden("narrow", (300, 16)), hidden("wide", (200, 1500))
    bench, draws = FragmentBench("isotropic", tensors), np.random.RandomState(0)
    deltas = {
        learner: {t.name: draws.randint(-99, 99, t.shape).astype("f4") / 8192 for t in tensors}
        for learner in "ab"
    }
    first = bench.order(deltas, fragment_codec="q4", **ISOTROPIC_SETTINGS)
    return bench, bench.following(first, bench.merge(first), deltas)


class FlakyStore:
    """Wraps a store; a read raises `trouble(key, attempt)` unless that is None."""

    def __init__(self, store: BlobStore, trouble: Callable[[str, int], Exception | None]) -> None:
        self.reads: list[str] = []
        self._store = store
        self._trouble = trouble

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        self.reads.append(key)
        error = self._trouble(key, self.reads.count(key))
        if error is not None:
            raise error
        return self._store.read(key, start, stop, bypass_cache)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)


def manifest_of(payload: bytes) -> Manifest:
    return Manifest(bytes=len(payload), digest=blake3(payload).digest(), codec="msgpack")


def report_of(merged: MergedFragment) -> Report:
    return decode_report(bytes(merged.report.parts[0]))


def digests(merged: MergedFragment) -> dict[str, str]:
    """blake3 of all bytes of each blob of a merge."""
    blobs = {"parameters": merged.parameters, "momentum": merged.momentum, "report": merged.report}
    return {name: blake3(b"".join(blob.parts)).hexdigest() for name, blob in blobs.items()}
