"""The kinds of problems that a run can have, worst first, each with what to do."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

NAMES_SHOWN_MAX = 4
_FULL = re.compile(r"(disk|is) (\w+ )?full\b|no space|free some space")
# These words are on tapes and in JSON, where they cannot change.
_EXPLAINED = {
    "line up": "upload bandwidth",
    "line down": "download bandwidth",
    "the lines have room": "there is spare bandwidth",
    "no offer admitted": "no delta accepted",
    "late offers": "late deltas",
    "coding": "compression",
    "restarts": "stops or failures",
    "q4": "q4 (4-bit)",
    "q2": "q2 (2-bit)",
}


@dataclass(frozen=True, slots=True)
class ProblemKind:
    """With an `error` the run does not advance, or loses work; with a `warning` it goes on."""

    severity: Literal["error", "warning"]
    headline: str
    advice: str


_RESTORE = "start nothing; point here.nats at the right server, or run `decodiloco restore`"

KINDS = {
    "log_lost": ProblemKind("error", "the log is lost", _RESTORE),
    "log_old": ProblemKind("error", "the log is an old copy", _RESTORE),
    "log_full": ProblemKind(
        "error", "the NATS disk is full", "free space or raise its limit, then restart NATS"
    ),
    "store_full": ProblemKind(
        "error",
        "the store is full",
        "free space, and the run continues; `decodiloco retain --keep-merges N --apply` "
        "keeps fewer blobs",
    ),
    "store_denied": ProblemKind(
        "error",
        "the store denies access",
        "check the credentials, their permissions and the clock; `decodiloco doctor` tests them",
    ),
    "store_damaged": ProblemKind(
        "error", "the store lacks the run's data", "check here.store, and that it is mounted"
    ),
    "store_unreachable": ProblemKind(
        "error",
        "the store does not answer",
        "check the store and the network to it; the run continues when it answers",
    ),
    "log_stalled": ProblemKind(
        "error", "the log accepts no events", "check the NATS servers, their disks and their logs"
    ),
    "no_leader": ProblemKind(
        "error", "no syncer leads", "start one with `decodiloco syncer --id ID`"
    ),
    "duplicate_id": ProblemKind(
        "error",
        "two processes use one learner id",
        "give each its own --id; if there is only one, its log says why it keeps crashing",
    ),
    "too_few_joined": ProblemKind(
        "error",
        "waiting for learners",
        "start them (`decodiloco learner --id ID` or `join`); if they run, their logs say what "
        "they wait for",
    ),
    "no_quorum": ProblemKind(
        "error", "the quorum cannot be met", "start the missing learners, or others with new ids"
    ),
    "learner_hung": ProblemKind(
        "error",
        "a script may hang",
        "see the whole stack in its log; if it only needs longer, raise here.hang_seconds",
    ),
    "round_stalled": ProblemKind(
        "error", "a round is not merged", "see the logs of the processes that it waits for"
    ),
    "loss_spike": ProblemKind(
        "warning",
        "the validation loss has spiked",
        "`decodiloco status` prints the command that rolls the run back",
    ),
    "training_loss_spike": ProblemKind(
        "warning",
        "a learner's loss has spiked",
        "`decodiloco status` prints the command that rolls the run back",
    ),
    "quarantined": ProblemKind(
        "warning",
        "a learner is quarantined",
        "fix its machine, data or learning rate, then restart it",
    ),
    "quorum_lowered": ProblemKind(
        "warning", "the quorum is lowered", "repair and restart the quarantined learners"
    ),
    "refusals": ProblemKind(
        "warning",
        "work is refused",
        "`replay show` prints each rejected delta or message, with the reason",
    ),
    "clipping": ProblemKind(
        "warning",
        "clipping keeps removing most of a tensor's update",
        "compare that learner's learning rate and data with the others'; a higher merge.norm_clip "
        "helps only if they are meant to differ",
    ),
    "low_merged_share": ProblemKind(
        "warning",
        "too little work is merged",
        "`decodiloco status` names the setting that helps",
    ),
    "scripts_differ": ProblemKind(
        "warning", "the learners differ", "correct the script or its data, and start a new run"
    ),
    "disk_unwritable": ProblemKind(
        "warning",
        "a learner cannot write its disk",
        "free space or set here.disk; else it downloads more, and a crash loses optimizer state",
    ),
    "disk_filling": ProblemKind(
        "warning",
        "a disk is filling up",
        "add space; for the store, `decodiloco retain --keep-merges N --apply` keeps fewer blobs",
    ),
}
"""A cause comes before its effects. The keys are public: they are in JSON and in metrics."""

MISSING_LEARNERS = ("too_few_joined", "no_quorum")
_OF_LEARNERS = (
    "duplicate_id",
    "learner_hung",
    "quarantined",
    "clipping",
    "scripts_differ",
    "disk_unwritable",
)
_GUEST_HEADLINES = {"log_full": "the host's disk is full", "no_leader": "the host does not merge"}


@dataclass(frozen=True, slots=True)
class Problem:
    """One problem. A log reports it again only if its `subject` changes.

    `since_seconds` is Unix time, if it is known. `instead` replaces the advice of the kind, and
    `headline` its headline.
    """

    kind: str
    detail: str
    since_seconds: float | None = None
    subject: str = ""
    instead: str = ""
    headline: str = ""

    @property
    def text(self) -> str:
        return f"{self.headline or KINDS[self.kind].headline}: {self.detail}"

    @property
    def advice(self) -> str:
        return self.instead or KINDS[self.kind].advice

    def as_plain(self) -> dict[str, Any]:
        """The problem as a dict, with the keys that `--json` prints."""
        return {
            "kind": self.kind,
            "severity": KINDS[self.kind].severity,
            "text": self.text,
            "advice": self.advice,
            "since": self.since_seconds,
        }


def for_guest(problem: Problem) -> Problem:
    """A problem as an invited machine shows it, which can fix only what is wrong with a learner."""
    if problem.kind in _OF_LEARNERS:
        return problem
    advice = "wait; if it persists, ask the run's host to check its status"
    return replace(problem, instead=advice, headline=_GUEST_HEADLINES.get(problem.kind, ""))


def worst_first(problems: Iterable[Problem]) -> list[Problem]:
    """The first problem of each kind, in the order of KINDS."""
    first: dict[str, Problem] = {}
    for problem in problems:
        first.setdefault(problem.kind, problem)
    return [first[kind] for kind in KINDS if kind in first]


def kind_of_wait(what: str, why: str) -> str:
    """The kind of problem behind a wait with this error text; empty if the wait proves none."""
    why = why.lower()
    is_full = _FULL.search(why) is not None
    if what != "store":
        return "log_full" if is_full else ""
    if is_full:
        return "store_full"
    is_denied = "denied" in why or "write access" in why
    return "store_denied" if is_denied else "store_unreachable"


def explained(stored: object) -> str:
    """A stored reason, bottleneck or codec in the words that users know."""
    return re.sub(rf"\b({'|'.join(_EXPLAINED)})\b", lambda word: _EXPLAINED[word[0]], str(stored))


def format_some(items: Sequence[str], separator: str = ", ") -> str:
    """The first items, and how many follow."""
    more = len(items) - NAMES_SHOWN_MAX
    return separator.join(items[:NAMES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
