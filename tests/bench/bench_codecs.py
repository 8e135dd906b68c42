"""Encoding and decoding on one thread, in GB of float32 per second, beside a memory copy.

Tile by tile through 128 MiB, as learners and merges work. `python -m tests.bench.bench_codecs`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np

from decodiloco.exact import TILE_ELEMENTS
from decodiloco.process import kernel_loading
from decodiloco.store.formats.codecs import decode, encoded_view
from tests.bench.figures import Figure, interleaved

CODECS = ("bf16", "int8", "int4", "q4", "q2")


def figures(quick: bool) -> Iterator[Figure]:
    kernel_loading.load_codecs()
    values = np.random.default_rng(0).standard_normal((16 if quick else 128, TILE_ELEMENTS), "f4")
    tiles = list(values)
    works = {"memory copy": partial(_for_each, np.copy, tiles)}
    for codec in CODECS:
        encode = partial(encoded_view, codec=codec)
        payloads = [encode(tile) for tile in tiles]
        works[f"encode {codec}"] = partial(_for_each, encode, tiles)
        decode_tile = partial(decode, codec=codec, elements=TILE_ELEMENTS)
        works[f"decode {codec}"] = partial(_for_each, decode_tile, payloads)
    for name, timings in interleaved(works, clock=time.thread_time).items():
        yield Figure(f"codecs: {name}", 1e-9 * values.nbytes / timings.least, "GB/s")


def _for_each(work: Callable[[Any], object], items: Sequence[Any]) -> None:
    for item in items:
        work(item)


if __name__ == "__main__":
    print(*figures(quick=False), sep="\n")
