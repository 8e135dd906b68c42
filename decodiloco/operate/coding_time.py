"""Times what a learner does to a fragment on its way up and down, with the learner's own code."""

from __future__ import annotations

import time
from contextlib import suppress

import torch

from decodiloco.config import RunConfig
from decodiloco.learner.device_link import DeviceLink, HostTensors
from decodiloco.learner.disk import Disk
from decodiloco.learner.tensors.anchors import Arrays, HostCopy, add_progress
from decodiloco.learner.tensors.delta import encode_delta
from decodiloco.learner.tensors.share import Share
from decodiloco.learner.tensors.version_part import PartLayout, Version, VersionPart
from decodiloco.process.logs import get_logger
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats import rotated_loading
from decodiloco.store.formats.tensors import PreparedBlob, open_tensors, read_tensors


def time_up(run: RunConfig, anchor: Arrays, live: Arrays) -> tuple[PreparedBlob, float]:
    """The delta, and the CPU seconds of coding it with an earlier one's residual."""
    if max(each.size for each in live.values()) >= rotated_loading.LARGE_ELEMENTS_MIN:
        with suppress(Exception):  # a learner then codes without the compiled loops, too
            rotated_loading.load()
    copy, codec = HostCopy(_tensors(anchor), _tensors(live)), run.codecs.delta
    _, residual = encode_delta(copy, codec, [] if run.codecs.feeds_back else None, True)
    began_seconds = time.process_time()
    delta, _ = encode_delta(copy, codec, [residual] if residual else None, True)
    return delta, time.process_time() - began_seconds


def time_down(store: BlobStore, old: Version, new: Version, patch: Version | None) -> float:
    """The CPU seconds of patching a version and keeping it, or of reading it whole.

    `store` stands in for the learner's disk, too.
    """
    shapes = {name: each.shape for name, each in read_tensors(store, *old).items()}
    layout = PartLayout({name: Share.whole(each) for name, each in shapes.items()}, shapes)
    link, began_seconds = DeviceLink(torch.device("cpu")), time.process_time()
    staged = link.allocate({name: (each, torch.float32) for name, each in shapes.items()})
    if patch is None:
        read_tensors(store, *new)
    else:
        disk, steps = Disk(store, get_logger("doctor")), open_tensors(store, *patch).read_elements
        VersionPart(layout, new, staged, 1).patch(disk, old, None, [steps])
    return time.process_time() - began_seconds


def time_pause(live: Arrays) -> float:
    """The CPU seconds of a copy and an adoption, in the training thread of a learner on the CPU."""
    tensors, began_seconds = _tensors(live), time.process_time()
    copy = DeviceLink(torch.device("cpu")).to_host(tensors)
    add_progress(tensors, copy, copy)
    return time.process_time() - began_seconds


def _tensors(arrays: Arrays) -> HostTensors:
    return HostTensors({name: torch.from_numpy(each) for name, each in arrays.items()})
