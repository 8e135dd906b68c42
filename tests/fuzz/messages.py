"""Fuzz targets for inbox messages (decoding, admission, the tape) and for heartbeats."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache

from decodiloco.fragments.schedule import fragment_of_round
from decodiloco.health.relay import problems_in
from decodiloco.launch.progress import RunProgress
from decodiloco.learner.journal import Entry, decode_journal, encode_entry
from decodiloco.monitor.status.report import status_report
from decodiloco.monitor.status.watch import format_report
from decodiloco.protocol.admission import Admitted, Ignored, InvalidMessage, admit
from decodiloco.protocol.commands import pending_commands
from decodiloco.protocol.draft_events import TapeWriter, compose_batch, from_message
from decodiloco.protocol.machine import fold
from decodiloco.protocol.state import RunState
from decodiloco.syncer.liveness import Liveness
from streams.codec import decode_envelope, encode_envelope, encode_event, unpack
from streams.envelope import Source
from streams.errors import Unreadable
from streams.events import LEARNER_MESSAGES, DeltaRefused, LearnerMessage, MessageRefused, sender_of
from streams.heartbeats import HEARTBEAT_ROLES, Heartbeat, decode_heartbeat, encode_heartbeat
from streams.inbox import InboxMessage
from tests.fuzz.mutation import TEXTS, Mutator, as_msgpack
from tests.support.builders import (
    adopted,
    checkpointed,
    closing,
    digest,
    evaluated,
    joined,
    left,
    one_of_each,
    settings_changed,
)
from tests.support.syncer_driver import SyncerDriver

ENOUGH_BYTES = 2**20


@dataclass(frozen=True, slots=True)
class ValidMessage:
    """A run's state and a well-formed message to send to it."""

    state: RunState
    message: LearnerMessage
    payload: bytes


class MessageTarget:
    """Any inbox message must leave the syncer in a state from which it can continue."""

    name = "messages"
    allowed = ()

    def __init__(self) -> None:
        self._valid = valid_messages()

    def read(self, mutator: Mutator) -> str:
        valid = mutator.rng.choice(self._valid)
        sender, kind = sender_of(valid.message), valid.message.kind
        delivery = InboxMessage(
            Source("home", "life", 10_000 + mutator.rng.randrange(9)),
            sender if mutator.rng.random() < 0.97 else mutator.rng.choice(TEXTS),
            kind if mutator.rng.random() < 0.97 else mutator.rng.choice(TEXTS),
            mutate_msgpack(mutator, valid.payload),
        )
        return check_admission(valid.state, delivery)


def check_admission(state: RunState, delivery: InboxMessage) -> str:
    """Admit and fold a message, check the resulting state, and return the outcome."""
    verdict = admit(state, delivery)
    match verdict:
        case Ignored():
            return f"ignored: {verdict.reason}"
        case InvalidMessage():
            MessageRefused(source=verdict.subject, reason=verdict.reason, count=1)
            assert verdict.reason.isprintable(), verdict.reason
            return f"unreadable: {_kind_of(verdict.reason)}"
        case Admitted(event=event):
            (envelope,) = compose_batch(
                state, [from_message(delivery, _never)], TapeWriter("syncer-1", 1), 1.0
            )
            assert repr(decode_envelope(encode_envelope(envelope))) == repr(envelope)
            after = fold(state, envelope)
            pending_commands(after)
            assert isinstance(admit(after, delivery), Ignored)
            if isinstance(event, DeltaRefused):  # an old incarnation may be refused repeatedly
                return f"refused: {re.split('[: ]', event.reason)[0]}"
            assert not isinstance(admit(after, _resent(delivery)), Admitted), "admitted twice"
            return f"admitted: {event.kind}"


def _resent(delivery: InboxMessage) -> InboxMessage:
    """The same message, sent again with the next sequence number."""
    source = replace(delivery.source, sequence=delivery.source.sequence + 1)
    return replace(delivery, source=source)


def _never(delivery: InboxMessage, verdict: InvalidMessage) -> None:
    raise AssertionError(f"{delivery} was admitted, and then {verdict}")


def _kind_of(reason: str) -> str:
    """The reason without the parts quoted from the message."""
    for known in ("nothing that can be said", "this build reads", "joins region", "not msgpack"):
        if known in reason:
            return known
    return re.split("[:;]", re.sub("[0-9]+ ", "", reason))[0]


def mutate_msgpack(mutator: Mutator, payload: bytes) -> bytes:
    """Mutate a msgpack payload as values, as bytes, or both."""
    roll = mutator.rng.random()
    if roll < 0.9:
        payload = as_msgpack(mutator.tree(unpack(payload, ENOUGH_BYTES)))
    if roll > 0.85:
        payload = mutator.bytes(payload)
    return payload


class JournalTarget:
    """A script's journal, which the syncer records unread."""

    name = "journals"
    allowed = (Unreadable,)

    def read(self, mutator: Mutator) -> str:
        first = Entry(clock=(3, 900, False), stripe=(0.0, 0.5), changed=(("quorum", "2"),))
        second = first._replace(step=4, others=(70, (30, 40), (8, 9)), adopted=(1,), role="sibling")
        journal = encode_entry(Entry(), first) + mutate_msgpack(
            mutator, encode_entry(first, second)
        )
        return f"{len([*decode_journal(journal)])} entries"


class HeartbeatTarget:
    """Passes a mutated heartbeat to every consumer of heartbeats."""

    name = "heartbeats"
    allowed = ()

    def __init__(self) -> None:
        self._driver = staged_drivers()[-1]

    def read(self, mutator: Mutator) -> str:
        driver = self._driver
        values = {"learner_step": 4, "tokens_trained": 400, "step_seconds": 0.5, "loss": 3.25,
                  "waiting_kind": "store_full", "waiting_why": "", "problem.refusals.": "",
                  "tokens_per_second": 9.0,
                  "waiting": "", "fence": 1, "leading": 1, "position": 9}  # fmt: skip
        role = mutator.rng.choice((*HEARTBEAT_ROLES, "learner", "syncer", "stranger"))
        sender = "a" if mutator.rng.random() < 0.9 else mutator.rng.choice(TEXTS)
        payload = mutate_msgpack(mutator, encode_heartbeat(Heartbeat("learner", "a", values)))
        heartbeat = decode_heartbeat(role, sender, payload)
        if heartbeat is None:
            return "dropped"
        assert all(problem.text.isprintable() for problem in problems_in(heartbeat))
        liveness = Liveness("syncer-1", driver.opening.run.times, lambda: 1.0)
        liveness.add(heartbeat)
        liveness.leader_silent_seconds(driver.state)
        progress = RunProgress(driver.opening)
        for envelope in driver.tape:
            progress.apply(envelope, 1.0)
        progress.apply_heartbeat(heartbeat, 1.0)
        assert all(row["tokens_per_second"] >= 0 for row in progress.report(1.0)["learners"])
        report = status_report(
            progress.view, {f"{heartbeat.role}/{heartbeat.sender}": heartbeat}, 1.0
        )
        text = "\n".join(format_report(report))
        assert text.replace("\n", "").isprintable(), text
        return f"a heartbeat of a {heartbeat.role}"


@cache
def staged_drivers() -> tuple[SyncerDriver, ...]:
    """Runs at each stage, with and without carry."""
    return tuple(_driver(stage, carry) for stage in range(7) for carry in (False, True))


def _driver(stage: int, carry: bool) -> SyncerDriver:
    """Stages: opened, round open, window closed, merged, leave and rejoin, closing, evaluated."""
    driver = SyncerDriver(fragments=3, learners_min=2, adoption={"carry": carry},
                merge={"staleness_versions_max": 4}, regions=("home", "far"))  # fmt: skip
    if stage >= 1:
        driver.join("a"), driver.join("b"), driver.join("c")
        driver.open_round()
    if stage >= 2:
        driver.answer("a", 1), driver.answer("b", 1)
        driver.close_window(1)
    if stage >= 3:
        driver.merge(1)
        for number in (2, 3):
            driver.open_round()
            driver.answer("a", number)
            driver.close_window(number), driver.merge(number)
        driver.open_round()
        driver.send(checkpointed("b", incarnation=driver.state.learners["b"].incarnation, said=9,
                              learner_step=4, step=1))  # fmt: skip
    if stage >= 4:
        driver.send(left("c", incarnation=driver.state.learners["c"].incarnation, said=1,
                      reason="asked", learner_step=0, tokens_trained=0))  # fmt: skip
        driver.join("a", seen=driver.state.position)
        driver.train("a")
    if stage >= 5:
        driver.send(closing())
    if stage >= 6:
        driver.send(evaluated(said=1, versions=driver.state.versions, step=driver.state.step,
                           tokens=driver.state.tokens))  # fmt: skip
    return driver


@cache
def valid_messages() -> tuple[ValidMessage, ...]:
    """Well-formed messages of every kind, for each stage."""
    return tuple(
        ValidMessage(driver.state, message, encode_event(message))
        for driver in staged_drivers()
        for message in _messages_for(driver)
    )


def _messages_for(driver: SyncerDriver) -> Iterator[LearnerMessage]:
    state = driver.state
    known = {"layout_digest": driver.opening.layout.digest, "seen": state.position,
             "versions": state.versions}  # fmt: skip
    for name in ("a", "d"):
        yield joined(name, nonce=digest(f"new {name}")[:16], **known)
    at = {"step": state.step, "versions": state.versions, "tokens": state.tokens}
    yield evaluated(said=2, **at)
    yield from (message for message in one_of_each() if isinstance(message, LEARNER_MESSAGES))
    yield closing(said=4)
    values = {"end__steps": "900", "outer__lr": "0.5", "retention__pins": "[1,2]", "quorum": "2"}
    yield settings_changed(0, **values).model_copy(update={"life": 1, "said": 1})
    for name in sorted(state.learners):
        learner = state.learners[name]
        step = max(driver.steps[name], learner.learner_step)
        ids = {"incarnation": learner.incarnation, "said": learner.said + 1}
        yield checkpointed(name, **ids, learner_step=step, step=state.step)
        yield left(name, **ids, reason="asked", learner_step=step, tokens_trained=100 * step)
        for number in sorted(state.rounds):
            fragment = fragment_of_round(number, 3)
            newest = state.versions[fragment]
            driver.train(name)
            yield driver.offer(name, number)
            seen = adopted(fragment, newest, learner_step=step, tokens_trained=100 * step)
            yield driver.offer(name, number, base_version=newest, adopted=(seen,), held=(seen,),
                             inner_steps=4, tokens=400)  # fmt: skip
