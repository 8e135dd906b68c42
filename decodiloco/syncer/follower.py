"""Follows the tape, folds each record into the state, and remembers when it arrived.

Leader and standby do the same: a leader's own events reach its state when they are read back.
`catch_up` gives the state from which a process begins to follow.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress

from decodiloco.connect.backends import Backends
from decodiloco.errors import Disagreement
from decodiloco.protocol.draft_events import PlannedRecord
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.snapshot import state_digest
from decodiloco.protocol.state import RunState
from decodiloco.rules_versions import check_rules
from decodiloco.store.run.stored_opening import read_opening
from decodiloco.syncer.stored_states import newest_stored_state
from streams.envelope import Envelope
from streams.errors import UsageError
from streams.events import FragmentMerged, RunOpened, SyncerTookOver

# Arrival times are kept for so many positions; beyond that, the older half is forgotten.
ARRIVALS_MAX = 20_000


class TapeFollower:
    """Keeps a state up to date with the tape and wakes the tasks that wait for it."""

    def __init__(self, backends: Backends, state: RunState) -> None:
        self.state = state
        self._backends = backends
        self._planned: dict[bytes, RunState] = {}  # by the digest of the record that leads to it
        self._folded_at: dict[int, float] = {}  # by position
        self._last_record_at = asyncio.get_running_loop().time()
        self._changed = asyncio.Event()  # `notify` sets and replaces it

    async def follow(self, observe: Callable[[Envelope], None] = lambda _: None) -> None:
        """Folds until cancelled. Raises Corrupt at a record that does not fit the state."""
        loop = asyncio.get_running_loop()
        async for envelope in self._backends.tape.follow(self.state.position):
            self.state = self._fold(envelope)
            observe(envelope)
            self._last_record_at = self._folded_at[envelope.position] = loop.time()
            self._trim_folded_at()
            self.notify()

    def expect(self, batch: Sequence[PlannedRecord]) -> None:
        """Caches the states of the leader's next batch, so that it is not folded twice.

        Replaces the previous batch.
        """
        self._planned = {record.envelope.digest: record.state for record in batch}

    def notify(self) -> None:
        """Wakes all waiters, once however often it is called in one turn of the event loop."""
        changed = self._changed
        self._changed = asyncio.Event()
        changed.set()

    async def wait_for_position(self, position: int) -> None:
        """Waits until the record at this position is folded."""
        while self.state.position < position:
            await self._changed.wait()

    async def wait_for_change(self, seconds_max: float) -> None:
        """Waits for the next `notify`, at most `seconds_max`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, seconds_max)):
                await self._changed.wait()

    def folded_at(self, position: int, otherwise: float) -> float:
        """Event loop time at which a position was folded; `otherwise` if unknown."""
        return self._folded_at.get(position, otherwise)

    def idle_seconds(self) -> float:
        """Seconds since the last record."""
        return asyncio.get_running_loop().time() - self._last_record_at

    def _fold(self, envelope: Envelope) -> RunState:
        """Folds a record, or takes the state that `expect` cached for it.

        A digest covers the record and all before it, so a cached state is right if the digest
        matches and the record follows our last.
        """
        cached = self._planned.pop(envelope.digest, None)
        if cached is not None and envelope.previous == self.state.digest:
            return cached
        return fold_checked(self.state, envelope)

    def _trim_folded_at(self) -> None:
        if len(self._folded_at) > ARRIVALS_MAX:
            for position in sorted(self._folded_at)[: ARRIVALS_MAX // 2]:
                del self._folded_at[position]


def fold_checked(state: RunState, envelope: Envelope) -> RunState:
    """Folds a record after checking its rules version or state digest, if it has either."""
    event = envelope.event
    if isinstance(event, SyncerTookOver):
        check_rules(event.rules, f"run {state.run}, position {envelope.position}")
    if isinstance(event, FragmentMerged) and event.state_digest != state_digest(state):
        raise Disagreement(
            f"run {state.run}, position {envelope.position}: the writer's state differs from the "
            "one replayed here; compare with `decodiloco verify`"
        )
    return fold(state, envelope)


async def catch_up(backends: Backends) -> RunState:
    """The state at the tape's end, folded from the newest usable snapshot or the start."""
    first = await backends.tape.read(0, 1)
    if not first or not isinstance(first[0].event, RunOpened):
        raise UsageError(f"run {backends.tape.run} does not exist yet: run `decodiloco open` first")
    opening = await asyncio.to_thread(read_opening, backends.store, first[0].event)
    last = await backends.tape.last()
    state = await newest_stored_state(
        backends.tape,
        backends.store,
        opening,
        last,
        last + 1,
        backends.host.logger("syncer").warning,
    )
    state = state or initial_state(opening)
    if state.position < last:
        async with aclosing(backends.tape.follow(state.position)) as records:
            async for envelope in records:
                state = fold_checked(state, envelope)
                if state.position >= last:
                    break
    return state
