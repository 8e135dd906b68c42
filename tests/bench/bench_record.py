"""Events per CPU second for encoding, decoding, chaining and folding, and for a tape file.

`python -m tests.bench.bench_record 1000000` makes a tape file of so many events and folds it.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory

from decodiloco.protocol.machine import initial_state
from replay.state.checked_fold import next_state
from replay.state.rebuild import state_at
from streams.chain import Chain
from streams.codec import decode_envelope, encode_envelope, encode_event
from streams.events import Event
from tests.bench.figures import Figure, Target, at_least, seconds_of
from tests.bench.steady_tape import SteadyTape, write
from tests.support.builders import RUN, offered, opened, tape_of

EVENTS = 2000
MIXED_EVENTS = 3000  # of a steady run: 70 % offers, 9 % each of rounds, windows and merges
FILE_EVENTS, FILE_EVENTS_QUICK = 50_000, 6000
TRIES = 20  # repeats are short, and a shared machine is slow for seconds at a time


def figures(quick: bool) -> Iterator[Figure]:
    events: list[Event] = [opened(), *(offered(said=number) for number in range(1, EVENTS))]
    tape = tape_of(events)

    def chained() -> None:
        chain = Chain(RUN)
        for envelope in tape:
            chain = chain.extend(envelope)

    yield _rate("encode an offer", EVENTS, lambda: [*map(encode_event, events)])
    yield _rate("seal a tape", EVENTS, lambda: tape_of(events))
    yield _rate("check a chain", EVENTS, chained)
    yield from _of_a_mix(8, at_least(40_000))
    if not quick:
        yield from _of_a_mix(64)
    yield _of_a_file(FILE_EVENTS_QUICK if quick else FILE_EVENTS, 3 if quick else 5)


def _of_a_mix(learners: int, target: Target | None = None) -> Iterator[Figure]:
    """Decoding and folding of what a steady run writes, each alone and together."""
    steady = SteadyTape(learners)
    tape = [*islice(steady.records(), MIXED_EVENTS)]
    payloads = [encode_envelope(envelope) for envelope in tape]

    def folded() -> None:
        state = initial_state(steady.opening)
        for envelope in tape:
            state = next_state(state, envelope)

    def both() -> None:
        state = initial_state(steady.opening)
        for payload in payloads:
            state = next_state(state, decode_envelope(payload))

    def decoded() -> None:
        for payload in payloads:
            decode_envelope(payload)

    of = f"of {learners} learners"
    yield _rate(f"decode a tape {of}", MIXED_EVENTS, decoded)
    yield _rate(f"fold a tape {of}", MIXED_EVENTS, folded)
    yield _rate(f"decode and fold a tape {of}", MIXED_EVENTS, both, target)


def _of_a_file(events: int, repeats: int) -> Figure:
    """`replay state` of a tape file, folded from its first record."""
    with TemporaryDirectory() as folder:
        path = write(Path(folder), 8, events)
        seconds = min(seconds_of(lambda: state_at(path).close(), _clock) for _ in range(repeats))
    detail = f"{events:,} events in {seconds:.2f} s; a million in {seconds / events * 1e6:.0f} s"
    name = "record: replay state of a tape file from its start"
    return Figure(name, events / seconds, "events/s", at_least(33_000), detail)


def _rate(
    name: str, amount: int, work: Callable[[], object], target: Target | None = None
) -> Figure:
    """Events per CPU second in the fastest repeat; `work` must be single-threaded."""
    seconds = min(seconds_of(work, _clock) for _ in range(TRIES))
    return Figure(f"record: {name}", amount / seconds, "events/s", target)


_clock = time.process_time


if __name__ == "__main__":
    print(_of_a_file(int(sys.argv[1]), 1))
