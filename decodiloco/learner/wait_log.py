"""Tracks what a learner waits for, for its log and its heartbeats."""

from __future__ import annotations

from decodiloco.process.host import REAL_HOST, Host


class WaitLog:
    """The waits of one learner, by what is waited for: store, inbox, syncer."""

    def __init__(self, run: str, learner: str, host: Host = REAL_HOST) -> None:
        self._clock = host.monotonic
        self._log = host.logger("learner").bind(run=run, learner=learner)
        self._since_seconds: dict[str, float] = {}

    def begin(self, what: str, why: str) -> None:
        """Logs the start of a wait, unless it has already started."""
        if what not in self._since_seconds:
            self._since_seconds[what] = self._clock()
            self._log.warning(f"waits for the {what}", reason=why)

    def end(self, what: str) -> None:
        """Logs the end of a wait, if there was one."""
        since_seconds = self._since_seconds.pop(what, None)
        if since_seconds is not None:
            seconds = round(self._clock() - since_seconds, 1)
            self._log.info(f"the {what} answers again", after_seconds=seconds)

    def longest(self) -> str:
        """What has been waited for the longest; empty while there is no wait."""
        return next(iter(self._since_seconds), "")

    def info(self, event: str, **fields: object) -> None:
        """Logs a line with the names of the run and the learner."""
        self._log.info(event, **fields)
