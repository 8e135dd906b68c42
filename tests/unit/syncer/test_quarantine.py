"""Penalty points, strikes and quarantine."""

from __future__ import annotations

import dataclasses

import pytest

from decodiloco.learner.machine import fold as learner_machine
from decodiloco.protocol.admission import Ignored
from decodiloco.protocol.commands import CloseWindow, DeclareLost
from decodiloco.protocol.merge_input import merge_order
from decodiloco.protocol.penalties import STRIKE_POINTS
from decodiloco.protocol.state import PendingDeltas
from replay.errors import InvariantBroken
from replay.invariants.ledger import Ledger
from replay.invariants.rounds import QuarantinedForStrikes
from streams.envelope import Envelope
from streams.event_parts import LeftOut
from streams.value import replace
from tests.support.builders import checkpointed, left, left_out
from tests.support.syncer_driver import SyncerDriver, with_learners

WRONG_DIRECTION = "direction: cosine -0.400 with the others, 0.500 among them"


def run_with(strikes: int = 0, **settings: object) -> SyncerDriver:
    """A run of one fragment and learners a, b and c, after `strikes` left-out deltas of c."""
    run = with_learners("abc", fragments=1, learners_min=3, **settings)
    for _ in range(strikes):
        play(run)
    return run


def play(run: SyncerDriver, reason: str = WRONG_DIRECTION, doubted: bool = False) -> None:
    """One round that all answer; c's delta is left out for this reason, or doubted, or merged."""
    number = run.collect(learner.id for learner in run.state.live_learners)
    position = run.state.rounds[number].offers[2]
    out = (LeftOut(position=position, reason=reason),) if reason else ()
    run.merge(number, out, doubted=(position,) if doubted else ())
    for learner in run.state.learners.values():  # as if all had reported the adoption
        adopted = replace(learner, adopted=run.state.versions, anchor_steps=(learner.learner_step,))
        learners = {**run.state.learners, learner.id: adopted}
        run.state = replace(run.state, learners=learners)


def due(run: SyncerDriver) -> list[DeclareLost]:
    """The pending quarantine commands."""
    return [command for command in run.commands(DeclareLost) if command.reason == "quarantined"]


def quarantine(run: SyncerDriver) -> int:
    """Records the pending quarantine; returns its position."""
    (command,) = due(run)
    assert command.incarnation == run.state.learners[command.learner].incarnation
    return run.lose(command.learner, reason="quarantined", silent_seconds=0.0, why=command.why)


def test_a_left_out_delta_is_a_strike_and_merged_ones_take_it_back():
    run = run_with(strikes=1)
    assert run.state.learners["c"].marks == STRIKE_POINTS
    assert run.state.learners["c"].marked_for == WRONG_DIRECTION
    for expected in (3, 2, 1, 0, 0):
        play(run, reason="")
        assert run.state.learners["c"].marks == expected
    assert [run.state.learners[name].marks for name in "ab"] == [0, 0]


@pytest.mark.parametrize("reason", ["missing", "unreachable: S3", "corrupt: chunk 0"])
def test_what_the_store_lost_is_no_strike(reason):
    run = run_with()
    play(run, reason)
    assert run.state.learners["c"].marks == 0


def test_a_doubted_delta_costs_one_point_and_eight_make_a_learner_distrusted():
    run = run_with()
    for _ in range(8):
        play(run, reason="", doubted=True)
    learner = run.state.learners["c"]
    assert (learner.marks, learner.marked_for) == (8, "direction: doubted")
    assert due(run) == []
    number = run.collect("abc")
    order = merge_order(run.state, number)
    distrusted = [(each.learner, each.distrusted) for each in order.contributions]
    assert distrusted == [("a", False), ("b", False), ("c", True)]


def test_three_strikes_make_a_quarantine_pending_at_once():
    run = run_with(strikes=2)
    assert due(run) == []
    play(run)
    incarnation = run.state.learners["c"].incarnation
    assert due(run) == [
        DeclareLost(
            "c",
            incarnation,
            since=incarnation,
            after_seconds=0.0,
            reason="quarantined",
            why=WRONG_DIRECTION,
        )
    ]


def test_a_run_without_strikes_quarantines_nobody():
    run = run_with(strikes=9, gates={"strikes": 0})
    assert due(run) == []


def test_a_quarantined_learner_is_refused_and_not_waited_for():
    run = run_with(strikes=3)
    quarantine(run)
    learner = run.state.learners["c"]
    assert learner.status == "quarantined"
    number = run.open_round()
    run.train("c")
    assert run.refusal(run.offer("c", number)) == f"quarantined ({WRONG_DIRECTION})"
    assert run.state.learners["c"].status == "quarantined"
    for name in "ab":
        run.answer(name, number)
    assert [command.reason for command in run.commands(CloseWindow)] == ["all answered"]
    fields = {"incarnation": learner.incarnation, "said": 9}
    assert isinstance(run.send(checkpointed("c", **fields)), Ignored)
    assert isinstance(run.send(left("c", **fields)), Ignored)
    assert run.state.learners["c"].status == "quarantined"


def test_a_quarantine_drops_the_waiting_offers():
    run = run_with(strikes=3)
    number = run.open_round()
    run.answer("c", number)
    (waiting,) = run.state.waiting_offers(0)
    quarantine(run)
    assert run.state.waiting_offers(0) == ()
    assert waiting.position not in run.state.offers
    fates = run.state.learners["c"].token_fates(0)
    assert sum(fates.values()) == run.state.learners["c"].tokens_trained
    assert fates["open"] == 0


def test_an_abandoned_merge_drops_the_offers_of_a_quarantined_learner():
    run = run_with(strikes=1, quorum=2, gates={"strikes": 1})
    number = run.collect("abc")
    quarantine(run)
    first, second, _ = run.state.rounds[number].offers
    lost = tuple(LeftOut(position=each, reason="missing") for each in (first, second))
    run.abandon(number, lost)
    assert run.state.waiting_offers(0) == ()


def test_a_new_incarnation_starts_without_penalty_points():
    run = run_with(strikes=3)
    quarantine(run)
    run.join("c")
    learner = run.state.learners["c"]
    assert (learner.status, learner.marks, learner.marked_for) == ("live", 0, "")
    play(run, reason="")
    assert due(run) == []


def test_strikes_of_an_older_incarnation_do_not_count_against_the_new_one():
    run = run_with()
    number = run.collect("abc")
    run.join("c")
    position = run.state.rounds[number].offers[2]
    run.merge(number, (LeftOut(position=position, reason=WRONG_DIRECTION),))
    assert run.state.learners["c"].marks == 0


def test_an_abandoned_merge_strikes_as_a_merge_does():
    run = run_with(quorum=3)
    run.collect("abc")
    run.abandon(1, (left_out(run.state.rounds[1].offers[2], WRONG_DIRECTION),))
    assert run.state.learners["c"].marks == STRIKE_POINTS


def test_a_learner_that_is_lost_meanwhile_is_quarantined_all_the_same():
    run = run_with(strikes=3)
    run.lose("c")
    assert [command.learner for command in due(run)] == ["c"]


def test_a_learner_gets_the_reason_for_its_quarantine():
    run = run_with()
    state = learner_machine.begin(run.opening, "c")
    for envelope in run.tape:
        state = learner_machine.fold(state, envelope)
    state = replace(state, incarnation=run.state.learners["c"].incarnation)
    for _ in range(3):
        play(run)
    position = quarantine(run)
    state = learner_machine.fold(state, run.tape[-1])
    assert (state.ended_by, state.quarantined_for, state.is_active) == (
        position,
        WRONG_DIRECTION,
        False,
    )


def with_event_fields(envelope: Envelope, **changes: object) -> Envelope:
    return dataclasses.replace(envelope, event=envelope.event.model_copy(update=changes))


def ledger_before(run: SyncerDriver, position: int) -> Ledger:
    """The invariants' ledger before `position`; checks the invariant at each event."""
    ledger, invariant = Ledger(run.opening), QuarantinedForStrikes()
    for envelope in run.tape[: position - 1]:
        invariant.check(ledger, envelope)
        ledger.apply(envelope)
    return ledger


def test_the_invariant_accepts_only_a_quarantine_for_strikes():
    run = run_with(strikes=3)
    quarantine(run)
    ledger = ledger_before(run, run.state.position)
    assert ledger.learners["c"].penalty_points == 3 * STRIKE_POINTS
    QuarantinedForStrikes().check(ledger, run.tape[-1])
    last = run.tape[-1]
    other = with_event_fields(last, learner="a", incarnation=3)
    with pytest.raises(InvariantBroken, match="a is quarantined with 0 penalty points"):
        QuarantinedForStrikes().check(ledger, other)
    old = with_event_fields(last, incarnation=3)
    with pytest.raises(InvariantBroken, match="incarnation 3 of c is quarantined"):
        QuarantinedForStrikes().check(ledger, old)


def test_the_invariant_rejects_offers_of_a_quarantined_learner():
    run = run_with(strikes=3)
    offered = next(e for e in run.tape if e.event.kind == "delta_offered")
    closed = next(e for e in reversed(run.tape) if e.event.kind == "window_closed")
    position = quarantine(run)
    ledger = ledger_before(run, position + 1)
    offer = with_event_fields(offered, learner="c")
    with pytest.raises(InvariantBroken, match="delta_offered of c, which is quarantined"):
        QuarantinedForStrikes().check(ledger, offer)
    ledger.offers[99] = offer.event
    window = with_event_fields(closed, offers=(99,))
    with pytest.raises(InvariantBroken, match="which are quarantined"):
        QuarantinedForStrikes().check(ledger, window)


@pytest.mark.parametrize(
    ("carried", "strikes", "unlike"),
    [("", 0, ""), ("abc", 0, ""), ("c", 0, "c"), ("ab", 0, "ab"), ("c", 1, "")],
)
def test_a_delta_of_another_age_is_judged_only_after_a_strike(carried, strikes, unlike):
    run = run_with(strikes)
    number = run.open_round()
    for name in "abc":
        run.answer(name, number)
    aged = {at: replace(x, is_carried=x.learner in carried) for at, x in run.state.offers.items()}
    run.state = replace(run.state, offers=PendingDeltas(aged))

    run.close_window(number)
    offers = merge_order(run.state, number).contributions

    assert "".join(each.learner for each in offers if each.is_unlike) == unlike
