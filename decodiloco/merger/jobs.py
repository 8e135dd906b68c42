"""Answers merge requests idempotently: one job per order, however often it is polled.

The texts of MergeFailed are sent to the syncer.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import Future
from typing import Protocol

from blake3 import blake3

from decodiloco.merge.compute_slots import WAITING_JOBS_MAX
from decodiloco.merge.order import MergeOrder
from decodiloco.merger.messages import (
    MergeDone,
    MergeFailed,
    MergerAnswer,
    MergeResult,
    MergeRunning,
    decode_order,
    encode_answer,
)
from streams.errors import Unreadable

JOBS_KEPT_MAX = 256  # finished jobs stay cached for later polls


class MergeExecutor(Protocol):
    """Runs merges in the background."""

    def submit(self, order: MergeOrder) -> Future[MergeResult]:
        """The future completes once the result's blobs are stored."""
        ...


class MergeJobs:
    """Running and finished merges, keyed by the digest of their order.

    A failed job is dropped once its failure is reported, so the next request retries it.
    """

    def __init__(self, run: str, executor: MergeExecutor) -> None:
        self._run = run
        self._executor = executor
        self._jobs: dict[bytes, Future[MergeResult]] = {}

    @property
    def running_count(self) -> int:
        return sum(not job.done() for job in self._jobs.values())

    def answer(self, request: bytes) -> bytes:
        """Returns the encoded status of a request's job, and starts the job if it is new."""
        return encode_answer(self._handle(request))

    def _handle(self, request: bytes) -> MergerAnswer:
        key = blake3(request).digest()
        job = self._jobs.get(key)
        if job is None:
            try:
                order = decode_order(request)
            except Unreadable as error:
                return MergeFailed(str(error))
            if order.run != self._run:
                return MergeFailed(f"an order of run {order.run}; this merger serves {self._run}")
            if self.running_count >= WAITING_JOBS_MAX:
                return MergeFailed(f"{WAITING_JOBS_MAX} orders are under way here already")
            self._jobs[key] = self._executor.submit(order)
            self._drop_oldest()
            return MergeRunning()
        if not job.done():
            return MergeRunning()
        try:
            return MergeDone.from_result(job.result())
        except (Exception, asyncio.CancelledError) as error:
            del self._jobs[key]
            return MergeFailed(f"{type(error).__name__}: {error}")

    def _drop_oldest(self) -> None:
        while len(self._jobs) > JOBS_KEPT_MAX:
            oldest = next(key for key, job in self._jobs.items() if job.done())
            del self._jobs[oldest]
