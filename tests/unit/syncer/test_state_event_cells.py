"""The full table of run states against inbox messages and commands.

A cell is the outcome of a message (event, refused, ignored or unreadable), or the pending commands.
Every resulting event is folded and must leave a consistent state.
"""

from __future__ import annotations

from typing import get_args

import pytest

from decodiloco.protocol import draft_events
from decodiloco.protocol.admission import AdmissionResult, Admitted, Ignored, InvalidMessage, admit
from decodiloco.protocol.commands import (
    BeginClosing,
    ChangeQuorum,
    ChangeSettings,
    CloseRun,
    CloseWindow,
    Command,
    DeclareLost,
    MergeFragment,
    OpenRound,
    RaiseHorizon,
    StoreSnapshot,
    StoreVersion,
    SweepStore,
    pending_commands,
)
from decodiloco.protocol.snapshot import decode_state, encode_state, state_digest
from decodiloco.protocol.state import RunState
from streams.events import LEARNER_MESSAGES, DeltaRefused, HorizonRaised, LearnerMessage
from tests.support.builders import (
    buffers_stored,
    checkpointed,
    closing,
    digest,
    evaluated,
    fault_injected,
    joined,
    left,
    manifest,
    metric_reported,
    offered,
    retention,
    settings_changed,
    written,
)
from tests.support.states import STATES, driver_at, leave_message
from tests.support.syncer_driver import SyncerDriver


def messages_for(driver: SyncerDriver) -> dict[str, LearnerMessage]:
    """A valid message of each kind for this state; learner messages are from a."""
    known = driver.state.learners.get("a")
    step, tokens = (known.learner_step, known.tokens_trained) if known else (0, 0)
    incarnation, number = (known.incarnation, known.said + 1) if known else (3, 1)
    messages: dict[str, LearnerMessage] = {
        "learner_joined": joined(
            "a",
            layout_digest=driver.opening.layout.digest,
            nonce=b"another nonce 16",
            seen=driver.state.position,
            versions=driver.state.versions,
            learner_step=step,
            tokens_trained=tokens,
        ),
        "learner_left": leave_message(driver) if known else left("a"),
        "checkpoint_stored": checkpointed(
            "a", learner_step=step, incarnation=incarnation, said=number, step=driver.state.step
        ),
        "checkpoint_written": written(
            "a", learner_step=step, incarnation=incarnation, said=number, step=driver.state.step
        ),
        "evaluation_reported": evaluated(
            versions=driver.state.versions, step=driver.state.step, tokens=driver.state.tokens
        ),
        "metric_reported": metric_reported(driver.state.step),
        "buffers_stored": buffers_stored(driver.state.step),
        "hardship_injected": fault_injected(),
        "retention_asked": retention(3),
        "settings_changed": settings_changed(0, outer__lr="0.5").model_copy(
            update={"life": 1, "said": 1}
        ),
        "run_closing": closing(life=8),
    }
    if known is None:
        messages["delta_offered"] = offered("a", round=1)
        return messages
    driver.train("a")
    round_number = max(driver.state.rounds, default=max(1, driver.state.next_round - 1))
    messages["delta_offered"] = driver.offer("a", round_number, said=number)
    return messages


def outcome(verdict: AdmissionResult) -> str:
    if isinstance(verdict, Ignored):
        return f"ignored: {verdict.reason}"
    if isinstance(verdict, InvalidMessage):
        return f"unreadable: {verdict.reason}"
    if isinstance(verdict.event, DeltaRefused):
        return f"refused: {verdict.event.reason}"
    return "event"


# The order of the outcomes in TABLE.
KINDS = (
    "learner_joined",
    "learner_left",
    "checkpoint_stored",
    "checkpoint_written",
    "delta_offered",
    "evaluation_reported",
    "metric_reported",
    "buffers_stored",
    "hardship_injected",
    "retention_asked",
    "settings_changed",
    "run_closing",
)
EVENT, IGNORED, UNREADABLE = "event", "ignored", "unreadable"
REFUSED = "refused"
OTHERS = (EVENT,) * 6  # evaluation, metric, buffers, injected fault, retention request, settings
CLOSING = (*[EVENT] * 4, UNREADABLE, UNREADABLE)  # nothing can change while closing
LEARNER = (EVENT, EVENT, EVENT, EVENT)  # a live learner may rejoin, leave and checkpoint
GONE = (EVENT, IGNORED, IGNORED, IGNORED)
ACCEPTS_OFFERS = (*LEARNER, EVENT, *OTHERS, EVENT)
REFUSES_OFFERS = (*LEARNER, REFUSED, *OTHERS, EVENT)
WHILE_CLOSING = (*LEARNER, REFUSED, *CLOSING, IGNORED)
LEFT_WHILE_CLOSING = (*GONE, REFUSED, *CLOSING, IGNORED)
AT_THE_END = (BeginClosing, StoreSnapshot)
# State: outcomes of the messages, number of pending DeclareLost commands, other pending commands.
TABLE = {
    "nobody has joined": ((EVENT, *[UNREADABLE] * 4, *OTHERS, EVENT), 0),
    "fewer than the quorum have joined": (REFUSES_OFFERS, 1),
    "all have joined": (REFUSES_OFFERS, 2, OpenRound),
    "a line is slow": (REFUSES_OFFERS, 2, ChangeSettings, OpenRound),
    "a round is open": (ACCEPTS_OFFERS, 2),
    "one has answered": (ACCEPTS_OFFERS, 2),
    "a quorum has answered": (ACCEPTS_OFFERS, 3, CloseWindow),
    "all have answered": (ACCEPTS_OFFERS, 2, CloseWindow),
    "a window is closed": (REFUSES_OFFERS, 2, MergeFragment),
    "a round is merged": (REFUSES_OFFERS, 2, OpenRound, StoreSnapshot),
    "a version is due": (REFUSES_OFFERS, 2, OpenRound, StoreVersion, StoreSnapshot),
    "the end is reached": (REFUSES_OFFERS, 2, *AT_THE_END),
    "a snapshot has enough merges behind it": (REFUSES_OFFERS, 2, *AT_THE_END, RaiseHorizon),
    "a horizon is raised": (REFUSES_OFFERS, 2, *AT_THE_END, SweepStore),
    "a learner is lost": (ACCEPTS_OFFERS, 1),
    "a learner is quarantined": ((*GONE, REFUSED, *OTHERS, EVENT), 1, ChangeQuorum),
    "a learner has left": ((*GONE, REFUSED, *OTHERS, EVENT), 1),
    "the run is closing": (WHILE_CLOSING, 2, OpenRound),
    "it closes below its quorum": (LEFT_WHILE_CLOSING, 1, CloseRun),
    "it closes below its quorum while it merges": (LEFT_WHILE_CLOSING, 1, MergeFragment),
    "the last pass is merged": (WHILE_CLOSING, 2, CloseRun, StoreSnapshot),
    "the run is closed": ((UNREADABLE, *[EVENT] * 3, REFUSED, *CLOSING, IGNORED), 2),
    "the run is over": ((UNREADABLE, *[IGNORED] * 3, REFUSED, *CLOSING, IGNORED), 0),
}
COMMAND_TABLE = {name: (*[DeclareLost] * n, *rest) for name, (_, n, *rest) in TABLE.items()}


def test_the_table_has_every_state_and_every_kind_of_message_and_command():
    assert set(TABLE) == set(STATES)
    assert set(KINDS) == {message.kind for message in LEARNER_MESSAGES}
    assert {command for row in COMMAND_TABLE.values() for command in row} == set(get_args(Command))


@pytest.mark.parametrize("name", STATES)
def test_every_message_has_the_outcome_in_the_table(name):
    driver = driver_at(name)
    messages = messages_for(driver)
    found = [outcome(admit(driver.state, driver.inbox_message(messages[kind]))) for kind in KINDS]
    assert tuple(text.split(":")[0] for text in found) == TABLE[name][0], found


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", STATES)
def test_a_message_leaves_a_consistent_state_and_counts_once(name, kind):
    driver = driver_at(name)
    message = messages_for(driver)[kind]
    before = driver.state
    verdict = driver.send(message)
    if isinstance(verdict, Admitted):
        assert state_digest(driver.state) != state_digest(before)
        check_consistent(driver.state)
        again = outcome(driver.send(message))
        assert again.startswith(IGNORED) or verdict.event.kind == "delta_refused"
    else:
        assert driver.state == before


@pytest.mark.parametrize("name", STATES)
def test_pending_commands_match_the_table_and_complete_once(name):
    commands = pending_commands(driver_at(name).state)
    assert tuple(type(command) for command in commands) == COMMAND_TABLE[name]
    assert len({command.key for command in commands}) == len(commands)
    for command in commands:
        driver = driver_at(name)
        if isinstance(command, MergeFragment):
            driver.merge(command.round)
        else:
            driver.put(draft_of(driver.state, command))
        check_consistent(driver.state)
        assert command not in pending_commands(driver.state), f"{command.key} is still pending"


def draft_of(state: RunState, command: Command):
    match command:
        case StoreSnapshot():
            return draft_events.from_snapshot(state.position, manifest("snapshot", codec="msgpack"))
        case RaiseHorizon():
            snapshot = state.retention.next.manifest
            raised = HorizonRaised(position=command.position, snapshot=snapshot, kept=())
            return draft_events.from_horizon(command, raised)
        case StoreVersion():
            return draft_events.from_stored_version(command)
        case SweepStore():
            return draft_events.from_sweep(command, 3, 4096)
        case CloseRun():
            closed = draft_events.from_close(state.versions, digest("model"))
            return draft_events.while_pending(command, closed)
    return draft_events.from_timed_command(command, draft_events.MeasuredWaits(1.0, 2.0), "s")


def check_consistent(state: RunState) -> None:
    """The state survives a snapshot, and every token has exactly one fate."""
    again = decode_state(state.opening, encode_state(state))
    assert again == state and pending_commands(again) == pending_commands(state)
    assert state_digest(again) == state_digest(state)
    for learner in state.learners.values():
        for fragment in range(len(state.fragments)):
            assert sum(learner.token_fates(fragment).values()) == learner.tokens_trained


def test_the_draft_of_a_command_that_is_no_longer_pending_is_dropped():
    driver = driver_at("it closes below its quorum")
    (command,) = driver.commands(CloseRun)
    draft = draft_of(driver.state, command)
    assert draft.decide(driver.state) is not None
    driver.join("a")
    assert draft.decide(driver.state) is None, "there is a quorum again"
