"""Waits and problems in heartbeats.

A process reports what it waits for, and why. The leader reports its diagnosis, since learners
read neither the events nor the heartbeats of other learners. Older releases ignore these keys.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

from decodiloco.health.problems import KINDS, Problem, kind_of_wait
from streams.heartbeats import Heartbeat, HeartbeatValue

FINAL_EVALUATION = "final evaluation"  # what a learner that has finished may stay for
PROBLEMS_SENT_MAX = 4
TEXT_BYTES_MAX = 280  # five texts and their keys must fit into a heartbeat
HANG_BYTES_MAX = 700  # with its stack; it must fit beside a learner's two other texts


def wait_values(what: str, why: str) -> dict[str, HeartbeatValue]:
    """The heartbeat values of a wait."""
    return {"waiting": what, "waiting_why": _shorten(why), "waiting_kind": kind_of_wait(what, why)}


def wait_in(heartbeat: Heartbeat) -> tuple[str, str]:
    """The kind of problem that the sender waits on, if any, and its error text."""
    what = heartbeat.text("waiting")
    kind = heartbeat.text("waiting_kind")
    if kind not in ("store_full", "store_denied", "log_full"):
        is_append = (heartbeat.role, what) == ("syncer", "tape")
        kind = "log_stalled" if is_append else kind_of_wait(what, "")
    return kind, heartbeat.text("waiting_why", TEXT_BYTES_MAX)


def evaluation_values(seconds_since: float) -> dict[str, HeartbeatValue]:
    """The heartbeat values of a learner whose last evaluation ended so long ago; 0 during one."""
    return {"since_evaluation": seconds_since} if math.isfinite(seconds_since) else {}


def seconds_since_evaluation(heartbeat: Heartbeat) -> float:
    """0 while the sender evaluates, and infinite if it has not evaluated."""
    seconds = heartbeat.number("since_evaluation")
    return seconds if seconds is not None and seconds >= 0 else math.inf


def disk_values(write_error: str) -> dict[str, HeartbeatValue]:
    """The heartbeat values of a learner whose disk has this error, if it has one."""
    return {"disk_error": _shorten(write_error)} if write_error else {}


def hang_values(text: str) -> dict[str, HeartbeatValue]:
    """The heartbeat values of a learner whose script hangs, as this text says, if it does."""
    return {"hang": _shorten(text, HANG_BYTES_MAX)} if text else {}


def hang_in(heartbeat: Heartbeat) -> str:
    """For how long and where the sender's script has made no progress; empty if it makes some."""
    return heartbeat.text("hang", HANG_BYTES_MAX)


def lacking_values(fragments: Collection[int]) -> dict[str, HeartbeatValue]:
    """The heartbeat values of a learner that needs a whole version of these fragments."""
    return {"lacks": 1 + min(fragments)} if fragments else {}


def lacking_fragment_in(heartbeat: Heartbeat) -> int:
    """The fragment of which the sender needs a whole version, or -1."""
    return (heartbeat.count("lacks") or 0) - 1


def needs_syncer(heartbeat: Heartbeat) -> bool:
    """Whether the sender waits for a syncer even if the run is closed and all learners have left.

    An evaluator has a result to record. A late learner may meet a damaged patch of the final model.
    """
    return heartbeat.role == "evaluator" or lacking_fragment_in(heartbeat) >= 0


def disk_error_in(heartbeat: Heartbeat) -> str:
    """Why the sender cannot write to its disk; empty if it can."""
    return heartbeat.text("disk_error", TEXT_BYTES_MAX)


def problem_values(problems: Sequence[Problem]) -> dict[str, HeartbeatValue]:
    """The heartbeat values of the worst problems."""
    return {
        f"problem.{problem.kind}.{problem.subject}": _shorten(problem.detail)
        for problem in problems[:PROBLEMS_SENT_MAX]
    }


def problems_in(heartbeat: Heartbeat) -> list[Problem]:
    """The problems that a leader reports, without kinds that this build does not know."""
    found = []
    for key in heartbeat.values:
        match key.split("."):
            case ["problem", kind, subject] if kind in KINDS:
                found.append(Problem(kind, heartbeat.text(key, TEXT_BYTES_MAX), subject=subject))
    return found


def is_leading(heartbeat: Heartbeat) -> bool:
    """Whether the sender is a syncer that reports that it leads."""
    return heartbeat.role == "syncer" and heartbeat.count("leading") == 1


def _shorten(text: str, bytes_max: int = TEXT_BYTES_MAX) -> str:
    """Cuts a text in its middle: errors begin with an address and end with the cause."""
    data = text.encode(errors="replace")
    half = (bytes_max - 3) // 2
    if len(data) > bytes_max:
        data = data[:half] + b"..." + data[-half:]
    return data.decode(errors="ignore")
