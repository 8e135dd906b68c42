"""Times what learners and the syncer do to one fragment, with their own code, for `doctor`."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import numpy as np
import torch
from threadpoolctl import threadpool_limits

from decodiloco.config import RunConfig
from decodiloco.errors import StoreUnreachable
from decodiloco.fragments.layout import Layout, LayoutTensor
from decodiloco.learner.device_link import DeviceLink, HostTensors
from decodiloco.learner.disk import Disk
from decodiloco.learner.tensors.anchors import Arrays, HostCopy, add_progress
from decodiloco.learner.tensors.delta import encode_delta
from decodiloco.learner.tensors.share import Share
from decodiloco.learner.tensors.version_part import PartLayout, Version, VersionPart
from decodiloco.merge.order import Contribution, MergeOrder, StoredMerge
from decodiloco.merge.outer_steps.isotropic import STRIP_ROWS
from decodiloco.merge.storing import merge_and_store, store_version
from decodiloco.merge.versions import VersionReader
from decodiloco.operate.run_outline import RunOutline
from decodiloco.process.logs import get_logger
from decodiloco.process.resources import usable_cores
from decodiloco.protocol.merge_input import merge_settings
from decodiloco.protocol.state import RULES_VERSION
from decodiloco.store.backends.local import DiskStore, LocalStore
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats import codec_loading
from decodiloco.store.formats.codecs import LOSSLESS
from decodiloco.store.formats.tensors import (
    PreparedBlob,
    encode_tensors,
    open_tensors,
    read_tensors,
)
from decodiloco.store.keys import global_key, manifests_of, patch_key
from streams.errors import TransientError

SIZING_CPU_SECONDS = 3.0  # for further timings of a fragment in `doctor`; then: their median
SAMPLE_ELEMENTS_MAX = 36 * 10**6  # far above the processor's caches
TIMED_DELTAS_MAX = 64  # beyond them, the time of a merge is scaled
TIMINGS_MAX = 5  # a single short one may be off by a third


@dataclass(frozen=True, slots=True)
class FragmentCosts:
    """CPU nanoseconds per parameter, measured on so many elements."""

    elements: int
    up_ns: float
    down_ns: float
    merge_ns: float
    pause_ns: float = 0.0  # a copy and an adoption, which a GPU does by itself


class _CpuSeconds(NamedTuple):
    """One timing of a fragment; see `FragmentCosts`."""

    up: float
    down: float
    merge: float
    pause: float


def measure_costs(outline: RunOutline, learners: int) -> FragmentCosts:
    """Measures this machine's CPU time per parameter for each job on a fragment of noise.

    The jobs are a learner's compression (up) and patching (down), the syncer's merge, and the pause
    of the training thread. Raises TransientError if TMPDIR has no room.
    """
    tensors = sample_tensors(outline.layout)
    deltas = min(learners, TIMED_DELTAS_MAX)
    timings: list[_CpuSeconds] = []
    try:
        while len(timings) < TIMINGS_MAX and sum(map(sum, timings)) < SIZING_CPU_SECONDS:
            # Idle threads of BLAS spin, which would count as work.
            with TemporaryDirectory(prefix="decodiloco-") as folder, threadpool_limits(1):
                timings.append(_time_fragment(outline, tensors, deltas, Path(folder)))
    except (OSError, StoreUnreachable) as error:
        raise TransientError(f"cannot time a fragment: {error}; give TMPDIR 2 GB of room") from None
    up, down, merge, pause = np.median(timings, axis=0).tolist()
    elements = sum(tensor.elements for tensor in tensors)
    return FragmentCosts(
        elements,
        up_ns=1e9 * up / elements,
        down_ns=1e9 * down / elements,
        merge_ns=1e9 * (merge * learners / deltas) / elements,  # scaled up to all learners
        pause_ns=1e9 * pause / elements,
    )


def sample_tensors(layout: Layout) -> tuple[LayoutTensor, ...]:
    """Describes the tensors of a typical fragment, small enough to be timed.

    Each kind of tensor makes up the same fraction of it as of the model. To fit, matrices lose
    rows, but never columns.
    """
    elements = sum(tensor.elements for tensor in layout.tensors)
    share = min(1 / layout.fragments, SAMPLE_ELEMENTS_MAX / elements)
    tensors = list[LayoutTensor]()
    kinds = Counter(
        (tensor.shape or (1,), tensor.rule, tensor.is_hidden) for tensor in layout.model_tensors
    )
    for ((rows, *rest), rule, is_hidden), count in kinds.items():
        # The sample needs `count * share` such tensors. Round that up, and shrink each to match.
        copies = math.ceil(count * share)
        rows_min = STRIP_ROWS if len(rest) == 1 else 1  # a matrix is merged in strips of rows
        shape = (min(rows, max(rows_min, round(rows * count * share / copies))), *rest)
        like = partial(LayoutTensor, shape=shape, dtype="float32", rule=rule, is_hidden=is_hidden)
        tensors += [like(name=f"{len(tensors) + index:06}", fragment=0) for index in range(copies)]
    return tuple(tensors)


def _time_fragment(
    outline: RunOutline, tensors: tuple[LayoutTensor, ...], deltas: int, folder: Path
) -> _CpuSeconds:
    """Takes a fragment through two merges of `deltas` deltas in `folder`, with the real code.

    The second merge is timed: the first loads the kernels, and reads no momentum or residual.
    """
    run = outline.run
    store = LocalStore(folder / "store")
    random = np.random.default_rng(0)
    anchor = {tensor.name: random.random(tensor.shape, np.float32) for tensor in tensors}
    live = {
        name: array + 1e-3 * random.standard_normal(array.shape, np.float32)
        for name, array in anchor.items()
    }
    delta, up_seconds = time_up(run, anchor, live)
    first = encode_tensors(anchor, LOSSLESS)
    up_seconds += _cpu_seconds(partial(store.put, "delta", delta.parts))
    store.put(global_key(run.name, 0, 0, first.manifest), first.parts)
    offers = tuple(
        Contribution(
            index, f"{index:04}", tokens=1, inner_steps=1, key="delta", manifest=delta.manifest
        )
        for index in range(deltas)
    )
    order = MergeOrder(
        run=run.name,
        round=0,
        fragment=0,
        version=1,
        tensors=tensors,
        quorum=1,
        contributions=offers[:1],
        parameters=first.manifest,
        momentum=None,
        report=None,
        report_round=None,
        settings=merge_settings(run),
        rules=RULES_VERSION,
    )
    versions = VersionReader(store)
    old = merge_and_store(order, store, versions=versions)
    assert isinstance(old, StoredMerge)
    stored = order.base.after(order.round, manifests_of(old))
    storing_seconds = _cpu_seconds(partial(store_version, stored, versions))
    order = replace(order, round=1, version=2, contributions=offers, report_round=0)
    order = replace(order, parameters=old.parameters, momentum=old.momentum)
    order = replace(order, report=old.report, residual=old.residual)
    began_seconds = time.process_time()
    # On all cores, since busy ones slow each other down.
    new = merge_and_store(order, store, usable_cores(), versions=versions)
    merge_seconds = time.process_time() - began_seconds
    assert isinstance(new, StoredMerge)
    before = Version(global_key(run.name, 0, 1, old.parameters), old.parameters)
    after = Version(global_key(run.name, 0, 2, new.parameters), new.parameters)
    patch = Version(patch_key(run.name, 0, 2, new.patch), new.patch) if new.patch else None
    down_seconds = time_down(DiskStore(store.folder, "none/"), before, after, patch)
    merge_seconds += storing_seconds / run.store_every_versions  # only some are stored whole
    return _CpuSeconds(up_seconds, down_seconds, merge_seconds, time_pause(live))


def _cpu_seconds(work: Callable[[], object]) -> float:
    began_seconds = time.process_time()
    work()
    return time.process_time() - began_seconds


def time_up(run: RunConfig, anchor: Arrays, live: Arrays) -> tuple[PreparedBlob, float]:
    """Encodes the delta between `anchor` and `live`, and returns it with its CPU seconds.

    It encodes twice and times the second, which also adds the first one's quantization error (the
    residual), as in a run.
    """
    if max(array.size for array in live.values()) >= codec_loading.LARGE_ELEMENTS_MIN:
        with suppress(Exception):  # a learner then codes without the compiled loops, too
            codec_loading.load_codecs()
    copy = HostCopy(_tensors(anchor), _tensors(live))
    codec = run.codecs.delta
    _, residual = encode_delta(
        copy, codec, [] if run.codecs.feeds_back else None, with_activity=True
    )
    began_seconds = time.process_time()
    delta, _ = encode_delta(copy, codec, [residual] if residual else None, with_activity=True)
    return delta, time.process_time() - began_seconds


def time_down(store: BlobStore, old: Version, new: Version, patch: Version | None) -> float:
    """The CPU seconds in which a learner gets from the `old` version of a fragment to the `new`.

    It applies the `patch` and keeps the result, or without one reads the new version whole. `store`
    stands in for the learner's disk, too.
    """
    shapes = {name: array.shape for name, array in read_tensors(store, *old).items()}
    layout = PartLayout({name: Share.whole(shape) for name, shape in shapes.items()}, shapes)
    link = DeviceLink(torch.device("cpu"))
    began_seconds = time.process_time()
    staged = link.allocate({name: (shape, torch.float32) for name, shape in shapes.items()})
    if patch is None:
        read_tensors(store, *new)
    else:
        disk = Disk(store, get_logger("doctor"))
        read_patch = open_tensors(store, *patch).read_elements
        VersionPart(layout, new, staged, 1).patch(disk, old, None, [read_patch])
    return time.process_time() - began_seconds


def time_pause(live: Arrays) -> float:
    """The CPU seconds of a copy and an adoption, in the training thread of a learner on the CPU."""
    tensors = _tensors(live)
    began_seconds = time.process_time()
    copy = DeviceLink(torch.device("cpu")).to_host(tensors)
    add_progress(tensors, copy, copy)
    return time.process_time() - began_seconds


def _tensors(arrays: Arrays) -> HostTensors:
    return HostTensors({name: torch.from_numpy(array) for name, array in arrays.items()})
