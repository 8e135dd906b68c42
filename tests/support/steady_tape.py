"""Generates the tape of a steady run of any length, quickly and without admission.

In each round every learner offers and reports its adoptions, and an earlier round is merged. Every
P rounds each learner stores a checkpoint.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count, islice
from pathlib import Path

from decodiloco.fragments.schedule import fragment_of_round
from decodiloco.merge.self_test import self_test
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.snapshot import state_digest
from decodiloco.protocol.state import RULES_VERSION
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.keys import opening_key
from decodiloco.store.run.opening import Opening, encode_opening, run_opened_event
from replay.tape.file import TapeFileHeader
from replay.tape.file_writer import open_writer
from streams.codec import make_envelope
from streams.envelope import Envelope, Source, genesis_digest
from streams.event_parts import Adoption
from streams.events import Event
from tests.support.builders import (
    checkpointed,
    joined,
    manifest,
    merged,
    offered,
    round_opened,
    took_over,
    window_closed,
)
from tests.support.syncer_driver import opening_of

FRAGMENTS = 24
OVERLAP = 4  # rounds that are open, or closed and not merged, at once
STEP_TOKENS = 1024
BATCH = 500


class SteadyTape:
    def __init__(self, learners: int, store_url: str = "memory://bench") -> None:
        self.opening: Opening = opening_of(FRAGMENTS, inner_steps=FRAGMENTS, learners_min=learners)
        self._names = [f"l{number:03d}" for number in range(learners)]
        self._state = initial_state(self.opening)
        self._store_url = store_url
        self._sequence = 0

    def records(self) -> Iterator[Envelope]:
        """The tape from its first record on."""
        yield self._sealed(run_opened_event(self.opening, self._store_url, RULES_VERSION))
        yield self._sealed(took_over(self_test=self_test()))
        for slot, name in enumerate(self._names):
            join = joined(
                name, slot=slot, versions=(0,) * FRAGMENTS, layout_digest=self.opening.layout.digest
            )
            yield self._sealed(join, from_inbox=True)
        for number in count(1):
            yield from self._round(number)

    def _round(self, number: int) -> Iterator[Envelope]:
        fragment = fragment_of_round(number, FRAGMENTS)
        version = 1 + (number - 1) // FRAGMENTS
        begun = round_opened(number, fragment, version, tokens=self._state.tokens)
        yield self._sealed(begun)
        for name in self._names:
            yield self._sealed(self._offer(name, number, fragment), from_inbox=True)
        if number > OVERLAP:
            yield from self._merge(number - OVERLAP)
        if number % FRAGMENTS == 0:
            for name in self._names:
                learner = self._state.learners[name]
                stored = checkpointed(
                    name, number, incarnation=learner.incarnation, said=learner.said + 1
                )
                yield self._sealed(stored, from_inbox=True)

    def _offer(self, name: str, number: int, fragment: int) -> Event:
        learner = self._state.learners[name]
        steps = number - learner.anchor_steps[fragment]
        return offered(
            name,
            number,
            fragment,
            tokens=steps * STEP_TOKENS,
            tokens_trained=number * STEP_TOKENS,
            inner_steps=steps,
            learner_step=number,
            incarnation=learner.incarnation,
            said=learner.said + 1,
            seen=self._state.position,
            base_version=learner.adopted[fragment],
            cursor=number.to_bytes(8, "big"),
            adopted=self._adopted(number),
        )

    def _adopted(self, number: int) -> tuple[Adoption, ...]:
        """What was merged a round ago is adopted at the step of this one's copy."""
        made = number - OVERLAP - 1
        if made < 1:
            return ()
        fragment = fragment_of_round(made, FRAGMENTS)
        return (
            Adoption(
                fragment=fragment,
                version=self._state.fragments[fragment].version,
                learner_step=number,
                tokens_trained=number * STEP_TOKENS,
                fetch_seconds=0.25,
            ),
        )

    def _merge(self, number: int) -> Iterator[Envelope]:
        fragment = fragment_of_round(number, FRAGMENTS)
        version = self._state.rounds[number].version
        offers = [offer.position for offer in self._state.waiting_offers(fragment)]
        yield self._sealed(window_closed(number, fragment, version, offers))
        yield self._sealed(
            merged(
                number, fragment, version, offers, step=self._state.step + 1,
                parameters=manifest(f"parameters {number}"), momentum=manifest(f"moments {number}"),
                state_digest=state_digest(self._state),
            )
        )  # fmt: skip

    def _sealed(self, event: Event, from_inbox: bool = False) -> Envelope:
        state, source = self._state, None
        if from_inbox:
            self._sequence += 1
            source = Source("home", "home", self._sequence)
        position = state.position + 1
        previous = state.digest if state.position else genesis_digest(state.run)
        fence = 0 if position == 1 else 1
        moment = 1.7e9 + 0.25 * position
        envelope = make_envelope(position, previous, fence, "syncer-1", source, moment, event)
        self._state = fold(state, envelope)
        return envelope


def write(folder: Path, learners: int, events: int) -> Path:
    """A sealed tape file of so many events, its opening beside it in a store."""
    store_url = f"file://{folder}/store"
    tape = SteadyTape(learners, store_url)
    payload, named = encode_opening(tape.opening)
    store = open_store(store_url)
    store.put(opening_key(tape.opening.run.name, named), [payload])
    store.close()
    path = folder / "run.tape"
    writer = open_writer(path, TapeFileHeader(tape.opening.run.name, store_url))
    records = islice(tape.records(), events)
    while batch := list(islice(records, BATCH)):
        writer.append(batch)
    writer.seal()
    return path
