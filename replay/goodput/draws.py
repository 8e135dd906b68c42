"""Counter-based random streams, one per learner and purpose.

Uses only the raw output of Philox, which numpy keeps stable across versions. A seed therefore gives
the same numbers in any process, on any machine and for any order of learners.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

BLOCK = 4096
LEARNER, ROUNDS, SYNCER, BARRIER, CHECKPOINTS, TAPE = range(6)  # the purposes


def uniforms(seed: int, purpose: int, learner: int = 0) -> Iterator[float]:
    """An endless stream of multiples of 2^-53 in [0, 1)."""
    philox = np.random.Philox(key=[seed, (purpose << 32) + learner])
    while True:
        raw = np.asarray(philox.random_raw(BLOCK), dtype=np.uint64)
        yield from ((raw >> np.uint64(11)) * 2.0**-53).tolist()
