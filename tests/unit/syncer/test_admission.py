"""Admission of inbox messages: a test for each reason to refuse, ignore or reject one."""

from __future__ import annotations

import pytest

from decodiloco.protocol.admission import Admitted, Ignored, InvalidMessage, admit
from decodiloco.protocol.delta_checks import payload_bytes
from streams.envelope import Source
from streams.inbox import InboxMessage
from tests.support.builders import (
    adopted,
    checkpointed,
    closing,
    digest,
    evaluated,
    joined,
    left,
    manifest,
)
from tests.support.syncer_driver import SyncerDriver, with_learners, with_open_round


@pytest.fixture
def driver() -> SyncerDriver:
    """Two learners and an open round of fragment 0; learner a has trained four steps."""
    driver = with_open_round("ab")
    driver.train("a", 4)
    return driver


REFUSED = {
    "old incarnation": {"incarnation": 2},
    "unknown incarnation": {"incarnation": 900},
    "counters: inner_steps 0": {"inner_steps": 0},
    "counters: inner_steps -3": {"inner_steps": -3},
    "counters: inner_steps 9": {"inner_steps": 9},
    "counters: tokens 0": {"tokens": 0},
    "counters: tokens -5": {"tokens": -5},
    "counters: tokens 900": {"tokens": 900},
    f"counters: inner_steps 4 of learner_step {2**62}": {"learner_step": 2**62},
    f"counters: {2**40} tokens in 4 steps": {"tokens": 2**40, "tokens_trained": 2**40},
    f"counters: {2**40} tokens in a life": {"tokens_trained": 2**40},
    "unknown round 0": {"round": 0},
    "unknown round 2": {"round": 2, "fragment": 1},
    "fragment 3 is not": {"fragment": 3},
    "unknown base version 1": {"base_version": 1},
    "codec fp32": {"manifest": manifest("x", 400, "fp32")},
    "size 128": {"manifest": manifest("x", 128, "bf16")},
    "size 99999999": {"manifest": manifest("x", 99_999_999, "bf16")},
    "adopted: no fragment 7": {"adopted": (adopted(fragment=7),)},
    "adopted: no version 1": {"adopted": (adopted(fragment=1, version=1),)},
    "held: no fragment 7": {"held": (adopted(fragment=7),)},
    "held: no version 1": {"held": (adopted(fragment=1, version=1),)},
    "residuals: this run feeds none back": {"residuals": (3,)},
    "held: 900 tokens at step 2": {
        "held": (adopted(version=0, learner_step=2, tokens_trained=900),)
    },
}


@pytest.mark.parametrize("reason", REFUSED)
def test_an_invalid_offer_is_refused_with_its_reason(driver, reason):
    assert driver.refusal(driver.offer("a", 1, **REFUSED[reason])).startswith(reason)


@pytest.mark.parametrize(
    ("residuals", "reason"),
    [((4, 3), "not in order"), ((3, 3), "not in order"), ((3, 10**6), "nothing is at position")],
)
def test_residuals_are_positions_of_older_events_in_order(residuals, reason):
    driver = with_open_round("a", codecs={"delta": "int4"})
    driver.train("a", 4)
    named = manifest("x", 4000, "int4")
    assert driver.refusal(driver.offer("a", 1, residuals=residuals, manifest=named)).startswith(
        f"residuals: {reason}"
    )


@pytest.mark.parametrize("codec", ["int8", "int4"])
def test_a_quantized_delta_must_be_larger_than_its_blocks(codec):
    driver = with_open_round("a", codecs={"delta": codec})
    driver.train("a", 4)
    least = payload_bytes(driver.state.layout, 0, codec)
    short = driver.offer("a", 1, manifest=manifest("x", least, codec))
    assert driver.refusal(short).startswith(f"size {least}")
    message = driver.offer("a", 1, manifest=manifest("x", least + 200, codec))
    assert driver.send(message) == Admitted(message)


def test_steps_of_an_earlier_incarnation_cannot_be_offered_by_a_new_one(driver):
    driver.send(driver.offer("a", 1))
    driver.join("a")
    offer = driver.offer("a", 1, inner_steps=4, tokens=100)
    assert driver.refusal(offer) == "counters: 4 steps in a life of 0"


def test_a_valid_offer_is_recorded_unchanged_and_only_once(driver):
    message = driver.offer("a", 1)
    assert driver.send(message) == Admitted(message)
    assert isinstance(driver.send(message), Ignored)


def test_a_refusal_is_no_answer_and_the_learner_may_offer_again(driver):
    driver.send(driver.offer("a", 1, base_version=9))
    assert driver.state.waiting_offers(0) == ()
    again = driver.offer("a", 1)
    assert driver.send(again) == Admitted(again)
    assert [offer.learner for offer in driver.state.waiting_offers(0)] == ["a"]


@pytest.mark.parametrize("kind", ["offer", "join", "leave"])
def test_a_message_that_is_ahead_of_a_restored_tape_is_invalid(driver, kind):
    ahead = driver.state.position + 1
    message = {
        "offer": driver.offer("a", 1, seen=ahead),
        "join": joined("c", seen=ahead),
        "leave": left("a", incarnation=driver.offer("a", 1).incarnation, said=1, seen=ahead),
    }[kind]

    verdict = driver.send(message)

    assert isinstance(verdict, InvalidMessage)
    assert verdict.reason == "it has seen facts that this tape does not hold"


def test_a_message_behind_the_cursor_is_ignored(driver):
    received = driver.inbox_message(driver.offer("a", 1))
    driver.sequence -= 1
    driver.send(driver.offer("a", 1))
    assert admit(driver.state, received) == Ignored("already read from this inbox")


def test_work_that_is_merged_cannot_be_offered_again(driver):
    message = driver.offer("a", 1)
    driver.send(message)
    driver.close_window(1)
    assert driver.refusal(driver.offer("a", 1)).startswith("overlaps"), "it is being merged"
    driver.merge(1)
    driver.open_round()
    driver.train("a", 2)
    assert driver.refusal(driver.offer("a", 1)).startswith("overlaps: begins at step 0")


def test_an_offer_two_versions_behind_is_too_old():
    driver = with_learners("ab", fragments=1)
    for number in (1, 2):
        driver.open_round()
        driver.send(driver.adopt_and_offer("a", number))
        driver.close_and_merge(number)
    driver.train("b", 4)
    assert driver.refusal(driver.offer("b", 1)) == "too old: 2 versions behind"


def test_an_offer_may_not_begin_before_its_base_was_adopted(driver):
    driver.send(driver.offer("b", 1, inner_steps=1, learner_step=1, tokens=100, tokens_trained=100))
    driver.close_and_merge(1)
    driver.open_round()
    seen = (adopted(0, 1, learner_step=3, tokens_trained=300),)
    message = driver.offer("a", 1, adopted=seen, base_version=1, inner_steps=4)
    assert driver.refusal(message) == "counters: begins at step 0, before its base was adopted"


def test_a_version_may_be_written_again_but_versions_do_not_go_back(driver):
    driver.send(driver.offer("b", 1, inner_steps=1, learner_step=1, tokens=100, tokens_trained=100))
    driver.close_and_merge(1)
    driver.open_round()
    again = tuple(adopted(0, 1, learner_step=step, tokens_trained=100 * step) for step in (1, 2))
    back = adopted(0, 0, learner_step=3, tokens_trained=300)
    reason = driver.refusal(driver.offer("a", 2, adopted=(*again, back)))
    assert reason == "adopted: version 0 of fragment 0 goes back"
    verdict = driver.send(driver.offer("a", 2, adopted=again, said=2))
    assert isinstance(verdict, Admitted) and verdict.event.kind == "delta_offered"
    assert driver.state.learners["a"].adopted[0] == 1


def test_nothing_is_accepted_from_an_incarnation_that_has_left(driver):
    incarnation = driver.state.learners["a"].incarnation
    leave = left("a", incarnation=incarnation, said=1, reason="asked")
    driver.send(leave)
    assert driver.refusal(driver.offer("a", 1, said=2)) == "this life has left"
    verdict = driver.send(checkpointed("a", incarnation=incarnation, said=3))
    assert verdict == Ignored("sent by an incarnation that has ended")


def test_counters_of_a_leave_may_not_go_back(driver):
    driver.send(driver.offer("a", 1))
    incarnation = driver.state.learners["a"].incarnation
    verdict = driver.send(
        left("a", incarnation=incarnation, said=2, learner_step=1, tokens_trained=1)
    )
    assert isinstance(verdict, InvalidMessage) and verdict.reason == "counters go back"


def test_a_message_of_an_unknown_learner_is_invalid(driver):
    message = driver.offer("a", 1).model_copy(update={"learner": "ghost"})
    verdict = driver.send(message)
    assert verdict == InvalidMessage("in.trial.home.ghost", "this learner has not joined")


def test_a_message_under_another_id_is_invalid(driver):
    received = driver.inbox_message(driver.offer("a", 1))
    forged = InboxMessage(received.source, "b", received.kind, received.payload)
    verdict = admit(driver.state, forged)
    assert verdict == InvalidMessage("in.trial.home.b", "said under another's id or kind")


@pytest.mark.parametrize("payload", [b"", b"\xc1", b"\x93" * 40, b"\xff" * 20_000])
def test_undecodable_bytes_are_invalid(driver, payload):
    received = InboxMessage(Source("home", "inbox-1", 99), "a", "delta_offered", payload)
    assert isinstance(admit(driver.state, received), InvalidMessage)


JOINS = {
    "the model's layout is not the run's": {"layout_digest": digest("other")},
    "joins region far in another's inbox": {"region": "far"},
    "joins at versions that do not exist": {"versions": (0, 0, 0)},
    "joins at versions that do not exist ": {"versions": (9, 0, 0, 0)},
}


@pytest.mark.parametrize("reason", JOINS)
def test_an_invalid_join_is_counted_with_its_reason(driver, reason):
    message = joined("c", **{"layout_digest": driver.opening.layout.digest, **JOINS[reason]})
    verdict = driver.send(message)
    assert verdict == InvalidMessage("in.trial.home.c", reason.strip())


def test_a_rejoin_takes_its_counters_from_the_tape(driver):
    driver.send(driver.offer("a", 1, cursor=b"here"))
    behind = {"learner_step": 1, "tokens_trained": 7, "cursor": b"there", "slot": 9}
    behind["seen"] = driver.state.position
    message = joined("a", layout_digest=driver.opening.layout.digest, nonce=b"n" * 16, **behind)
    recorded = {"learner_step": 4, "tokens_trained": 400, "cursor": b"here", "slot": 0}
    assert driver.send(message) == Admitted(message.model_copy(update=recorded))


def test_a_duplicate_join_is_ignored(driver):
    message = joined("c", layout_digest=driver.opening.layout.digest)
    assert isinstance(driver.send(message), Admitted)
    assert driver.send(message) == Ignored("this incarnation has already joined")
    assert driver.state.learners["c"].slot == 2


def test_other_senders_are_deduplicated_per_incarnation(driver):
    first = {"step": 0, "versions": (0, 0, 0, 0), "tokens": 0}
    assert isinstance(driver.send(evaluated(**first)), Admitted)
    assert isinstance(driver.send(evaluated(**first)), Ignored)
    assert isinstance(driver.send(evaluated(said=2, **first)), Admitted)
    assert isinstance(driver.send(evaluated(life=8, **first)), Admitted)
    assert isinstance(driver.send(evaluated(life=8, said=0, **first)), InvalidMessage)


def test_a_run_is_asked_to_close_once(driver):
    assert isinstance(driver.send(closing()), Admitted)
    assert driver.state.closing == "asked"
    assert driver.send(closing(speaker="other")) == Ignored("the run is already closing")
