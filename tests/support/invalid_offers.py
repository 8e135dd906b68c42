"""Invalid deltas and offers, keyed by a prefix of the reason that the syncer records."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
from blake3 import blake3

from decodiloco.store.formats.header import parse_header, render_header
from decodiloco.store.formats.tensors import PreparedBlob, encode_tensors
from streams.manifest import Manifest
from tests.support.builders import adopted
from tests.support.hostile_learner import HostileLearner


def valid_delta(liar: HostileLearner) -> PreparedBlob:
    return liar.encoded(liar.arrays(liar.fragment))


def not_a_number(liar: HostileLearner) -> PreparedBlob:
    arrays = liar.arrays(liar.fragment)
    next(iter(arrays.values())).reshape(-1)[0] = np.nan
    return liar.encoded(arrays)


def infinite(liar: HostileLearner) -> PreparedBlob:
    arrays = liar.arrays(liar.fragment)
    list(arrays.values())[-1].reshape(-1)[-1] = np.inf
    return liar.encoded(arrays)


def other_shape(liar: HostileLearner) -> PreparedBlob:
    return liar.encoded({name: a.reshape(1, -1) for name, a in liar.arrays(liar.fragment).items()})


def other_tensors(liar: HostileLearner) -> PreparedBlob:
    return liar.encoded({f"{name}x": a for name, a in liar.arrays(liar.fragment).items()})


def unencodable_names(liar: HostileLearner) -> PreparedBlob:
    """Tensor names that cannot be encoded as UTF-8 must not crash the syncer."""
    return liar.encoded({f"{n}\ud800\U0001f4a3": a for n, a in liar.arrays(liar.fragment).items()})


def other_dtype(liar: HostileLearner) -> PreparedBlob:
    delta = encode_tensors(liar.arrays(liar.fragment), "fp32", squares=True)
    codec = liar.encoded(liar.arrays(liar.fragment)).manifest.codec
    return replace(delta, manifest=delta.manifest.model_copy(update={"codec": codec}))


def other_digest(liar: HostileLearner) -> PreparedBlob:
    delta = valid_delta(liar)
    return replace(delta, manifest=delta.manifest.model_copy(update={"digest": b"\7" * 32}))


def broken_chunk(liar: HostileLearner) -> PreparedBlob:
    delta = valid_delta(liar)
    last = bytearray(delta.parts[-1])
    last[-1] ^= 1
    return replace(delta, parts=(*delta.parts[:-1], bytes(last)))


def truncated(liar: HostileLearner) -> PreparedBlob:
    delta = valid_delta(liar)
    return replace(delta, parts=(*delta.parts[:-1], bytes(delta.parts[-1])[:-8]))


def with_squares(delta: PreparedBlob, factor: float) -> PreparedBlob:
    """The same payload, with the header's sums of squares multiplied by `factor`."""
    header = parse_header(bytes(delta.parts[0]), "a delta")
    return with_header(delta, squares=tuple(factor * value for value in header.squares))


def with_header(delta: PreparedBlob, **changes: Any) -> PreparedBlob:
    """The same payload under a changed header, with a manifest that matches it."""
    header = replace(parse_header(bytes(delta.parts[0]), "a delta"), **changes)
    start = render_header(header)
    size_bytes = len(start) + header.payload_bytes
    manifest = Manifest(bytes=size_bytes, digest=blake3(start).digest(), codec=delta.manifest.codec)
    return PreparedBlob((start, *delta.parts[1:]), manifest)


LEFT_OUT = {
    "not finite": not_a_number,
    "not finite:": infinite,
    "wrong shape": other_shape,
    "wrong tensors": other_tensors,
    "corrupt: blob": unencodable_names,
    "corrupt: blob tiny": other_digest,
    "corrupt:": other_dtype,
    "corrupt: ": broken_chunk,
    "corrupt": truncated,
    "lying header": lambda liar: with_squares(valid_delta(liar), 0.5),
    "norm out of bounds": lambda liar: with_squares(valid_delta(liar), -1.0),
    "norm out of bounds:": lambda liar: liar.encoded(liar.arrays(liar.fragment, scale=1e30)),
}

REFUSED: dict[str, dict[str, Any]] = {
    "unknown base version 900": {"base_version": 900},
    "unknown round 0": {"round": 0},
    "unknown round 9007199254740992": {"round": 2**53},
    "unknown incarnation": {"incarnation": 2**53},
    "counters: inner_steps -5": {"inner_steps": -5},
    "counters: inner_steps 4 of learner_step -1": {"inner_steps": 4, "learner_step": -1},
    "counters: tokens -1": {"tokens": -1},
    f"counters: tokens {2**62}": {"tokens": 2**62},
    "counters: inner_steps ": {"learner_step": 2**63 - 1},
    "counters: ": {"tokens_trained": 2**53},
    "counters: 1e+300 seconds": {"step_seconds": 1e300},
    "size 1:": {"manifest": Manifest(bytes=1, digest=b"\1" * 32, codec="bf16")},
    "codec fp32": {"manifest": Manifest(bytes=40_000, digest=b"\1" * 32, codec="fp32")},
    "adopted: no fragment 1000": {"adopted": (adopted(1000),)},
    "fragment ": {"fragment": 2**53},
}
