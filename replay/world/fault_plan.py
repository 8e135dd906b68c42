"""The kinds of faults, and one planned fault. It loads no torch, for `--faults list`."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault: when it begins, how long it lasts, and the seed of its own choices.

    `choices` are those from lists that grow with the simulator: the point of a kill or pause
    (none for any), the corruption of a delta, or the keys of changed settings.
    """

    kind: str
    number: int
    at_seconds: float
    seconds: float
    draw: int
    choices: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        """Its name on the command line."""
        return f"{self.kind}.{self.number}"


@dataclass(frozen=True, slots=True)
class FaultKind:
    """How many faults of a kind a world may have, and how long one lasts."""

    description: str
    count_max: int
    seconds_min: float = 1.0
    seconds_max: float = 1.0


FAULT_KINDS = {
    "kill-learner": FaultKind("a learner is killed between two of its operations", 8, 1, 15),
    "kill-syncer": FaultKind("a syncer is killed between two of its operations", 8, 0.5, 10),
    "kill-merger": FaultKind("a merger is killed between two of its operations", 8, 1, 10),
    "kill-all": FaultKind("all processes are killed at once, as by a power cut", 1, 1, 5),
    "site-loss": FaultKind("half of the learners are killed at once", 1, 5, 30),
    "no-quorum": FaultKind("so many learners are down that no quorum can be met", 1, 10, 30),
    "pause-learner": FaultKind("a learner is paused", 4, 1, 25),
    "pause-syncer": FaultKind("a syncer is paused", 3, 1, 15),
    "pause-merger": FaultKind("a merger is paused during a merge", 6, 2, 15),
    "old-syncer": FaultKind("the leader is paused until a standby has taken over", 2, 6, 20),
    "slow-learner": FaultKind("a learner is several times slower", 3, 5, 40),
    "slow-syncer": FaultKind("a syncer is several times slower", 2, 5, 20),
    "slow-merger": FaultKind("a merger is several times slower", 2, 5, 20),
    "churn": FaultKind("learners leave on a stop notice and return", 4, 3, 20),
    "doubled-learner": FaultKind("a second process joins with a learner's id", 2),
    "clock-jump": FaultKind("a syncer's wall clock jumps", 3, 5, 60),
    "cut-one-way": FaultKind("one direction of one link is cut", 5, 1, 15),
    "cut-off": FaultKind("a machine is cut off from NATS and the store", 4, 1, 20),
    "swizzle": FaultKind("machines are cut off one by one and return in another order", 1, 8, 25),
    "nats-down": FaultKind("NATS is down and returns with all its data", 2, 1, 12),
    "nats-hang": FaultKind("NATS hangs, then handles all requests that have piled up", 2, 1, 12),
    "append-unknown": FaultKind("appends lose their request or reply, or arrive late", 2, 5, 40),
    "say-unknown": FaultKind("inbox messages or their replies are lost or late", 2, 5, 40),
    "call-unknown": FaultKind("calls to mergers or their replies are lost or late", 2, 5, 40),
    "double-letters": FaultKind("inbox messages are stored twice, some much later", 2, 5, 40),
    "late-messages": FaultKind("messages are delayed, so that others overtake them", 2, 5, 30),
    "store-errors": FaultKind("the store answers with errors", 2, 2, 20),
    "store-down": FaultKind("the store does not answer", 2, 1, 12),
    "store-hang": FaultKind("the store hangs, then handles all requests", 2, 1, 12),
    "store-full": FaultKind("the store's disk is full: uploads fail", 1, 2, 15),
    "store-slow": FaultKind("learners' transfers take several times as long", 2, 3, 25),
    "store-unknown": FaultKind("store requests or their replies are lost or late", 2, 5, 30),
    "store-corrupt": FaultKind("deltas are stored truncated or with a flipped bit", 2, 3, 30),
    "store-missing": FaultKind("deltas disappear after their upload", 2, 3, 30),
    "torn-file": FaultKind("a recorder's file is cut within a record, then continued", 1),
    "poison-delta": FaultKind("a learner submits corrupted deltas", 4, 3, 40),
    "broken-model": FaultKind("a parameter of a learner becomes NaN", 3),
    "malformed": FaultKind("an inbox receives undecodable or forbidden messages", 4),
    "lying-words": FaultKind("a client with valid credentials sends impossible values", 3),
    "old-log": FaultKind("NATS restarts with an old copy of the tape", 1, 6, 15),
    "empty-log": FaultKind("NATS restarts empty, and a script creates the run again", 1, 6, 15),
    "store-denied": FaultKind("the store answers 403 for ten seconds", 1, 10, 10),
    "nats-disk-full": FaultKind("NATS restarts on a full disk and refuses writes", 1, 10, 20),
    "early-blow-up": FaultKind("a learner's parameters blow up in the first steps", 1, 20, 20),
    "nan-loss": FaultKind("a learner with sound parameters reports NaN as its loss", 2, 5, 30),
    "quorum-poisoned": FaultKind("only a quorum of learners is up, and one submits NaN", 1, 20, 40),
    "late-open": FaultKind("all processes start before the run is created", 1, 2, 10),
    "disk-wiped": FaultKind("a learner's disk is wiped, while it runs or as it is killed", 4, 1, 8),
    "disk-damaged": FaultKind("files on a learner's disk are truncated or changed", 4, 1, 8),
    "disk-full": FaultKind("a learner's disk is full", 3, 3, 40),
    "patch-damaged": FaultKind("the newest patch is changed, truncated or lost in the store", 4),
    "version-lost": FaultKind("the outer momentum of a stored version is lost in the store", 4),
    "set": FaultKind("an operator changes settings", 8),
    "set-at-takeover": FaultKind("settings change as the leader is killed", 2, 2, 10),
    "set-at-closing": FaultKind("settings change around the start of the closing pass", 1),
}

NEED_MERGERS = ("kill-merger", "pause-merger", "slow-merger", "call-unknown")

NEED_RULES_3 = (
    "disk-wiped",
    "disk-damaged",
    "disk-full",
    "set",
    "set-at-takeover",
    "set-at-closing",
)

NEED_RULES_6 = ("patch-damaged", "version-lost")

AT_THE_START = ("early-blow-up", "late-open")
