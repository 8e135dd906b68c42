"""Every state of a run against every word and every ask of the syncer: one table, no gap.

A cell says what becomes of a word there (a fact, a refusal, nothing, or no word at all), and
which asks are owed. Facts that follow go through the fold, and must leave a state that is sound.
"""

from __future__ import annotations

from typing import get_args

import pytest

from decodiloco.syncer.admission import AdmissionResult, Admitted, Ignored, InvalidMessage, admit
from decodiloco.syncer.commands import (
    BeginClosing,
    CloseRun,
    CloseWindow,
    Command,
    DeclareLost,
    MergeFragment,
    OpenRound,
    RaiseHorizon,
    StoreSnapshot,
    SweepStore,
    pending_commands,
)
from decodiloco.syncer.draft_events import (
    MeasuredWaits,
    from_close,
    from_horizon,
    from_snapshot,
    from_sweep,
    from_timed_command,
    while_pending,
)
from decodiloco.syncer.snapshot import decode_state, encode_state, state_digest
from decodiloco.syncer.state import RunState
from streams.events import LEARNER_MESSAGES, DeltaRefused, LearnerMessage
from tests.support.builders import (
    checkpointed,
    closing,
    digest,
    evaluated,
    fault_injected,
    joined,
    left,
    manifest,
    offered,
    retention,
    snapshot_stored,
)
from tests.support.states import STATES, driver_at
from tests.support.syncer_driver import SyncerDriver


def words_of(driver: SyncerDriver) -> dict[str, LearnerMessage]:
    """Each kind of word as learner a, or whoever says it, would soundly say it now."""
    known = driver.state.learners.get("a")
    step, tokens = (known.learner_step, known.tokens_trained) if known else (0, 0)
    life, said = (known.incarnation, known.said + 1) if known else (3, 1)
    words: dict[str, LearnerMessage] = {
        "learner_joined": joined(
            "a",
            layout_digest=driver.opening.layout.digest,
            nonce=b"another nonce 16",
            seen=driver.state.position,
            versions=driver.state.versions,
            learner_step=step,
            tokens_trained=tokens,
        ),
        "learner_left": left(
            "a",
            incarnation=life,
            said=said,
            reason="asked",
            learner_step=step,
            tokens_trained=tokens,
        ),
        "checkpoint_stored": checkpointed(
            "a", learner_step=step, incarnation=life, said=said, step=driver.state.step
        ),
        "evaluation_reported": evaluated(
            versions=driver.state.versions, step=driver.state.step, tokens=driver.state.tokens
        ),
        "hardship_injected": fault_injected(),
        "retention_asked": retention(3),
        "run_closing": closing(life=8),
    }
    if known is None:
        words["delta_offered"] = offered("a", round=1)
        return words
    driver.train("a")
    round_number = max(driver.state.rounds, default=max(1, driver.state.next_round - 1))
    words["delta_offered"] = driver.offer("a", round_number, said=said)
    return words


def told(verdict: AdmissionResult) -> str:
    if isinstance(verdict, Ignored):
        return f"ignored: {verdict.reason}"
    if isinstance(verdict, InvalidMessage):
        return f"unreadable: {verdict.reason}"
    if isinstance(verdict.event, DeltaRefused):
        return f"refused: {verdict.event.reason}"
    return "fact"


# Rows: states. Columns: a word of each kind, in this order; then what is owed, by kind.
KINDS = (
    "learner_joined",
    "learner_left",
    "checkpoint_stored",
    "delta_offered",
    "evaluation_reported",
    "hardship_injected",
    "retention_asked",
    "run_closing",
)
FACT, NOTHING, UNREADABLE = "fact", "ignored", "unreadable"
REFUSED = "refused"
SPOKEN = (FACT, FACT, FACT)  # evaluator, injector, and who asks for retention
CLOSING = (FACT, FACT, UNREADABLE)  # a run that closes keeps what it has
LEARNER = (FACT, FACT, FACT)  # a learner that lives may join anew, leave, and store
GONE = (FACT, NOTHING, NOTHING)
WORDS_TABLE: dict[str, tuple[str, ...]] = {
    "nobody has joined": (FACT, *[UNREADABLE] * 3, *SPOKEN, FACT),
    "fewer than the quorum have joined": (*LEARNER, REFUSED, *SPOKEN, FACT),
    "all have joined": (*LEARNER, REFUSED, *SPOKEN, FACT),
    "a round is open": (*LEARNER, FACT, *SPOKEN, FACT),
    "one has answered": (*LEARNER, FACT, *SPOKEN, FACT),
    "a quorum has answered": (*LEARNER, FACT, *SPOKEN, FACT),
    "all have answered": (*LEARNER, FACT, *SPOKEN, FACT),
    "a window is closed": (*LEARNER, REFUSED, *SPOKEN, FACT),
    "a round is merged": (*LEARNER, REFUSED, *SPOKEN, FACT),
    "the end is reached": (*LEARNER, REFUSED, *SPOKEN, FACT),
    "a snapshot has enough merges behind it": (*LEARNER, REFUSED, *SPOKEN, FACT),
    "a horizon is raised": (*LEARNER, REFUSED, *SPOKEN, FACT),
    "a learner is lost": (*LEARNER, FACT, *SPOKEN, FACT),
    "a learner has left": (*GONE, REFUSED, *SPOKEN, FACT),
    "the run is closing": (*LEARNER, REFUSED, *CLOSING, NOTHING),
    "it closes below its quorum": (*GONE, REFUSED, *CLOSING, NOTHING),
    "it closes below its quorum while it merges": (*GONE, REFUSED, *CLOSING, NOTHING),
    "the last pass is merged": (*LEARNER, REFUSED, *CLOSING, NOTHING),
    "the run is closed": (UNREADABLE, FACT, FACT, REFUSED, *CLOSING, NOTHING),
    "the run is over": (UNREADABLE, NOTHING, NOTHING, REFUSED, *CLOSING, NOTHING),
}
ASKS_TABLE: dict[str, tuple[type[Command], ...]] = {
    "nobody has joined": (),
    "fewer than the quorum have joined": (DeclareLost,),
    "all have joined": (DeclareLost, DeclareLost, OpenRound),
    "a round is open": (DeclareLost, DeclareLost),
    "one has answered": (DeclareLost, DeclareLost),
    "a quorum has answered": (DeclareLost, DeclareLost, DeclareLost, CloseWindow),
    "all have answered": (DeclareLost, DeclareLost, CloseWindow),
    "a window is closed": (DeclareLost, DeclareLost, MergeFragment),
    "a round is merged": (DeclareLost, DeclareLost, OpenRound, StoreSnapshot),
    "the end is reached": (DeclareLost, DeclareLost, BeginClosing, StoreSnapshot),
    "a snapshot has enough merges behind it": (
        DeclareLost,
        DeclareLost,
        BeginClosing,
        StoreSnapshot,
        RaiseHorizon,
    ),
    "a horizon is raised": (DeclareLost, DeclareLost, BeginClosing, StoreSnapshot, SweepStore),
    "a learner is lost": (DeclareLost,),
    "a learner has left": (DeclareLost,),
    "the run is closing": (DeclareLost, DeclareLost, OpenRound),
    "it closes below its quorum": (DeclareLost, CloseRun),
    "it closes below its quorum while it merges": (DeclareLost, MergeFragment),
    "the last pass is merged": (DeclareLost, DeclareLost, CloseRun, StoreSnapshot),
    "the run is closed": (DeclareLost, DeclareLost),
    "the run is over": (),
}


def test_the_table_has_every_state_and_every_kind_of_word_and_ask() -> None:
    assert set(WORDS_TABLE) == set(ASKS_TABLE) == set(STATES)
    assert set(KINDS) == {word.kind for word in LEARNER_MESSAGES}
    assert {ask for row in ASKS_TABLE.values() for ask in row} == set(get_args(Command))


@pytest.mark.parametrize("name", STATES)
def test_every_word_becomes_what_the_table_says(name: str) -> None:
    driver = driver_at(name)
    words = words_of(driver)
    found = {kind: told(admit(driver.state, driver.inbox_message(words[kind]))) for kind in KINDS}
    assert {kind: text.split(":")[0] for kind, text in found.items()} == dict(
        zip(KINDS, WORDS_TABLE[name], strict=True)
    ), found


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", STATES)
def test_a_word_leaves_a_sound_state_and_counts_once(name: str, kind: str) -> None:
    driver = driver_at(name)
    word = words_of(driver)[kind]
    before = driver.state
    verdict = driver.send(word)
    if isinstance(verdict, Admitted):
        assert state_digest(driver.state) != state_digest(before)
        is_sound(driver.state)
        again = told(driver.send(word))
        assert again.startswith(NOTHING) or verdict.event.kind == "delta_refused"
    else:
        assert driver.state == before


@pytest.mark.parametrize("name", STATES)
def test_what_is_owed_is_what_the_table_says_and_is_owed_once(name: str) -> None:
    asks = pending_commands(driver_at(name).state)
    assert tuple(type(ask) for ask in asks) == ASKS_TABLE[name]
    assert len({ask.key for ask in asks}) == len(asks)
    for ask in asks:
        driver = driver_at(name)
        carry_out(driver, ask)
        is_sound(driver.state)
        assert ask not in pending_commands(driver.state), f"{ask.key} is still owed"


def carry_out(driver: SyncerDriver, ask: Command) -> None:
    """Does what is owed, as the service would."""
    match ask:
        case MergeFragment():
            driver.merge(ask.round)
        case StoreSnapshot():
            blob = manifest("snapshot", codec="msgpack")
            driver.put(from_snapshot(driver.state.position, blob))
        case RaiseHorizon():
            driver.put(from_horizon(ask, snapshot_stored(ask.position).manifest, ()))
        case SweepStore():
            driver.put(from_sweep(ask, 3, 4096))
        case CloseRun():
            driver.put(while_pending(ask, from_close(driver.state.versions, digest("model"))))
        case _:
            driver.put(from_timed_command(ask, MeasuredWaits(1.0, 2.0), "syncer-1"))


def is_sound(state: RunState) -> None:
    """A snapshot says it all, and every token has one fate."""
    again = decode_state(state.opening, encode_state(state))
    assert again == state and pending_commands(again) == pending_commands(state)
    assert state_digest(again) == state_digest(state)
    for learner in state.learners.values():
        for fragment in range(len(state.fragments)):
            assert sum(learner.token_fates(fragment).values()) == learner.tokens_trained


def test_a_draft_of_an_ask_that_is_owed_no_more_becomes_nothing() -> None:
    driver = driver_at("it closes below its quorum")
    (ask,) = [ask for ask in pending_commands(driver.state) if isinstance(ask, CloseRun)]
    draft = while_pending(ask, from_close(driver.state.versions, digest("model")))
    assert draft.decide(driver.state) is not None
    driver.join("a")
    assert draft.decide(driver.state) is None, "there is a quorum again"
