"""A whole merge from a store: reading, checking, decoding, merging, and the new version's digests.

Compared with the slower of its two parts: reading and checking the same blobs with as many threads,
or merging in memory. Peak memory is measured in a separate process.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from decodiloco.merge.fragment import merge_fragment
from decodiloco.merge.order import MergedFragment, MergeOrder
from decodiloco.merge.read_ahead import READ_THREADS
from decodiloco.merge.tensor_compiled import TileExecutor
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.tensors import open_tensors
from decodiloco.store.keys import global_key
from tests.bench.bench_merge import MergeInputs
from tests.bench.figures import Figure, at_least, at_most, interleaved
from tests.bench.stored import MEGABYTE, order_of, put_all
from tests.support.merge_orders import RUN
from tests.support.s3_server import S3Server

REPEATS = 3


def figures(quick: bool) -> Iterator[Figure]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stores = {"file": open_store((folder / "blobs").as_uri())}
        if not quick:
            server = stack.enter_context(S3Server.start(folder / "s3"))
            stores["S3"] = server.store("bench", 60.0)
        for name, store in stores.items():
            yield _overlap(name, store, learners=4, megabytes=32 if quick else 128)
        if not quick:  # too large for the pool of buffers
            yield _overlap("file", stores["file"], learners=4, megabytes=160)
        if quick:
            yield _memory(folder / "large", learners=4, megabytes=100)
        else:
            yield _memory(folder / "large", learners=16, megabytes=400)


def _overlap(name: str, store: BlobStore, learners: int, megabytes: int) -> Figure:
    """How much of the slower part's rate is left when all is done at once."""
    order = order_of(put_all(store, learners, megabytes))

    def merge() -> None:
        assert isinstance(merge_fragment(order, store), MergedFragment)

    arrays = MergeInputs.drawn("fp32", learners, megabytes * MEGABYTE // 4)
    works: dict[str, Callable[[], object]] = {
        "whole": merge,
        "read": lambda: _read(order, store),
        "merge": arrays.merging("radial", TileExecutor()),
    }
    results = interleaved(works, REPEATS)
    slower = max((results["read"], results["merge"]), key=lambda times: times.least)
    detail = ", ".join(f"{work} {1e3 * times.least:.0f} ms" for work, times in results.items())
    return Figure(
        f"stream: {learners} deltas of {megabytes} MB, {name}", slower.over(results["whole"]),
        "of the slower part", at_least(0.6), detail,
    )  # fmt: skip


def _read(order: MergeOrder, store: BlobStore) -> None:
    """Reads and checks every chunk that the merge does, in the same order."""
    key = global_key(RUN, order.fragment, 0, order.parameters)
    named = [(delta.key, delta.manifest) for delta in order.contributions]
    blobs = [open_tensors(store, *each) for each in [*named, (key, order.parameters)]]
    chunks = [(blob, index) for index in range(blobs[0].chunk_count) for blob in blobs]
    with ThreadPoolExecutor(READ_THREADS) as pool:
        for _ in pool.map(lambda each: each[0].read_chunk(each[1]).nbytes, chunks):
            pass


def _memory(folder: Path, learners: int, megabytes: int) -> Figure:
    """The peak of a process that does nothing but one merge from files, and stores what it made."""
    store = open_store(folder.as_uri())
    order = put_all(store, learners, megabytes)
    command = [sys.executable, "-m", "tests.bench.one_merge", store.url]
    run = subprocess.run(command, input=order, capture_output=True, text=True, check=True)
    before, peak = (1024 * each / 1e6 for each in json.loads(run.stdout))
    return Figure(
        f"memory: {learners} deltas of {megabytes} MB from files", peak, "MB", at_most(1000.0),
        f"{before:.0f} MB before the merge; new version {2 * megabytes} MB",
    )  # fmt: skip
