"""What a learner waits for and what is wrong with its run, for its log and its heartbeats.

A wait has a `what`, such as "store", and a `why`. Its start and its end are each logged once,
however often the caller retries.
"""

from __future__ import annotations

from collections.abc import Callable

from decodiloco.config.times import DIAGNOSIS_SECONDS
from decodiloco.health.problem_log import ProblemLog
from decodiloco.health.problems import MISSING_LEARNERS, Problem, for_guest, kind_of_wait
from decodiloco.health.relay import (
    evaluation_values,
    hang_values,
    is_leading,
    problems_in,
    wait_values,
)
from decodiloco.process.host import REAL_HOST, Host
from decodiloco.process.token_rate import TokenRate
from decodiloco.process.units import format_size, format_time_left
from streams.access.invitation import Invitation
from streams.heartbeats import Heartbeat, HeartbeatValue

DOWNLOAD_LOG_SECONDS = 2.0  # for the first download of a learner; then: its progress is logged


class WaitLog:
    """The waits of one learner, by what is waited for: store, inbox, syncer.

    A guest cannot repair the services of its host, so it logs them all as one wait. `log` adds the
    names of run and learner.
    """

    def __init__(
        self, run: str, learner: str, host: Host = REAL_HOST, invitation: Invitation | None = None
    ) -> None:
        self.invitation = invitation  # None unless this learner is a guest
        self.learning_rate = 0.0  # of the last step, for heartbeats
        self.held_for = ""  # what training itself waits for, such as "last merges"; else empty
        self.hang = ""  # for how long and where the script has made no progress; else empty
        self.is_joining = False  # from the learner's start until its join is on the tape
        self._clock = host.monotonic
        self.log = host.logger("learner").bind(run=run, learner=learner)
        self._since_seconds: dict[str, float] = {}  # by `what`, when each current wait began
        self._reasons: dict[str, str] = {}  # by `what`, the newest `why`
        # By a wait's name in the log, the kinds of cause, such as "store_full", logged so far.
        self._kinds: dict[str, set[str]] = {}
        self._slow: dict[object, str] = {}  # the transfers that take long, each with the reason
        self._problems = ProblemLog(self.log)
        self._rate = TokenRate()
        # Just after the join, the leader's problems may still call this learner missing.
        self._ignore_problems_until_seconds = float("-inf")
        # When the last evaluation ended, for heartbeats, so that it is not taken for a stall.
        self._evaluation_end_seconds = float("-inf")  # +inf during an evaluation

    def begin(self, what: str, why: str) -> None:
        """Logs the start of a wait, and each further kind of cause once."""
        name = self._name_of(what)
        kind = kind_of_wait(what, why)
        kinds = self._kinds.setdefault(name, set())
        self._since_seconds.setdefault(what, self._clock())
        self._reasons[what] = why
        if kind not in kinds:
            kinds.add(kind)
            self.log.warning(f"waits for the {name}", reason=why, waits_for=name)

    def end(self, what: str) -> None:
        """Logs the end of a wait, if there was one."""
        name = self._name_of(what)
        since_seconds = self._since_seconds.pop(what, None)
        if since_seconds is not None and name not in map(self._name_of, self._since_seconds):
            del self._kinds[name]
            seconds = round(self._clock() - since_seconds, 1)
            self.log.info(f"the {name} answers again", after_seconds=seconds)

    def _name_of(self, what: str) -> str:
        """What the log calls this wait: "host" for any service that a guest's host runs."""
        is_hosted = self.invitation and (what != "store" or self.invitation.has_hosted_store)
        return "host" if is_hosted else what

    def begin_slow(self, transfer: object, why: str) -> None:
        """Notes a transfer that takes long. Logs it unless another is slow, or the store fails."""
        if not self._slow and "store" not in self._since_seconds:
            self.log.info("a transfer is slow", reason=why)
        self._slow[transfer] = why

    def end_slow(self, transfer: object) -> None:
        """Forgets a transfer, if it was slow."""
        self._slow.pop(transfer, None)

    @property
    def is_evaluating(self) -> bool:
        return self._evaluation_end_seconds == float("inf")

    def begin_evaluation(self) -> None:
        """Notes that the script makes no steps for now, so that nobody reports a stall."""
        self._evaluation_end_seconds = float("inf")

    def end_evaluation(self) -> None:
        self._evaluation_end_seconds = self._clock()

    def download(self, total_bytes: int) -> Callable[[int], None]:
        """Logs the progress of loading the model. Call the result with the bytes of each part."""
        began_seconds = logged_seconds = self._clock()
        done_bytes = 0
        size = format_size(total_bytes)
        if total_bytes:
            self.log.info("loading the model", size=size, about="protocol")

        def advance(size_bytes: int) -> None:
            nonlocal done_bytes, logged_seconds
            done_bytes += size_bytes
            is_due = self._clock() - logged_seconds >= DOWNLOAD_LOG_SECONDS
            if is_due and done_bytes < total_bytes:  # the join follows its end
                logged_seconds = self._clock()
                left = (logged_seconds - began_seconds) * (total_bytes / done_bytes - 1)
                done = f"{100 * done_bytes // total_bytes} % of {size}"
                self.log.info(f"loading the model: {done}{format_time_left(left)}")

        return advance

    def waits_for(self, what: str) -> bool:
        """Whether there is a wait for this, even if it is not the longest.

        A learner that is cut off misses the syncer first, and only then the store.
        """
        return what in self._since_seconds

    def longest(self) -> str:
        """What has been waited for the longest; empty while there is no wait."""
        return next(iter(self._since_seconds), "")

    def heartbeat_values(self, tokens_trained: int) -> dict[str, HeartbeatValue]:
        """The longest wait and the current rates. Call it for each heartbeat."""
        what = self.longest()
        if "syncer" in self._since_seconds and not self.invitation:
            self._problems.update([Problem("no_leader", self._reasons["syncer"])], False)
        waiting = wait_values(what, self._reasons[what]) if what else {"waiting": self.held_for}
        slow = {"slow": next(iter(self._slow.values()))} if self._slow and not what else {}
        return {
            **waiting,
            **slow,
            **hang_values(self.hang),
            **evaluation_values(max(0.0, self._clock() - self._evaluation_end_seconds)),
            "tokens_per_second": self._rate.measure(self._clock(), tokens_trained),
            "lr": self.learning_rate,
        }

    def joined(self, **fields: object) -> None:
        """Logs the join, and briefly ignores diagnoses that may still call this learner missing."""
        self._ignore_problems_until_seconds = self._clock() + 2 * DIAGNOSIS_SECONDS
        self.is_joining = False
        self.log.info("joined", about="protocol", **fields)

    def hear(self, heartbeat: Heartbeat) -> None:
        """Logs the new problems in a leader's heartbeat."""
        if self._clock() < self._ignore_problems_until_seconds:
            return
        if is_leading(heartbeat) and "problems" in heartbeat.values:
            problems = problems_in(heartbeat)
            is_complete = len(problems) == heartbeat.count("problems")
            if self.is_joining:  # the missing learner may be this one
                problems = [problem for problem in problems if problem.kind not in MISSING_LEARNERS]
            if self.invitation:
                problems = [*map(for_guest, problems)]
            self._problems.update(problems, is_complete)
