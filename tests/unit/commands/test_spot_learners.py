"""Spot learners start and stop by their trace, and never run twice at the same time."""

import asyncio
import math
import selectors
from contextlib import suppress
from itertools import islice

from decodiloco.config.availability import Availability
from decodiloco.launch.built_in import run_spot_learners
from decodiloco.launch.plan import ProcessSpec, spot_processes


def periods(*spans: tuple[float, float], slot: int) -> list[tuple[float, float]]:
    return list(islice(Availability(spans).presence(slot), 3))


def test_the_last_slot_to_be_filled_is_emptied_first():
    spans = ((10.0, 0.0), (5.0, 2.0), (5.0, 1.0))
    assert periods(*spans, slot=0) == [(10.0, 20.0), (30.0, 40.0), (50.0, 60.0)]
    assert periods(*spans, slot=1) == [(10.0, 15.0), (30.0, 35.0), (50.0, 55.0)]
    assert periods(*spans, slot=2) == []


def test_a_period_continues_into_the_repetition_of_the_trace():
    assert periods((4.0, 1.0), (6.0, 0.0), (2.0, 1.0), slot=0) == [
        (0.0, 4.0), (10.0, 16.0), (22.0, 28.0),
    ]  # fmt: skip


def test_a_slot_that_is_always_filled_has_one_endless_period():
    assert periods((4.0, 1.0), (6.0, 3.0), slot=0) == [(0.0, math.inf)]


def test_learner_counts_are_rounded():
    assert Availability(((1.0, 0.4), (1.0, 2.6))).learners_max == 3
    assert periods((1.0, 0.4), (1.0, 0.6), slot=0)[0] == (1.0, 2.0)


class VirtualClock(selectors.SelectSelector):
    """A selector that advances virtual time instead of blocking."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        assert timeout is not None, "nothing will ever happen again"
        self.now += timeout
        return super().select(0)


class Machines:
    """Fake processes. The first stops take `leave_seconds`, later ones no time."""

    def __init__(self, *leave_seconds: float) -> None:
        self.log: list[tuple[float, str, str]] = []
        self._leave_seconds = list(leave_seconds)
        self._gone: dict[str, asyncio.Event] = {}

    async def start(self, process: ProcessSpec) -> None:
        assert process.id not in self._gone, "it has not left yet"
        gone = self._gone[process.id] = asyncio.Event()
        self._note("start", process)
        await gone.wait()

    async def stop(self, process: ProcessSpec) -> None:
        self._note("stop", process)
        await asyncio.sleep(self._leave_seconds.pop(0) if self._leave_seconds else 0.0)
        self._gone.pop(process.id).set()

    def _note(self, what: str, process: ProcessSpec) -> None:
        self.log.append((round(asyncio.get_running_loop().time(), 3), what, process.id))


def simulate(machines, seconds, *spans):
    """The starts and stops within `seconds`, sorted by time and id."""
    availability, clock = Availability(spans), VirtualClock()
    processes = spot_processes("runs/x", availability.learners_max)

    def virtual_loop() -> asyncio.AbstractEventLoop:
        loop = asyncio.SelectorEventLoop(clock)
        loop.time = lambda: clock.now  # type: ignore[method-assign]
        return loop

    async def follow() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await run_spot_learners(availability, processes, machines.start, machines.stop, 0.0)

    with asyncio.Runner(loop_factory=virtual_loop) as runner:
        runner.run(follow())
    return sorted(machines.log, key=lambda entry: (entry[0], entry[2]))


def test_learners_start_and_stop_by_the_trace():
    assert simulate(Machines(), 45.0, (10.0, 0.0), (10.0, 2.0), (10.0, 1.0)) == [
        (10.0, "start", "spot-1"),
        (10.0, "start", "spot-2"),
        (20.0, "stop", "spot-2"),
        (30.0, "stop", "spot-1"),
        (40.0, "start", "spot-1"),
        (40.0, "start", "spot-2"),
    ]


def test_a_slow_stop_delays_the_next_start():
    assert simulate(Machines(12.0), 35.0, (10.0, 1.0), (10.0, 0.0)) == [
        (0.0, "start", "spot-1"),
        (10.0, "stop", "spot-1"),
        (22.0, "start", "spot-1"),
        (30.0, "stop", "spot-1"),
    ]


def test_a_period_that_ends_during_a_stop_is_skipped():
    assert simulate(Machines(25.0), 45.0, (10.0, 1.0), (10.0, 0.0)) == [
        (0.0, "start", "spot-1"),
        (10.0, "stop", "spot-1"),
        (40.0, "start", "spot-1"),
    ]


def test_a_learner_that_is_always_available_is_never_stopped():
    log = simulate(Machines(), 100.0, (10.0, 1.0), (10.0, 2.0))
    assert [what for _, what, who in log if who == "spot-1"] == ["start"]


def test_spot_learners_have_ids_of_their_own():
    names = [process.name for process in spot_processes("runs/x", 2)]
    assert names == ["learner-spot-1", "learner-spot-2"]
