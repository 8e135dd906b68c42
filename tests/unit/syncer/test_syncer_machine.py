"""The syncer's fold: what each fact does to the state, told as small histories."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from decodiloco.syncer.batches import EventDraft
from decodiloco.syncer.commands import CloseRun
from decodiloco.syncer.machine import fold, initial_state
from decodiloco.syncer.offers import UNREPORTED_MAX
from decodiloco.syncer.snapshot import decode_state, encode_state, state_digest
from streams.codec import make_envelope
from streams.envelope import Source
from streams.errors import ChainBroken
from streams.events import DeltaRefused, LearnerLost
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
from tests.support.syncer_driver import SyncerDriver


def a_merged_round(driver: SyncerDriver, *names: str) -> int:
    number = driver.open_round()
    for name in names:
        driver.answer(name, number)
    driver.close_window(number)
    return driver.merge(number)


def test_a_round_is_opened_answered_closed_and_merged() -> None:
    driver = SyncerDriver()
    driver.join("a"), driver.join("b")
    number = driver.open_round()
    driver.answer("b", number), driver.answer("a", number)
    driver.close_window(number)
    assert [driver.state.offers[p].learner for p in driver.state.rounds[1].offers] == ["a", "b"]
    driver.merge(number)
    assert driver.state.versions == (1, 0, 0, 0)
    assert (driver.state.step, dict(driver.state.rounds), dict(driver.state.offers)) == (1, {}, {})
    assert driver.state.learners["a"].token_fates(0)["merged"] == 400


def test_an_incarnation_is_the_position_of_the_join_and_a_slot_stays_with_its_id() -> None:
    driver = SyncerDriver()
    first = driver.join("a")
    driver.join("b")
    second = driver.join("a")
    learner = driver.state.learners["a"]
    assert (first, second, learner.slot) == (3, 5, 0)
    assert driver.state.learners["b"].slot == 1
    assert learner.status == "live"


def test_a_new_life_loses_what_the_old_one_held_but_not_its_offers() -> None:
    driver = SyncerDriver()
    driver.join("a"), driver.join("b")
    number = driver.open_round()
    driver.answer("a", number)
    driver.join("a")
    fates = driver.state.learners["a"].token_fates(1)
    assert (fates["lost"], fates["open"]) == (400, 0)
    assert driver.state.learners["a"].token_fates(0)["open"] == 400, "its offer may still be merged"
    driver.answer("b", number)
    driver.close_window(number), driver.merge(number)
    assert driver.state.learners["a"].token_fates(0)["merged"] == 400


def test_a_newer_offer_supersedes_one_that_still_waits() -> None:
    driver = SyncerDriver(quorum=2)
    driver.join("a"), driver.join("b")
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


def test_a_late_offer_waits_for_the_next_round_and_does_not_count_there() -> None:
    driver = SyncerDriver(fragments=1, quorum=1)
    driver.join("a"), driver.join("b")
    first = driver.open_round()
    driver.answer("a", first)
    driver.close_window(first)
    driver.train("b", 4)
    late = driver.offer("b", first)
    driver.send(late)
    driver.merge(first)
    second = driver.open_round()
    assert second == 2
    assert [offer.learner for offer in driver.state.waiting_offers(0)] == ["b"]
    assert not [
        ask
        for ask in driver.commands(object)
        if getattr(ask, "key_of_delta", "") == "close window 2"
    ]
    driver.train("a", 4)
    seen = adopted(fragment=0, version=1, learner_step=4, tokens_trained=400)
    driver.send(
        driver.offer("a", second, adopted=(seen,), base_version=1, inner_steps=4, tokens=400)
    )
    driver.close_window(second)
    assert [driver.state.offers[p].learner for p in driver.state.rounds[2].offers] == ["a", "b"]


def test_what_is_left_out_is_settled_and_an_abandoned_round_is_open_again() -> None:
    driver = SyncerDriver(quorum=2)
    driver.join("a"), driver.join("b")
    number = driver.open_round()
    driver.answer("a", number)
    bad = driver.state.position
    driver.answer("b", number)
    driver.close_window(number)
    driver.abandon(number, (left_out(bad, "not finite"),))
    round_ = driver.state.rounds[number]
    assert round_.is_open and round_.since == driver.state.position
    assert [offer.learner for offer in driver.state.waiting_offers(0)] == ["b"]
    driver.answer("a", number)
    driver.close_window(number), driver.merge(number)
    assert driver.state.learners["a"].token_fates(0)["merged"] == 800


def test_what_comes_back_from_an_abandoned_merge_gives_way_to_a_newer_offer() -> None:
    driver = SyncerDriver(quorum=2)
    driver.join("a"), driver.join("b")
    number = driver.open_round()
    driver.answer("a", number)
    old = driver.state.position
    driver.answer("b", number)
    bad = driver.state.position
    driver.close_window(number)
    driver.join("a")
    driver.answer("a", number)
    new = driver.state.position
    assert sorted(driver.state.offers) == [old, bad, new], "the old life's work is being merged"
    driver.abandon(number, (left_out(bad),))
    assert sorted(driver.state.offers) == [new]
    driver.answer("b", number)
    driver.close_window(number)
    assert driver.tape[-1].event.superseded == (old,)
    driver.merge(number)
    fates = driver.state.learners["a"].token_fates(0)
    assert (fates["merged"], fates["lost"]) == (400, 400)


def test_the_cursor_of_an_inbox_grows_within_its_life_and_begins_anew_with_the_next() -> None:
    driver = SyncerDriver()
    for life, sequence, kept in (("x", 5, 5), ("x", 3, 5), ("x", 9, 9), ("y", 2, 2)):
        source = Source("home", life, sequence)
        driver.put(EventDraft(lambda _: message_refused(), source))
        assert driver.state.inboxes == {"home": (life, kept)}


def test_a_refused_word_is_a_sign_of_life_but_not_of_one_that_left() -> None:
    driver = SyncerDriver()
    driver.join("a")
    life = driver.state.learners["a"].incarnation
    number = driver.open_round()
    driver.write(LearnerLost(learner="a", incarnation=life, reason="silent", silent_seconds=10.0))
    driver.answer("a", number, loss=math.nan)
    assert isinstance(driver.tape[-1].event, DeltaRefused)
    assert [learner.id for learner in driver.state.live_learners] == ["a"]
    assert driver.state.liveness_changed == driver.state.position
    driver.send(
        left("a", incarnation=life, said=2, learner_step=4, tokens_trained=400, reason="asked")
    )
    driver.said["a"] = 2
    driver.answer("a", number, learner_step=4, tokens_trained=400, inner_steps=4, tokens=400)
    assert isinstance(driver.tape[-1].event, DeltaRefused)
    assert driver.state.live_learners == ()


def test_superseded_offers_that_nobody_is_told_of_do_not_pile_up() -> None:
    driver = SyncerDriver(quorum=2)
    driver.join("a"), driver.join("b")
    number = driver.open_round()
    driver.state = replace(driver.state, superseded=((1, 0),) * UNREPORTED_MAX)
    driver.answer("a", number)
    first = driver.state.position
    driver.answer("a", number)
    assert len(driver.state.superseded) == UNREPORTED_MAX
    assert driver.state.superseded[-1] == (first, 0)


def test_a_merge_may_leave_one_out_and_go_on() -> None:
    driver = SyncerDriver()
    driver.join("a"), driver.join("b")
    number = driver.open_round()
    driver.answer("a", number)
    bad = driver.state.position
    driver.answer("b", number)
    driver.close_window(number)
    driver.merge(number, (left_out(bad, "the blob is missing"),))
    fates = driver.state.learners["a"].token_fates(0)
    assert (fates["merged"], fates["open"]) == (0, 400)
    driver.train("a", 1)
    seen = adopted(fragment=0, version=1, learner_step=5, tokens_trained=500)
    following = driver.open_round()
    driver.send(driver.offer("a", following, adopted=(seen,), tokens=500, inner_steps=5))
    fates = driver.state.learners["a"].token_fates(0)
    assert (fates["left_out"], fates["dropped"]) == (400, 100)


def test_a_lost_learner_lives_again_with_its_next_word() -> None:
    driver = SyncerDriver()
    driver.join("a"), driver.join("b")
    life = driver.state.learners["a"].incarnation
    driver.write(LearnerLost(learner="a", incarnation=life, reason="silent", silent_seconds=10.0))
    assert [learner.id for learner in driver.state.live_learners] == ["b"]
    number = driver.open_round()
    driver.answer("a", number)
    assert [learner.id for learner in driver.state.live_learners] == ["a", "b"]


def test_rounds_open_in_order_and_merge_out_of_order() -> None:
    driver = SyncerDriver(window={"overlap": 3})
    driver.join("a")
    first, second = driver.open_round(), driver.open_round()
    driver.answer("a", second)
    driver.close_window(second), driver.merge(second)
    assert (driver.state.versions, driver.state.step) == ((0, 1, 0, 0), 1)
    driver.answer("a", first)
    driver.close_window(first), driver.merge(first)
    assert (driver.state.versions, driver.state.step) == ((1, 1, 0, 0), 2)


def test_the_closing_pass_opens_each_fragment_once() -> None:
    driver = SyncerDriver()
    driver.join("a")
    a_merged_round(driver, "a")
    driver.send(closing())
    opened_rounds = [a_merged_round_of(driver) for _ in range(4)]
    assert opened_rounds == [2, 3, 4, 5]
    assert driver.state.versions == (2, 1, 1, 1)
    (ask,) = driver.commands(CloseRun)
    assert ask == CloseRun(5, driver.state.closing_at, 0.0)


def a_merged_round_of(driver: SyncerDriver) -> int:
    number = driver.open_round()
    learner = driver.state.learners["a"]
    fragment = (number - 1) % 4
    version = driver.state.versions[fragment]
    seen = ()
    driver.train("a", 4)
    if learner.adopted[fragment] < version:
        step = driver.steps["a"] - 4
        seen = (adopted(fragment, version, learner_step=step, tokens_trained=100 * step),)
        word = driver.offer(
            "a", number, adopted=seen, base_version=version, inner_steps=4, tokens=400
        )
    else:
        word = driver.offer("a", number)
    driver.send(word)
    driver.close_window(number)
    driver.merge(number)
    return number


def test_what_waits_when_the_run_is_closed_is_left_out() -> None:
    driver = SyncerDriver(quorum=2)
    life = driver.join("a")
    driver.join("b")
    driver.open_round()
    driver.answer("a", 1)
    driver.write(closed(versions=driver.state.versions))
    assert (dict(driver.state.offers), dict(driver.state.rounds)) == ({}, {})
    driver.send(left("a", incarnation=life, said=2, learner_step=4, tokens_trained=400))
    fates = driver.state.learners["a"].token_fates(0)
    assert (fates["open"], fates["lost"]) == (0, 400), "not overwritten, so lost with its life"


def test_a_fact_under_a_stale_fence_breaks_the_tape() -> None:
    driver = SyncerDriver()
    driver.write(took_over("syncer-2", 2))
    old = make_envelope(4, driver.state.digest, 1, "syncer-1", None, 4.0, snapshot_stored())
    with pytest.raises(ChainBroken, match=r"position 4.*fence 1, but 2 is in force"):
        fold(driver.state, old)


@pytest.mark.parametrize("fence", [1, 3])
def test_a_takeover_raises_the_fence_by_one(fence: int) -> None:
    driver = SyncerDriver()
    wrong = make_envelope(3, driver.state.digest, fence, "b", None, 3.0, took_over("b", fence))
    with pytest.raises(ChainBroken, match="position 3"):
        fold(driver.state, wrong)


def test_a_second_opening_breaks_the_tape() -> None:
    driver = SyncerDriver()
    again = make_envelope(3, driver.state.digest, 1, "syncer-1", None, 3.0, opened())
    with pytest.raises(ChainBroken, match="RunOpened is the first fact"):
        fold(driver.state, again)


def test_rules_that_this_build_does_not_know_are_refused() -> None:
    driver = SyncerDriver()
    strange = make_envelope(3, driver.state.digest, 2, "b", None, 3.0, took_over("b", 2, rules=9))
    with pytest.raises(ChainBroken, match="rules 9"):
        fold(driver.state, strange)


def test_a_missing_record_breaks_the_tape() -> None:
    driver = SyncerDriver()
    driver.join("a")
    state = initial_state(driver.opening)
    state = fold(state, driver.tape[0])
    with pytest.raises(ChainBroken, match="position 2"):
        fold(state, driver.tape[2])


def a_lively_desk() -> SyncerDriver:
    driver = SyncerDriver(quorum=1)
    driver.join("a"), driver.join("b"), driver.join("c")
    a_merged_round(driver, "a", "b")
    number = driver.open_round()
    driver.answer("a", number)
    driver.send(driver.offer("b", number, loss=float("nan")))
    assert isinstance(driver.tape[-1].event, DeltaRefused)
    driver.write(round_opened(3, 2, 1))
    driver.answer("c", 3)
    return driver


def test_a_fold_from_a_snapshot_equals_one_from_the_start() -> None:
    driver = a_lively_desk()
    for at in range(1, len(driver.tape)):
        state = initial_state(driver.opening)
        for envelope in driver.tape[:at]:
            state = fold(state, envelope)
        state = decode_state(driver.opening, encode_state(state))
        for envelope in driver.tape[at:]:
            state = fold(state, envelope)
        assert state == driver.state


def test_the_state_digest_tells_states_apart() -> None:
    driver = a_lively_desk()
    state = initial_state(driver.opening)
    seen = [state_digest(state)]
    for envelope in driver.tape:
        state = fold(state, envelope)
        seen.append(state_digest(state))
    assert len(set(seen)) == len(seen)
    assert seen[-1] == state_digest(driver.state)
