"""Lets the launcher's event loop take its work in batches while a run trains.

Events, heartbeats, pings and polls would wake it some forty times a second. Beside busy learners,
each waking finds cold caches and costs several times the work that it brings.
"""

from __future__ import annotations

import asyncio
import selectors
import time

from decodiloco.config.times import SUPERVISOR_POLL_SECONDS

DOZE_AFTER_SECONDS = 0.01  # for more work for the launcher; then: it sleeps until its next look


class DozingSelector(selectors.DefaultSelector):
    """While it `may_doze`, an idle loop ignores its sockets and timers for a moment.

    A busy loop never dozes, so this adds latency but does not limit throughput.
    """

    may_doze = False

    def new_loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.SelectorEventLoop(self)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Waits for ready sockets, but lets an idle event loop wake less often.

        If `may_doze` is set and nothing is ready soon, it sleeps for a whole poll interval,
        ignoring `timeout`, and then returns all that has become ready. That saves CPU beside busy
        learners.
        """
        is_timer_near = timeout is not None and timeout <= DOZE_AFTER_SECONDS
        if not self.may_doze or is_timer_near:
            return super().select(timeout)
        if ready := super().select(DOZE_AFTER_SECONDS):  # such as the reply to a request
            return ready
        time.sleep(SUPERVISOR_POLL_SECONDS)
        return super().select(0)
