"""`python -m benchmarks.gateway`: the store through the gateway, beside SeaweedFS without TLS.

Both are on 127.0.0.1 and get the same requests from the same client, in turns.
"""

from __future__ import annotations

import os
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from decodiloco.config import load_config
from decodiloco.store.backends.open_store import open_store
from tests.support.hosted_run import RUN, hosted_run
from tests.support.s3_server import S3Server

BLOB_BYTES, BLOBS, TURNS = 8 * 2**20, 16, 5


def rates(store, turn: int) -> tuple[float, float]:
    """Mbit/s up and down, with two transfers at a time."""
    blob, keys = os.urandom(BLOB_BYTES), [f"{RUN}/delta/far/{turn}-{n}" for n in range(BLOBS)]
    found = []
    with ThreadPoolExecutor(2) as pool:
        for move in (lambda key: store.put(key, [blob]), lambda key: store.read(key, 0, len(blob))):
            began_seconds = time.monotonic()
            list(pool.map(move, keys))
            found.append(8e-6 * BLOBS * BLOB_BYTES / (time.monotonic() - began_seconds))
    return found[0], found[1]


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory() as folder,
        hosted_run(Path(folder, "run")) as hosted,
        S3Server.start(Path(folder, "weed")) as server,
    ):
        here = load_config(hosted.invite("far")).here
        ours, theirs = open_store(here.store, here.store_endpoint), server.store("far", 60)
        turns = []
        with closing(ours), closing(theirs):
            for turn in range(TURNS):
                turns.append((*rates(ours, turn), *rates(theirs, turn)))
                for blob in (hosted.folder / "store" / RUN / "delta/far").iterdir():
                    blob.unlink()  # to stay within the guest's quota
    up, down, weed_up, weed_down = map(statistics.median, zip(*turns, strict=True))
    print(f"up {up:.0f} Mbit/s, {up / weed_up:.2f} of SeaweedFS")
    print(f"down {down:.0f} Mbit/s, {down / weed_down:.2f} of SeaweedFS")
