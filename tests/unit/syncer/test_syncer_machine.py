"""The syncer's fold: what each event does to the state."""

from __future__ import annotations

from dataclasses import replace
from functools import reduce
from itertools import accumulate

import pytest

from decodiloco.protocol.commands import CloseRun, CloseWindow
from decodiloco.protocol.draft_events import EventDraft
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.pending_deltas import UNREPORTED_MAX
from decodiloco.protocol.snapshot import decode_state, encode_state, state_digest
from streams.codec import make_envelope
from streams.envelope import Source
from streams.errors import ChainBroken
from streams.events import DeltaRefused
from tests.support.builders import (
    adopted,
    closed,
    closing,
    left,
    left_out,
    message_refused,
    opened,
    round_opened,
    snapshot_stored,
    took_over,
)
from tests.support.syncer_driver import SyncerDriver, with_learners


def test_a_round_is_opened_answered_closed_and_merged():
    driver = with_learners("ab")
    number = driver.collect("ba")
    assert [driver.state.offers[p].learner for p in driver.state.rounds[1].offers] == ["a", "b"]
    driver.merge(number)
    assert driver.state.versions == (1, 0, 0, 0)
    assert (driver.state.step, dict(driver.state.rounds), dict(driver.state.offers)) == (1, {}, {})
    assert driver.state.learners["a"].token_fates(0)["merged"] == 400


def test_an_incarnation_is_the_position_of_the_join_and_a_slot_stays_with_its_id():
    driver = SyncerDriver()
    first = driver.join("a")
    driver.join("b")
    second = driver.join("a")
    learner = driver.state.learners["a"]
    assert (first, second, learner.slot) == (3, 5, 0)
    assert driver.state.learners["b"].slot == 1
    assert learner.status == "live"


def test_a_new_incarnation_loses_what_the_old_one_held_but_not_its_offers():
    driver = with_learners("ab")
    number = driver.open_round()
    driver.answer("a", number)
    driver.join("a")
    fates = driver.state.learners["a"].token_fates(1)
    assert (fates["lost"], fates["open"]) == (400, 0)
    assert driver.state.learners["a"].token_fates(0)["open"] == 400, "its offer may still be merged"
    driver.answer("b", number)
    driver.close_and_merge(number)
    assert driver.state.learners["a"].token_fates(0)["merged"] == 400


def test_a_newer_offer_supersedes_one_that_still_waits():
    driver = with_learners("ab", quorum=2)
    number = driver.open_round()
    driver.answer("a", number)
    old = driver.state.position
    driver.answer("a", number)
    driver.answer("b", number)
    assert old not in driver.state.offers
    driver.close_window(number)
    closed = driver.tape[-1].event
    assert closed.superseded == (old,)
    assert driver.state.superseded == ()
    driver.merge(number)
    assert driver.state.learners["a"].token_fates(0) == {
        **dict.fromkeys(("left_out", "refused", "superseded", "dropped", "lost", "open"), 0),
        "merged": 800,
    }


def test_a_late_offer_waits_for_the_next_round_and_does_not_count_there():
    driver = with_learners("ab", fragments=1, quorum=1)
    first = driver.collect("a")
    driver.answer("b", first)
    driver.merge(first)
    second = driver.open_round()
    assert second == 2
    assert [offer.learner for offer in driver.state.waiting_offers(0)] == ["b"]
    assert driver.commands(CloseWindow) == []
    driver.send(driver.adopt_and_offer("a", second))
    driver.close_window(second)
    assert [driver.state.offers[p].learner for p in driver.state.rounds[2].offers] == ["a", "b"]


def test_what_is_left_out_is_settled_and_an_abandoned_round_is_open_again():
    driver = with_learners("ab", quorum=2)
    number = driver.collect("ab")
    bad, _ = driver.state.rounds[number].offers
    driver.abandon(number, (left_out(bad, "not finite"),))
    round_ = driver.state.rounds[number]
    assert round_.is_open and round_.since == driver.state.position
    assert [offer.learner for offer in driver.state.waiting_offers(0)] == ["b"]
    driver.answer("a", number)
    driver.close_and_merge(number)
    assert driver.state.learners["a"].token_fates(0)["merged"] == 800


def test_what_comes_back_from_an_abandoned_merge_gives_way_to_a_newer_offer():
    driver = with_learners("ab", quorum=2)
    number = driver.collect("ab")
    old, bad = driver.state.rounds[number].offers
    driver.join("a")
    driver.answer("a", number)
    new = driver.state.position
    assert sorted(driver.state.offers) == [old, bad, new], "the old offer is being merged"
    driver.abandon(number, (left_out(bad),))
    assert sorted(driver.state.offers) == [new]
    driver.answer("b", number)
    driver.close_window(number)
    assert driver.tape[-1].event.superseded == (old,)
    driver.merge(number)
    fates = driver.state.learners["a"].token_fates(0)
    assert (fates["merged"], fates["lost"]) == (400, 400)


def test_an_inbox_cursor_grows_and_restarts_with_a_new_inbox_id():
    driver = SyncerDriver()
    for inbox_id, sequence, kept in (("x", 5, 5), ("x", 3, 5), ("x", 9, 9), ("y", 2, 2)):
        source = Source("home", inbox_id, sequence)
        driver.put(EventDraft(lambda _: message_refused(), source))
        assert driver.state.inboxes == {"home": (inbox_id, kept)}


def test_a_refused_offer_revives_a_lost_learner_but_not_one_that_left():
    driver = with_learners("a")
    incarnation = driver.state.learners["a"].incarnation
    number = driver.open_round()
    driver.lose("a")
    driver.answer("a", number, base_version=9)
    assert isinstance(driver.tape[-1].event, DeltaRefused)
    assert [learner.id for learner in driver.state.live_learners] == ["a"]
    assert driver.state.liveness_changed == driver.state.position
    driver.send(
        left(
            "a", incarnation=incarnation, said=2, learner_step=4, tokens_trained=400, reason="asked"
        )
    )
    driver.said["a"] = 2
    driver.answer("a", number, learner_step=4, tokens_trained=400, inner_steps=4, tokens=400)
    assert isinstance(driver.tape[-1].event, DeltaRefused)
    assert driver.state.live_learners == ()


def test_unreported_superseded_offers_are_bounded():
    driver = with_learners("ab", quorum=2)
    number = driver.open_round()
    driver.state = replace(driver.state, superseded=((1, 0),) * UNREPORTED_MAX)
    driver.answer("a", number)
    first = driver.state.position
    driver.answer("a", number)
    assert len(driver.state.superseded) == UNREPORTED_MAX
    assert driver.state.superseded[-1] == (first, 0)


def test_a_merge_may_leave_one_out_and_go_on():
    driver = with_learners("ab")
    number = driver.collect("ab")
    bad, _ = driver.state.rounds[number].offers
    driver.merge(number, (left_out(bad, "the blob is missing"),))
    fates = driver.state.learners["a"].token_fates(0)
    assert (fates["merged"], fates["open"]) == (0, 400)
    driver.train("a", 1)
    seen = adopted(fragment=0, version=1, learner_step=5, tokens_trained=500)
    following = driver.open_round()
    driver.send(driver.offer("a", following, adopted=(seen,), tokens=500, inner_steps=5))
    fates = driver.state.learners["a"].token_fates(0)
    assert (fates["left_out"], fates["dropped"]) == (400, 100)


def test_a_lost_learner_is_live_again_after_its_next_message():
    driver = with_learners("ab")
    driver.lose("a")
    assert [learner.id for learner in driver.state.live_learners] == ["b"]
    number = driver.open_round()
    driver.answer("a", number)
    assert [learner.id for learner in driver.state.live_learners] == ["a", "b"]


def test_rounds_open_in_order_and_merge_out_of_order():
    driver = with_learners("a", window={"overlap": 3})
    first, second = driver.open_round(), driver.open_round()
    driver.answer("a", second)
    driver.close_and_merge(second)
    assert (driver.state.versions, driver.state.step) == ((0, 1, 0, 0), 1)
    driver.answer("a", first)
    driver.close_and_merge(first)
    assert (driver.state.versions, driver.state.step) == ((1, 1, 0, 0), 2)


def test_the_closing_pass_opens_each_fragment_once():
    driver = with_learners("a")
    driver.merge(driver.collect("a"))
    driver.send(closing())
    for number in (2, 3, 4, 5):
        assert driver.open_round() == number
        driver.send(driver.adopt_and_offer("a", number))
        driver.close_and_merge(number)
    assert driver.state.versions == (2, 1, 1, 1)
    (command,) = driver.commands(CloseRun)
    assert command == CloseRun(5, since=driver.state.closing_at, after_seconds=0.0)


def test_what_waits_when_the_run_is_closed_is_left_out():
    driver = SyncerDriver(quorum=2)
    incarnation = driver.join("a")
    driver.join("b")
    driver.open_round()
    driver.answer("a", 1)
    driver.write(closed(versions=driver.state.versions))
    assert (dict(driver.state.offers), dict(driver.state.rounds)) == ({}, {})
    driver.send(left("a", incarnation=incarnation, said=2, learner_step=4, tokens_trained=400))
    fates = driver.state.learners["a"].token_fates(0)
    assert (fates["open"], fates["left_out"]) == (0, 400)


@pytest.mark.parametrize(
    ("fence", "event", "expected"),
    [
        (1, snapshot_stored(), "fence 1, but the current fence is 2"),
        (2, took_over("b", 2), "takeover with fence 2"),
        (4, took_over("b", 4), "takeover with fence 4"),
        (2, opened(), "RunOpened must be the first event"),
        (3, took_over("b", 3, rules=9), "rules 9"),
    ],
)
def test_a_wrong_fence_a_second_opening_or_unknown_rules_break_the_tape(fence, event, expected):
    driver = SyncerDriver()
    driver.write(took_over("syncer-2", 2))
    with pytest.raises(ChainBroken, match=f"position 4.*{expected}"):
        fold(driver.state, make_envelope(4, driver.state.digest, fence, "b", None, 4.0, event))


def test_a_missing_record_breaks_the_tape():
    driver = with_learners("a")
    state = initial_state(driver.opening)
    state = fold(state, driver.tape[0])
    with pytest.raises(ChainBroken, match="position 2"):
        fold(state, driver.tape[2])


def varied_history() -> SyncerDriver:
    driver = with_learners("abc", quorum=1)
    driver.merge(driver.collect("ab"))
    number = driver.open_round()
    driver.answer("a", number)
    driver.send(driver.offer("b", number, base_version=9))
    assert isinstance(driver.tape[-1].event, DeltaRefused)
    driver.write(round_opened(3, 2, 1))
    driver.answer("c", 3)
    return driver


def test_a_fold_from_a_snapshot_equals_one_from_the_start():
    driver = varied_history()
    for at in range(1, len(driver.tape)):
        state = reduce(fold, driver.tape[:at], initial_state(driver.opening))
        state = decode_state(driver.opening, encode_state(state))
        assert reduce(fold, driver.tape[at:], state) == driver.state


def test_every_event_changes_the_state_digest():
    driver = varied_history()
    states = accumulate(driver.tape, fold, initial=initial_state(driver.opening))
    seen = [state_digest(state) for state in states]
    assert len(set(seen)) == len(seen)
    assert seen[-1] == state_digest(driver.state)
