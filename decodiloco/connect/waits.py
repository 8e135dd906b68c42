"""What a service waits for while a server fails, for its log and its heartbeats."""

from __future__ import annotations

from decodiloco.health.problems import kind_of_wait
from decodiloco.health.relay import wait_values
from decodiloco.process.host import REAL_HOST, Host
from streams.heartbeats import HeartbeatValue


class Waits:
    """Logs a wait once per cause, however many jobs share it and however often they retry."""

    def __init__(self, role: str, host: Host = REAL_HOST) -> None:
        self._log = host.logger(role)
        self._by_job: dict[str, tuple[str, str]] = {}  # what each waits for, and why
        self._logged_kinds: dict[str, set[str]] = {}

    def begin(self, what: str, why: str, job: str = "") -> None:
        """Records that a job waits for `what`: the store, the tape or the inbox.

        `why` is the error's text. Each kind of cause is logged only once while the wait lasts.
        """
        self._by_job[job] = what, why
        kind = kind_of_wait(what, why)
        logged = self._logged_kinds.setdefault(what, set())
        if kind not in logged:
            logged.add(kind)
            self._log.warning(f"waits for the {what}", reason=why)

    def end(self, job: str = "") -> None:
        """Records that a job has succeeded, and logs if it was the last one to wait."""
        if what := self.abandon(job):
            self._log.info(f"the {what} answers again")

    def abandon(self, job: str = "") -> str:
        """Forgets a job. Returns what it waited for, unless another job still does."""
        what, _ = self._by_job.pop(job, ("", ""))
        if any(other == what for other, _ in self._by_job.values()):
            return ""
        self._logged_kinds.pop(what, None)
        return what

    @property
    def longest(self) -> tuple[str, str]:
        """What has been waited for the longest, and why; empty while there is no wait."""
        return next(iter(self._by_job.copy().values()), ("", ""))

    def heartbeat_values(self) -> dict[str, HeartbeatValue]:
        what, why = self.longest
        return wait_values(what, why) if what else {}
