"""Stores deltas and describes their merge in JSON, for another process. Does not import torch."""

from __future__ import annotations

import json
from dataclasses import replace

from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.order import Contribution, MergeOrder
from decodiloco.rules_versions import RULE_SETS
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.tensors import PreparedBlob, encode_tensors
from decodiloco.store.keys import delta_key, global_key
from streams.manifest import Manifest
from tests.support.merge_orders import RUN, SETTINGS, filled, tensor

MEGABYTE = 1_000_000
TENSORS = 4


def put_all(store: BlobStore, learners: int, megabytes: int, codec: str = "fp32") -> str:
    """Stores one delta of so many MB in float32 for every learner; returns JSON for `order_of`."""
    tensors = _tensors(megabytes * MEGABYTE // 4 // TENSORS)
    delta = encode_tensors(filled(1, 1e-3, tensors), codec, squares=True)
    first = _key(0, delta.manifest)
    store.put(first, delta.parts)
    for index in range(1, learners):
        _put_again(store, first, _key(index, delta.manifest), delta)
    before = encode_tensors(filled(2, 1.0, tensors), "fp32")
    store.put(global_key(RUN, 0, 0, before.manifest), before.parts)
    manifests = [each.manifest.model_dump(mode="python") for each in (delta, before)]
    named = [each | {"digest": each["digest"].hex()} for each in manifests]
    return json.dumps([learners, codec, tensors[0].elements, *named])


def _put_again(store: BlobStore, first: str, key: str, delta: PreparedBlob) -> None:
    """Stores the same bytes under another key, as a hard link in a local store."""
    if not isinstance(store, LocalStore):
        store.put(key, delta.parts)
        return
    path = store.folder / key
    path.parent.mkdir(parents=True, exist_ok=True)
    path.hardlink_to(store.folder / first)


def order_of(description: str) -> MergeOrder:
    """A first merge of what `put_all` stored.

    For fp32, cohort gates are off: they have their own figure. Otherwise all is as by default.
    """
    learners, codec, elements, *named = json.loads(description)
    delta, before = (
        Manifest(**(each | {"digest": bytes.fromhex(each["digest"])})) for each in named
    )
    settings, rules = replace(SETTINGS, delta_codec=codec, fragment_codec=codec), max(RULE_SETS)
    if codec == "fp32":
        settings, rules = replace(settings, direction=None, norm_extreme=None), 1
    return MergeOrder(
        run=RUN, round=0, fragment=0, version=1, tensors=_tensors(elements), quorum=1,
        contributions=tuple(
            Contribution(11 + index, f"l{index:02}", 1000 + index, 24, _key(index, delta), delta)
            for index in range(learners)
        ),
        parameters=before, momentum=None, report=None, report_round=None, settings=settings,
        rules=rules,
    )  # fmt: skip


def _tensors(elements: int) -> tuple[LayoutTensor, ...]:
    return tuple(tensor(f"t{at}", (elements,)) for at in range(TENSORS))


def _key(index: int, manifest: Manifest) -> str:
    return delta_key(RUN, f"l{index:02}", 3, 0, 11 + index, manifest)
