"""One merge from a store, and the memory it took: `one_merge STORE`, with its order on stdin."""

from __future__ import annotations

import json
import sys
from pathlib import Path

from decodiloco.merge.order import StoredMerge
from decodiloco.merge.self_test import self_test
from decodiloco.merge.storing import merge_and_store
from decodiloco.store.backends.open_store import open_store
from tests.bench.stored import order_of


def peak() -> int:
    """Peak resident memory in KiB. `getrusage` would include that of the parent before exec."""
    status = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in status if line.startswith("VmHWM"))


def main() -> None:
    """Merges, stores, and prints the peak before and after."""
    store, order = open_store(sys.argv[1]), order_of(sys.stdin.read())
    self_test()
    before = peak()
    merged = merge_and_store(order, store)
    assert isinstance(merged, StoredMerge), merged
    print(json.dumps([before, peak()]))


if __name__ == "__main__":
    main()
