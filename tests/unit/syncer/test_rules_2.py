"""Stretches of work, the quorum after a quarantine, and how rules 1 decide the same cases."""

from __future__ import annotations

import json
import math

import pytest

from decodiloco.merger.request import decode_order, encode_order
from decodiloco.monitor.status.describe import describe
from decodiloco.protocol.commands import ChangeQuorum
from decodiloco.protocol.draft_events import MeasuredWaits, from_timed_command
from decodiloco.protocol.merge_input import merge_order
from decodiloco.protocol.snapshot import decode_state, encode_state
from replay.diff.field_changes import field_changes
from replay.errors import Differs, InvariantBroken
from replay.invariants.ledger import Ledger
from replay.invariants.rounds import QuarantinedForStrikes
from replay.verify.decision_checks import check_decision
from streams.codec import decode_envelope, encode_envelope
from streams.errors import ChainBroken
from streams.event_parts import PARTS_MAX, LeftOut
from streams.json_text import to_json
from tests.support.builders import checkpointed, manifest, quorum_changed, sealed, took_over
from tests.support.syncer_driver import SyncerDriver, with_learners, with_open_round


def first_offer_is_bad(run: SyncerDriver, number: int) -> tuple[LeftOut]:
    return (LeftOut(position=run.state.rounds[number].offers[0], reason="extreme norm"),)


def quorum_of(run: SyncerDriver) -> int:
    """The quorum after the pending change, if there is one."""
    for command in run.commands(ChangeQuorum):
        run.put(from_timed_command(command, MeasuredWaits(), "syncer-1"))
    assert not run.commands(ChangeQuorum)
    assert decode_state(run.opening, encode_state(run.state)) == run.state
    return run.state.quorum


@pytest.mark.parametrize(("rules", "expected"), [(1, [4, 8, 12]), (2, [4] * 8 + [8] * 8 + [12])])
def test_work_that_is_offered_again_is_one_strike_for_eight_cycles(rules, expected):
    run = with_open_round("ab", rules=rules, quorum=2)
    run.answer("b", 1)
    for marks in expected:
        run.answer("a", 1)
        run.close_window(1)
        run.abandon(1, first_offer_is_bad(run, 1))
        assert run.state.learners["a"].marks == marks


@pytest.mark.parametrize(
    ("rules", "doubted", "marks"), [(1, False, 32), (1, True, 8), (2, False, 4), (2, True, 4)]
)
def test_one_stretch_in_many_fragments_is_one_strike(rules, doubted, marks):
    run = with_learners("ab", rules=rules, fragments=8)
    for _ in range(8):
        number = run.collect("ab")
        if doubted:
            run.merge(number, doubted=run.state.rounds[number].offers[:1])
        else:
            run.merge(number, first_offer_is_bad(run, number))
    assert run.state.learners["a"].marks == marks


@pytest.mark.parametrize(
    ("rules", "quarantined", "lost", "quorum"),
    [
        (2, "a", "", 3),
        (2, "ab", "", 2),
        (2, "abc", "", 1),
        (2, "", "abc", 3),
        (2, "a", "bc", 2),
        (2, "abcd", "", 3),
        (1, "ab", "", 3),
    ],
)
def test_only_quarantines_lower_the_quorum(rules, quarantined, lost, quorum):
    run = with_learners("abcd", rules=rules, quorum=3)
    for name in quarantined + lost:
        run.lose(name, reason="silent" if name in lost else "quarantined")
    assert quorum_of(run) == quorum


def test_the_quorum_rises_with_a_merged_delta_but_not_for_a_closed_window():
    run = with_learners("ab", quorum=2, window={"overlap": 2})
    run.lose("a", reason="quarantined")
    assert quorum_of(run) == 1
    run.join("a")
    assert quorum_of(run) == 1
    both, alone = run.collect("ab"), run.collect("b")
    run.merge(both)
    assert (quorum_of(run), merge_order(run.state, alone).quorum) == (2, 1)


@pytest.mark.parametrize(("rules", "reason"), [(1, "quarantined"), (2, "silent")])
def test_verify_and_the_invariant_refuse_a_quorum_change_without_cause(rules, reason):
    run = with_learners("ab", rules=rules, quorum=2)
    forged = sealed(quorum_changed(), run.lose("a", reason=reason) + 1)
    ledger = Ledger(run.opening)
    for envelope in run.tape:
        ledger.apply(envelope)
    with pytest.raises(Differs, match="quorum_changed was not pending"):
        check_decision(run.state, forged)
    with pytest.raises(InvariantBroken, match="from 2 to 1 without cause"):
        QuarantinedForStrikes().check(ledger, forged)


@pytest.mark.parametrize("rules", [1, 2])
def test_takeovers_and_merge_requests_have_the_rules_of_the_run(rules):
    run = with_learners("ab", rules=rules)
    number = run.collect("ab")
    assert decode_order(encode_order(merge_order(run.state, number))).rules == rules
    with pytest.raises(ChainBroken, match=f"the run has rules {rules}"):
        run.write(took_over("b", 2, rules=3 - rules))


@pytest.mark.parametrize("loss", [math.nan, math.inf, -math.inf])
def test_a_loss_that_is_not_finite_is_missing_and_refuses_nothing(loss):
    old, run = with_open_round("a", rules=1), with_open_round("a")
    assert old.answer("a", 1, loss=loss).event.reason == f"not finite: loss {loss}"
    offer = run.answer("a", 1, loss=loss).event
    again = decode_envelope(encode_envelope(run.tape[-1])).event
    assert {again} == {offer} and not list(field_changes(again, offer))
    assert again != offer.model_copy(update={"tokens": 1})
    assert run.state.learners["a"].loss is None and len(run.state.offers) == 1
    assert describe(offer).text.endswith("loss missing")
    assert json.loads(to_json({"a": [(loss, 0.5)]})) == {"a": [[None, 0.5]]}


def test_a_checkpoint_with_the_most_parts_is_admitted_whole():
    run = with_learners("a")
    parts = tuple(manifest(str(rank), 2**40) for rank in range(PARTS_MAX))
    stored = checkpointed(
        "a", incarnation=3, said=1, step=0, parts=parts, residuals=(2**31,) * 1024
    )
    run.send(stored)
    assert decode_envelope(encode_envelope(run.tape[-1])).event == stored
