"""Small precomputed deltas, several per fragment so that learners differ."""

from __future__ import annotations

import numpy as np
from blake3 import blake3

from decodiloco.store.formats.tensors import PreparedBlob, encode_tensors
from decodiloco.store.run.opening import Opening

KINDS = 8


class Deltas:
    """The encoded deltas of a run, by learner and fragment."""

    def __init__(self, opening: Opening) -> None:
        codec = opening.run.codecs.delta
        self._made = [
            [encode_tensors(_arrays(opening, fragment, kind), codec, squares=True)
             for kind in range(KINDS)]
            for fragment in range(opening.layout.fragments)
        ]  # fmt: skip

    def of(self, learner: str, fragment: int) -> PreparedBlob:
        """The delta that this learner offers for a fragment, always."""
        return self._made[fragment][blake3(learner.encode()).digest()[0] % KINDS]


def _arrays(opening: Opening, fragment: int, kind: int) -> dict[str, np.ndarray]:
    """Like the delta of all-ones gradients, plus noise, so that it passes the merge's gates."""
    draw = np.random.default_rng([fragment, kind])
    return {
        tensor.name: (1 + 0.1 * draw.standard_normal(tensor.shape, dtype=np.float32)) / 1000
        for tensor in opening.layout.tensors_of(fragment)
    }
