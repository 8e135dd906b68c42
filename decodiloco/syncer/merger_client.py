"""The leader's client for mergers: the I/O around `MergeRequest`.

Mergers are discovered by their heartbeats and polled until they finish. If one fails or falls
silent, the next is tried; if none is left, the syncer does the work itself. The tape does not
record who merged, because the result is bit-identical.
"""

from __future__ import annotations

import asyncio

from decodiloco.config import TimesConfig
from decodiloco.merge.order import MergeOrder, VersionName
from decodiloco.merger.request import (
    AskLater,
    MergeFailed,
    MergeRequest,
    MergeResult,
    Order,
    VersionDone,
)
from decodiloco.process.host import Host
from decodiloco.syncer.liveness import Liveness
from streams.calls import CALL_BYTES_MAX, Calls
from streams.errors import TransientError


class MergerClient:
    """Distributes merges over the live mergers of a run."""

    def __init__(self, calls: Calls, liveness: Liveness, times: TimesConfig, host: Host) -> None:
        self._calls = calls
        self._liveness = liveness
        self._times = times
        self._clock = host.monotonic
        self._log = host.logger("syncer")

    async def merge(self, order: MergeOrder) -> MergeResult | None:
        """Returns a merger's result, or None if the caller must merge locally."""
        result = await self._request(order)
        assert not isinstance(result, VersionDone), "the request checks the kind of its answer"
        return result

    async def store(self, version: VersionName) -> bool:
        """Whether a merger says that it has stored this version."""
        return await self._request(version) is not None

    async def _request(self, order: Order) -> MergeResult | VersionDone | None:
        """Asks one live merger after the other; None if there is none, or all of them fail."""
        if not self._available():
            return None
        request = MergeRequest(order, self._times.takeover_seconds)
        if request.is_too_large:
            self._log.warning(
                "merge request too large; merging locally",
                round=order.round,
                bytes=len(request.payload),
                bytes_max=CALL_BYTES_MAX,
            )
            return None
        while name := request.next_merger(self._available(), self._clock()):
            result = await self._poll(name, request)
            if result is not None:
                return result
        if request.tried_mergers:
            self._log.warning(
                "all mergers failed; merging locally",
                round=order.round,
                asked=sorted(request.tried_mergers),
            )
        return None

    def _available(self) -> set[str]:
        """The names of the mergers whose heartbeats have been heard recently."""
        return self._liveness.heard_ids("merger", self._times.takeover_seconds)

    async def _poll(self, name: str, request: MergeRequest) -> MergeResult | VersionDone | None:
        """Polls one merger until it finishes; None if it fails or stays silent."""
        while True:
            try:
                payload = await self._calls.call(name, request.payload)
                outcome = request.handle_answer(payload, self._clock())
            except TransientError as error:  # only the call failed; a local merge may still work
                outcome = MergeFailed(str(error))
            if isinstance(outcome, AskLater):
                await asyncio.sleep(outcome.after_seconds)
            elif isinstance(outcome, MergeFailed):
                self._log.warning(
                    "a merger does not merge",
                    merger=name,
                    round=request.order.round,
                    why=outcome.why,
                )
                return None
            else:
                return outcome
