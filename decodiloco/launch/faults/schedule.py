"""Schedules of faults: what happens to which process, and when. Pure.

`--kill`, `--spot` and `--faults` each give a schedule, and `FaultInjector` carries them out.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from decodiloco.config.availability import Availability
from decodiloco.config.rate_schedule import progress
from decodiloco.errors import ConfigInvalid
from decodiloco.protocol.state import RunState

FaultKind = Literal["kill", "leave", "join", "pause", "resume"]
"""SIGKILL, SIGTERM, the return or late arrival of a learner, SIGSTOP and SIGCONT."""

LEADER = "syncer"  # as a target: the syncer that leads
ANY_LEARNER = "learner"  # as a target: the live learner with the last id
SENDER = "faults"  # of the events that record them
_KILL_PATTERN = re.compile(r"([a-z0-9][a-z0-9-]{0,47})@([0-9]{1,9})")


@dataclass(frozen=True, slots=True)
class Fault:
    """One thing that happens to one process.

    Its place is `fraction` of the run's length, or `merge` if either run has no length.
    """

    kind: FaultKind
    target: str
    merge: int = 0
    fraction: float | None = None
    seconds: float = 0.0  # since the run was created or continued; it comes no earlier
    # The time since the fault before, in rounds. It decides where progress cannot: within one
    # round, and while too many learners are down.
    gap_rounds: float = 0.0
    stays_down: bool = False  # until its `join`; otherwise the target is restarted

    @property
    def place(self) -> tuple[int, float | None]:
        return self.merge, self.fraction

    def is_due(self, state: RunState) -> bool:
        """Whether the run has reached the fault's place."""
        done = progress(state.config.end, state.step, state.tokens)
        if done is None or self.fraction is None:
            return state.step >= self.merge
        return done >= self.fraction and bool(state.last_opened)


def parse_kills(
    options: Sequence[str], end_merges: int | None, ids: Sequence[str]
) -> tuple[Fault, ...]:
    """Parses `--kill learner@40`, `syncer@60` or `b@40`; `none` alone stands for no kill."""
    if list(options) == ["none"]:
        return ()
    kills = []
    targets = ANY_LEARNER, LEADER, *ids
    for text in options:
        match = _KILL_PATTERN.fullmatch(text)
        if match is None:
            raise ConfigInvalid(
                f"--kill {text!r}: write it as learner@40, syncer@60 or an id, b@40"
            )
        target, merge = match.groups()
        kill = Fault("kill", target, int(merge))
        if end_merges is not None and kill.merge >= end_merges:
            raise ConfigInvalid(
                f"--kill {text}: the run ends at merge {end_merges}; use an earlier one"
            )
        if kill.target not in targets:
            raise ConfigInvalid(
                f"--kill {text}: no such target; choose one of {', '.join(targets)}"
            )
        kills.append(kill)
    return tuple(sorted(kills, key=lambda kill: (kill.merge, kill.target)))


def spot_faults(
    availability: Availability, ids: Sequence[str], elapsed_seconds: Callable[[], float]
) -> Iterator[Fault]:
    """The joins and leaves that make the number of spot learners follow `availability`.

    Each of its spans is a duration and the number of learners during it. The spans repeat, so the
    faults are endless unless that number is constant. Spans that are over when their turn comes are
    skipped.
    """
    is_constant = len({round(count) for length, count in availability.spans if length}) == 1
    present = 0
    begin_seconds = 0.0
    for length_seconds, count in availability.repeated_spans():
        end_seconds = begin_seconds + length_seconds
        if end_seconds > max(begin_seconds, elapsed_seconds()):
            wanted = round(count)
            for id_ in reversed(ids[wanted:present]):
                yield Fault("leave", id_, seconds=begin_seconds, stays_down=True)
            for id_ in ids[present:wanted]:
                yield Fault("join", id_, seconds=begin_seconds)
            present = wanted
            if is_constant:
                return
        begin_seconds = end_seconds


def pending_faults(faults: Sequence[Fault], state: RunState) -> list[Fault]:
    """The faults that are still to come: a continued run may have passed some."""
    coming = [fault for fault in faults if not (state.step and fault.is_due(state))]
    first_of_target = {fault.target: fault for fault in reversed(coming)}
    # A resume whose pause has passed is dropped too, since the restarted process is not paused.
    return [
        fault
        for fault in coming
        if fault.kind != "resume" or fault is not first_of_target[fault.target]
    ]


def late_joiners(faults: Sequence[Fault]) -> list[str]:
    """The learners that are down until their first fault."""
    first_kinds = {fault.target: fault.kind for fault in reversed(faults)}
    return sorted(target for target, kind in first_kinds.items() if kind == "join")


def find_target(fault: Fault, learners: Sequence[str], leader: str | None) -> str | None:
    """The id of the process to strike now; None while there is none."""
    if fault.target == LEADER:
        return leader
    if fault.target == ANY_LEARNER:
        return max(learners, default=None)
    return fault.target if fault.target in (*learners, leader) else None
