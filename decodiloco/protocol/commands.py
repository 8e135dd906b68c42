"""The commands that follow from a state: what the leader has to do next.

A command has a stable key. It is due `after_seconds` after the record at position `since`, on the
leader's clock; a new leader starts the wait again. Commands are derived and never stored, so a new
leader finds the unfinished work of the last one in the state. `decodiloco.syncer` carries them out,
and `draft_events` turns their results into events.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from functools import lru_cache
from typing import Literal

from decodiloco.fragments.schedule import fragment_of_round
from decodiloco.protocol import horizon
from decodiloco.protocol.bandwidth import wanted_change
from decodiloco.protocol.pace import Pace, pace_of
from decodiloco.protocol.penalties import is_due_for_quarantine
from decodiloco.protocol.quorum import decide_window, wanted_quorum
from decodiloco.protocol.shares import has_script_steps_left, have_scripts_ended
from decodiloco.protocol.state import FragmentVersion, Round, RunState
from decodiloco.protocol.stored_versions import holds_up_next_round
from streams.event_parts import ChangedSetting
from streams.value import Value

INCARNATIONS_CACHED_MAX = 4096  # at most 1,024 learners are live at the same time


class _Due(Value, kw_only=True):
    """When a command is due; by default, at once."""

    since: int = 0
    after_seconds: float = 0.0


class OpenRound(_Due):
    """Open the next round."""

    round: int
    fragment: int
    version: int
    pace_seconds: float  # from one round to the next
    grace_seconds_max: float  # from the round's start; then a window with its quorum closes

    @property
    def key(self) -> str:
        return f"open round {self.round}"


class CloseWindow(_Due):
    """Close a round's window with the deltas that are on the tape by then."""

    round: int
    reason: str
    quorum_at: int  # position of the K-th delta, to measure how long the quorum took

    @property
    def key(self) -> str:
        return f"close window {self.round}"


class MergeFragment(_Due):
    """Merge a closed round from the stored deltas."""

    round: int
    closed_at: int  # in the key, since a reopened round needs another merge

    @property
    def key(self) -> str:
        return f"merge round {self.round} closed at {self.closed_at}"


class StoreVersion(_Due):
    """Store the whole state of a fragment at this version."""

    fragment: int
    version: FragmentVersion

    @property
    def key(self) -> str:
        return f"store version {self.version.version} of fragment {self.fragment}"


class DeclareLost(_Due):
    """Declare a learner lost after `after_seconds` without a heartbeat, or quarantine it now."""

    learner: str
    incarnation: int
    reason: Literal["silent", "quarantined"] = "silent"
    why: str = ""

    @property
    def key(self) -> str:
        return f"lose {self.learner} of incarnation {self.incarnation}"


class ChangeQuorum(_Due):
    """Lower the quorum after a quarantine, or raise it again."""

    quorum: int

    @property
    def key(self) -> str:
        return f"change quorum to {self.quorum}"


class ChangeSettings(_Due):
    """Adapt the run to its bandwidth, from the next round on."""

    values: tuple[ChangedSetting, ...]
    reason: str

    @property
    def key(self) -> str:
        return "change settings"


class StoreSnapshot(_Due):
    """Store a snapshot of the state; the last one was recorded at `last_merge`."""

    last_merge: int

    @property
    def key(self) -> str:
        return f"snapshot after that of merge {self.last_merge}"


class RaiseHorizon(_Due):
    """Raise the retention horizon to the snapshot of this position."""

    position: int
    pins: tuple[int, ...] = ()  # in the key, so that a new pin cancels a list made without it

    @property
    def key(self) -> str:
        return f"raise horizon to {self.position}" + "".join(f", pin {pin}" for pin in self.pins)


class SweepStore(_Due):
    """Delete the blobs below the horizon at this position."""

    position: int

    @property
    def key(self) -> str:
        return f"sweep below {self.position}"


class BeginClosing(_Due):
    """Begin to close the run: its configured end is reached."""

    reason: Literal["steps", "tokens"]

    @property
    def key(self) -> str:
        return "begin closing"


class CloseRun(_Due):
    """Close the run with the versions of this merge."""

    merge: int

    @property
    def key(self) -> str:
        return f"close run at merge {self.merge}, as of {self.since}"


Command = (
    OpenRound
    | CloseWindow
    | MergeFragment
    | StoreVersion
    | DeclareLost
    | ChangeQuorum
    | ChangeSettings
    | StoreSnapshot
    | RaiseHorizon
    | SweepStore
    | BeginClosing
    | CloseRun
)


def pending_commands(state: RunState) -> tuple[Command, ...]:
    """All commands that follow from a state, in a fixed order. The last result is cached."""
    # The cache is shared by all threads, so iterate over a copy.
    for known, commands in tuple(_last_result):
        if known is state:
            return commands
    commands = tuple(_find_commands(state))
    _last_result.append((state, commands))
    return commands


_last_result: deque[tuple[RunState, tuple[Command, ...]]] = deque(maxlen=1)


def _find_commands(state: RunState) -> Iterator[Command]:
    """Derives the commands for learners, quorum, rounds, settings and storage, in this order."""
    if state.position == 0:  # the run is not created yet
        return
    # Also after the run is closed: a learner may die before it sends LearnerLeft.
    yield from _learner_commands(state)
    if state.closed is not None:
        return
    quorum = wanted_quorum(state)
    if quorum != state.quorum:
        yield ChangeQuorum(quorum)
    for number in sorted(state.rounds):
        yield from _round_commands(state, number)
    if state.closing is None:
        change = wanted_change(state)
        if change is not None:
            yield ChangeSettings(*change)
        yield from _pace_commands(state)
    else:
        yield from _closing_commands(state)
    for fragment, stored in enumerate(state.stored_versions):
        if stored.due is not None:
            yield StoreVersion(fragment, stored.due)
    if state.step - state.snapshot_step >= state.config.snapshot_every_merges:
        yield StoreSnapshot(state.snapshot_step)
    yield from _retention_commands(state)


def _retention_commands(state: RunState) -> Iterator[Command]:
    """Sweeps the store below the horizon; after that, raises the horizon unless the run closes."""
    retention = state.retention
    if retention.horizon is not None and not retention.horizon.swept:
        yield SweepStore(retention.horizon.position)
        return
    may_raise = state.closing is None and horizon.can_raise_horizon(state)
    if retention.next is not None and may_raise:
        yield RaiseHorizon(retention.next.position, pins=state.config.retention.pins)


def _learner_commands(state: RunState) -> Iterator[Command]:
    """Declares silent learners lost, and quarantines those with too many penalty points."""
    lost_seconds = state.config.times.lost_seconds
    for name in sorted(state.learners):
        learner = state.learners[name]
        incarnation = learner.incarnation
        # A lost learner can return with its points, so it can still be quarantined.
        if learner.status not in ("live", "lost"):
            continue
        may_be_quarantined = learner.marks > 0 and state.closed is None
        if may_be_quarantined and is_due_for_quarantine(state, learner):
            yield DeclareLost(
                name, incarnation, "quarantined", learner.marked_for, since=incarnation
            )
        elif learner.status == "live":
            yield _declare_lost_when_silent(name, incarnation, lost_seconds)


@lru_cache(INCARNATIONS_CACHED_MAX)
def _declare_lost_when_silent(name: str, incarnation: int, lost_seconds: float) -> DeclareLost:
    """The command for a live learner; cached, because every state has the same one for it."""
    return DeclareLost(name, incarnation, since=incarnation, after_seconds=lost_seconds)


def _round_commands(state: RunState, number: int) -> Iterator[Command]:
    """Merges a closed round, or closes the window of an open one that has its quorum."""
    round_ = state.rounds[number]
    if not round_.is_open:
        yield MergeFragment(number, round_.closed_at)
        return
    decision = decide_window(state, round_)
    if decision.action != "wait":
        wait = round_.grace_seconds_max if decision.action == "later" else 0.0
        yield CloseWindow(
            number, decision.reason, decision.quorum_at, since=round_.since, after_seconds=wait
        )


def _pace_commands(state: RunState) -> Iterator[Command]:
    """Begins the closing pass if the run has reached its end, or else opens the next round."""
    end = state.config.end
    if end.steps is not None and state.step >= end.steps:
        yield BeginClosing("steps")
        return
    # A script's tokens are an estimate, so its last step may come a little before or after them.
    has_tokens = end.tokens is not None and state.tokens >= end.tokens
    has_reached_end = has_tokens and not has_script_steps_left(state)
    if has_reached_end or have_scripts_ended(state):
        yield BeginClosing("tokens")
        return
    # Counts ids that ever joined: `learners_min` delays the start, and a later loss does not stop
    # the rounds.
    needed = max(state.config.quorum, state.config.learners_min)
    if len(state.learners) < needed or not state.live_learners:
        return
    pace = pace_of(state)
    if len(state.rounds) >= pace.overlap:
        return
    # The first round has no predecessor to be paced from.
    wait = pace.pace_seconds if state.last_opened else 0.0
    yield from _open_next_round(state, pace, wait)


def _closing_commands(state: RunState) -> Iterator[Command]:
    """Opens the rounds of the closing pass, one per fragment, and then closes the run.

    With fewer live learners than the quorum, the run is closed after `lost_seconds`, once every
    round that has its quorum is merged.
    """
    has_rounds_to_open = state.next_round <= state.closing_rounds[-1]
    if not has_rounds_to_open and not state.rounds:
        yield CloseRun(state.step, since=state.closing_at, after_seconds=0.0)
    elif len(state.live_learners) >= state.quorum:
        if has_rounds_to_open:
            yield from _open_next_round(state, pace_of(state), 0.0)
    elif not any(_needs_no_more_deltas(state, round_) for round_ in state.rounds.values()):
        since = max(state.closing_at, state.liveness_changed)
        yield CloseRun(state.step, since=since, after_seconds=state.config.times.lost_seconds)


def _needs_no_more_deltas(state: RunState, round_: Round) -> bool:
    """Whether a round is being merged or has its quorum."""
    return not round_.is_open or decide_window(state, round_).action != "wait"


def _open_next_round(state: RunState, pace: Pace, wait_seconds: float) -> Iterator[Command]:
    """Opens the next round `wait_seconds` after the last one, if its fragment is ready."""
    fragment = fragment_of_round(state.next_round, len(state.fragments))
    # A version builds on the previous one, so the merge of the last round must come first.
    if state.round_of(fragment) is not None:
        return
    if holds_up_next_round(state, fragment):
        return
    yield OpenRound(
        round=state.next_round,
        fragment=fragment,
        version=state.fragments[fragment].version + 1,
        pace_seconds=pace.pace_seconds,
        grace_seconds_max=pace.window_seconds,
        since=state.last_opened,
        after_seconds=wait_seconds,
    )
