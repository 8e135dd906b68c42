"""A merger's thread pool. A merge that waits for a blob frees its compute slot."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from threading import Lock

from decodiloco.merge.compute_slots import WAITING_JOBS_MAX, ComputeSlots
from decodiloco.merge.merge_and_store import merge_and_store
from decodiloco.merge.order import MergeOrder
from decodiloco.merger.messages import MergeResult
from decodiloco.process.host import REAL_HOST, Host
from decodiloco.store.blobs import BlobStore
from streams.errors import Failure

ReportResult = Callable[[MergeOrder, MergeResult | Failure], None]


class ThreadedMergeExecutor:
    """Computes `jobs` merges at a time with `threads` each; calls `report` in the job's thread."""

    def __init__(
        self,
        store: BlobStore,
        jobs: int,
        threads: int,
        report: ReportResult,
        host: Host = REAL_HOST,
    ) -> None:
        self.merges_done = 0
        self._done_lock = Lock()
        self._store = store
        self._threads = threads
        self._report_result = report
        self._slots = ComputeSlots(jobs, host)
        self._pool = host.executor(jobs + WAITING_JOBS_MAX, "merge")

    def submit(self, order: MergeOrder) -> Future[MergeResult]:
        """Starts a merge, or queues it until a slot is free."""
        return self._pool.submit(self._merge, order)

    def close(self) -> None:
        """Cancels queued merges; running threads finish on their own."""
        self._slots.close()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _merge(self, order: MergeOrder) -> MergeResult:
        with self._slots as slots:
            try:
                result = merge_and_store(
                    order, self._store, self._threads, slots.sleep_without_slot
                )
            except Failure as error:
                self._report_result(order, error)
                raise
        with self._done_lock:
            self.merges_done += 1
        self._report_result(order, result)
        return result
