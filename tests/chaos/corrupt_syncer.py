"""A syncer that silently corrupts its arithmetic, store or state from the third merge on.

Usage: python -m tests.chaos.corrupt_syncer parameters syncer --config run.toml --id s1
"""

from __future__ import annotations

import itertools
import sys
import threading
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from decodiloco import cli
from decodiloco.merge.merge_pass import MergePass
from decodiloco.protocol import draft_events
from decodiloco.protocol.snapshot import state_digest
from decodiloco.protocol.state import RunState
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.blobs import Part
from decodiloco.syncer import follower

HONEST_MERGES = 2


def corruption_schedule() -> Callable[[], bool]:
    """Returns a function, called once in each merge, that says whether to corrupt it.

    Merges run side by side, so a corrupt one waits there until it cannot overtake an honest one.
    """
    merges, are_honest_drafted = itertools.count(1), threading.Event()

    def digest(state_before_merge: RunState) -> bytes:
        if state_before_merge.step + 1 == HONEST_MERGES:
            are_honest_drafted.set()
        return state_digest(state_before_merge)

    draft_events.__dict__["state_digest"] = digest
    return lambda: next(merges) > HONEST_MERGES and are_honest_drafted.wait()


def wrong_parameters() -> None:
    """Flips the lowest bit of one parameter in each merge, before the digest is computed."""
    honest_run, honest_parameter = MergePass.run, MergePass._parameter_of
    is_corrupt = corruption_schedule()
    pending: list[bool] = []

    def run(self: Any, *args: Any) -> Any:
        pending[:] = [is_corrupt()]
        return honest_run(self, *args)

    def parameter_of(self: Any, *args: Any) -> Any:
        before, sink = honest_parameter(self, *args)
        if pending.pop() if pending else False:
            sink._version = BitFlippingBuffer(sink._version)  # behind the patch
        return before, sink

    MergePass.run = run  # type: ignore[method-assign]
    MergePass._parameter_of = parameter_of


class BitFlippingBuffer:
    """A tensor buffer that flips a bit of its first element."""

    def __init__(self, buffer: Any) -> None:
        self._buffer = buffer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._buffer, name)

    def finalize(self, start: int, tile: Any) -> None:
        if start == 0:
            tile.view(np.uint32)[0] ^= np.uint32(1)
        self._buffer.finalize(start, tile)


def wrong_store() -> None:
    """Flips a bit of each patch as it is written to disk."""
    honest = LocalStore.put
    is_corrupt = corruption_schedule()

    def put(self: Any, key: str, parts: Sequence[Part]) -> Any:
        if "-patch-" in key and is_corrupt():
            last = bytearray(parts[-1])
            last[-1] ^= 1
            parts = [*parts[:-1], bytes(last)]
        return honest(self, key, parts)

    LocalStore.put = put  # type: ignore[method-assign]


def wrong_state() -> None:
    """Computes a wrong state digest, both when writing and when checking."""
    honest = state_digest

    def digest(state: RunState) -> bytes:
        true = honest(state)
        return true if state.step < HONEST_MERGES else bytes([true[0] ^ 1]) + true[1:]

    for module in (draft_events, follower):
        module.__dict__["state_digest"] = digest


CORRUPTIONS: dict[str, Callable[[], None]] = {
    "parameters": wrong_parameters,
    "store": wrong_store,
    "state": wrong_state,
}


if __name__ == "__main__":
    CORRUPTIONS[sys.argv.pop(1)]()
    cli.main()
