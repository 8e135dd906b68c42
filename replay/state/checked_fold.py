"""Folds a tape with the syncer's state machine, and checks what a live syncer trusts.

That is the rules version, the state digest of each merge, and that each event can be applied.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.snapshot import state_digest
from decodiloco.protocol.state import RunState
from decodiloco.rules_versions import check_rules
from decodiloco.store.run.opening import Opening, opening_mismatch
from replay.errors import Differs
from streams.envelope import Envelope
from streams.events import EventBase, FragmentMerged, LearnerJoined, RunOpened, SyncerTookOver
from streams.value import Value


class FoldedEvent(Value):
    """One event, with the state before and after it."""

    before: RunState
    envelope: Envelope
    after: RunState


Inspect = Callable[[RunState, Envelope], None]


def fold_checked(
    envelopes: Iterable[Envelope], opening: Opening, inspect: Inspect | None = None
) -> Iterator[FoldedEvent]:
    """Folds a tape from its first event on; `inspect` sees each event before it is folded.

    Raises ChainBroken, Differs or RulesUnknown at the first event that is invalid.
    """
    state = initial_state(opening)
    for envelope in envelopes:
        if inspect is not None:
            inspect(state, envelope)
        after = next_state(state, envelope)
        yield FoldedEvent(before=state, envelope=envelope, after=after)
        state = after


def next_state(state: RunState, envelope: Envelope) -> RunState:
    """The state after one more event. Raises ChainBroken, Differs or RulesUnknown if invalid."""
    event = envelope.event
    position = envelope.position
    check = CHECKS_BEFORE_FOLD.get(type(event))
    if check is not None:
        check(state, event, position)
    try:
        return fold(state, envelope)
    except (AssertionError, LookupError, ValueError) as error:
        cause = f"{type(error).__name__}: {error}".rstrip(": ")
        raise Differs(
            f"{event.kind} cannot follow the earlier events ({cause})", position
        ) from error


def _check_opening(state: RunState, event: RunOpened, position: int) -> None:
    fault = opening_mismatch(event, state.opening)
    if fault is not None:
        raise Differs(fault, position)
    _check_rules(state, event, position)


def _check_rules(_: RunState, event: RunOpened | SyncerTookOver, position: int) -> None:
    check_rules(event.rules, f"position {position}")


def _check_versions(state: RunState, event: LearnerJoined, position: int) -> None:
    if len(event.versions) != len(state.fragments):
        counts = f"{len(event.versions)} versions for {len(state.fragments)} fragments"
        raise Differs(f"learner {event.learner} joined with {counts}", position)


def _check_digest(state: RunState, event: FragmentMerged, position: int) -> None:
    """Raises Differs unless the state before a merge has the digest that the syncer recorded."""
    found = state_digest(state)
    if found != event.state_digest:
        raise Differs(
            f"the state before this merge has digest {found.hex()[:16]}, the syncer recorded "
            f"{event.state_digest.hex()[:16]}; the replay differs from the live run",
            position,
        )


CHECKS_BEFORE_FOLD: Mapping[type[EventBase], Callable[[RunState, Any, int], None]] = {
    RunOpened: _check_opening,
    SyncerTookOver: _check_rules,
    LearnerJoined: _check_versions,
    FragmentMerged: _check_digest,
}
