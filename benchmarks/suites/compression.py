"""Compressing and decompressing 128 MiB on one thread, tile by tile as learners and merges do.

`python -m benchmarks.suites.compression` measures every codec, and `make bench` the default.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from benchmarks.figures import Figure, median_seconds
from decodiloco.exact import TILE_ELEMENTS
from decodiloco.store.formats import codec_loading
from decodiloco.store.formats.codecs import decode, encoded_view

CODECS = ("bf16", "int8", "int4", "q4", "q2")
TILES = 128
REPEATS = 9


def figures(codec: str = "q4") -> Iterator[Figure]:
    codec_loading.load_codecs()
    values = np.random.default_rng(0).standard_normal((TILES, TILE_ELEMENTS), np.float32)

    def copy() -> None:
        for tile in values:
            tile.copy()

    def round_trip() -> None:
        for tile in values:
            decode(encoded_view(tile, codec=codec), codec=codec, elements=TILE_ELEMENTS)

    seconds = median_seconds({"copy": copy, "ours": round_trip}, REPEATS)
    name = f"Compress 128 MiB to {codec} and back"
    yield Figure(name, 1e3 * seconds["ours"], 1e3 * seconds["copy"], "ms", "a memory copy")


if __name__ == "__main__":
    for codec in CODECS:
        print(*figures(codec))
