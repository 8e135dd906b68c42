"""False or extreme values in messages must not crash a syncer or fail verification."""

from __future__ import annotations

from dataclasses import replace

import pytest

from decodiloco.merge.gates import format_reason
from decodiloco.merge.order import AbandonedMerge
from decodiloco.protocol import admission
from decodiloco.protocol.admission import Admitted, InvalidMessage
from decodiloco.protocol.commands import MergeFragment
from decodiloco.protocol.draft_events import LEFT_OUT_MAX, SUPERSEDED_MAX, from_merge
from decodiloco.protocol.invalid_messages import (
    INVALID_MESSAGES_SECONDS,
    SUBJECTS_MAX,
    InvalidMessageCounter,
)
from decodiloco.protocol.pace import pace_of
from decodiloco.protocol.state import TOKENS_MAX
from streams.codec import encode_event
from streams.envelope import Source
from streams.events import RoundOpened, WindowClosed
from streams.inbox import InboxMessage
from tests.support.builders import adopted, checkpointed, closing, evaluated, left, left_out
from tests.support.syncer_driver import SyncerDriver, with_learners


@pytest.fixture
def driver() -> SyncerDriver:
    """Two learners; one merged version of fragment 0, round 2 is open; a is at step 4."""
    driver = with_learners("ab")
    driver.merge(driver.collect("b"))
    driver.open_round()
    driver.train("a", 4)
    return driver


LIES = {
    "counters: 9e+04 seconds": {"step_seconds": 9e4},
    "counters: 1e+300 seconds": {"upload_seconds": 1e300},
    "counters: 0 tokens at step 0, 1 at step 0": {"tokens": 399},
    "adopted: fetched for 1e+300": {"adopted": (adopted(fetch_seconds=1e300),)},
    "adopted: 400 tokens at step 4, 9": {"adopted": (adopted(tokens_trained=2**53),)},
    "adopted: 401 tokens at step 2": {"adopted": (adopted(learner_step=2, tokens_trained=401),)},
}


@pytest.mark.parametrize("reason", LIES)
def test_a_lie_about_counters_or_durations_is_refused(driver, reason):
    assert driver.refusal(driver.offer("a", 2, **LIES[reason]))[:12] == reason[:12]


def test_tokens_that_are_merged_are_not_offered_again_under_other_steps(driver):
    driver.send(driver.offer("a", 2)), driver.close_and_merge(2)
    for _ in range(3):
        driver.merge(driver.collect("a"))
    driver.open_round()
    lie = {"learner_step": 8, "tokens_trained": 600, "inner_steps": 2, "tokens": 300}
    message = driver.offer("a", 6, **lie)
    assert driver.refusal(message) == "overlaps: begins at token 300; settled or merging up to 400"


def test_a_sum_of_huge_counters_still_goes_into_an_event(driver):
    for name in ("a", "b"):
        incarnation = driver.state.learners[name].incarnation
        huge = {"learner_step": 2**53, "tokens_trained": 2**53}
        driver.send(left(name, incarnation=incarnation, said=50, reason="asked", **huge))
    driver.join("c")
    assert driver.state.tokens == TOKENS_MAX
    driver.answer("c", 2), driver.close_and_merge(2)
    driver.open_round()
    assert isinstance(driver.tape[-1].event, RoundOpened)
    assert driver.tape[-1].event.tokens == TOKENS_MAX


def test_extreme_durations_give_a_usable_pace(driver):
    for seconds in (5e-324, 86_400.0):
        driver.answer("a", 2, step_seconds=seconds, upload_seconds=86_400.0)
        driver.answer("b", 2, step_seconds=seconds, upload_seconds=86_400.0)
        pace = pace_of(driver.state)
        assert 1 <= pace.overlap <= 3 and pace.window_seconds < 1e6


INVALID_LEAVES = {
    "finished, but the run is not closed": {"reason": "finished"},
    "counters: 0 tokens at step 0": {"tokens_trained": 2**53},
    "adopted: no fragment 9": {"adopted": (adopted(fragment=9),)},
}


@pytest.mark.parametrize("reason", INVALID_LEAVES)
def test_an_impossible_leave_is_invalid(driver, reason):
    incarnation = driver.state.learners["a"].incarnation
    fields = {"reason": "asked", "learner_step": 4, "tokens_trained": 400, **INVALID_LEAVES[reason]}
    verdict = driver.send(left("a", incarnation=incarnation, said=9, **fields))
    assert isinstance(verdict, InvalidMessage) and verdict.reason.startswith(reason)


INVALID_EVALUATIONS = {
    "a step that is not there": {"step": 2},
    "versions that do not make that step": {"versions": (0, 0, 0, 0)},
    "versions that are not there": {"versions": (0, 1, 0, 0)},
    "another number of fragments": {"versions": (1,)},
    "tokens that nobody trained": {"tokens": 10**6},
}


@pytest.mark.parametrize("what", INVALID_EVALUATIONS)
def test_an_evaluation_of_a_state_that_never_existed_is_invalid(driver, what):
    valid = {"step": 1, "versions": (1, 0, 0, 0), "tokens": 400}
    assert isinstance(driver.send(evaluated(**valid)), Admitted)
    verdict = driver.send(evaluated(said=2, **{**valid, **INVALID_EVALUATIONS[what]}))
    assert verdict == InvalidMessage(
        "in.trial.home.evaluator", "evaluates versions that never stood"
    )


def test_a_checkpoint_from_the_future_is_counted(driver):
    incarnation = driver.state.learners["a"].incarnation
    verdict = driver.send(checkpointed("a", incarnation=incarnation, said=1, step=2**53))
    assert isinstance(verdict, InvalidMessage)


def test_learners_and_other_senders_are_limited(driver, monkeypatch):
    monkeypatch.setattr(admission, "LEARNERS_MAX", 2)
    monkeypatch.setattr(admission, "SENDERS_MAX", 0)
    with pytest.raises(KeyError):
        driver.join("c")
    driver.join("a")
    assert sorted(driver.state.learners) == ["a", "b"]
    assert isinstance(driver.send(closing()), InvalidMessage)


def test_bad_counters_are_the_reason_even_after_a_leave(driver):
    incarnation = driver.state.learners["a"].incarnation
    driver.send(left("a", incarnation=incarnation, said=1, reason="asked"))
    message = driver.offer("a", 2, said=2, learner_step=2**62, tokens_trained=2**62, tokens=2**61)
    assert driver.refusal(message).startswith("counters")


def test_a_thousand_offers_and_superseded_ones_fit_into_an_event():
    far = tuple(range(2**53 - 1024, 2**53))
    window = WindowClosed(round=1, fragment=0, version=1, offers=far,
                          superseded=far[:SUPERSEDED_MAX], reason="all answered",
                          quorum_seconds=1.0, waited_seconds=1.0)  # fmt: skip
    assert len(encode_event(window)) < 16 * 1024


def test_more_left_out_offers_than_fit_into_an_event_reopen_the_round():
    names = [f"h{number:02d}" for number in range(40)]
    driver = with_learners(names, learners_min=1)
    driver.collect(names)
    positions = driver.state.rounds[1].offers
    unfit = AbandonedMerge(tuple(left_out(p, "\\ud800" * 28) for p in positions))
    (command,) = driver.commands(MergeFragment)
    driver.put(from_merge(command, unfit, 1.0))
    assert driver.state.rounds[1].is_open
    assert [offer.position for offer in driver.state.waiting_offers(0)] == list(
        positions[LEFT_OUT_MAX:]
    )


def test_a_reason_is_escaped_and_truncated():
    assert format_reason("wrong tensors", "\ud800 is not of this fragment").startswith(
        "wrong tensors: \\ud800"
    )
    assert len(format_reason("wrong tensors", "\U0001f4a3" * 500).encode()) == 200


class CounterDriver:
    """Counts invalid messages on a manual clock; each is delivered twice."""

    def __init__(self) -> None:
        self.now = 0.0
        self.sequence = 0
        self.state = SyncerDriver().state
        self.refusals = InvalidMessageCounter(lambda: self.now)

    def add(self, subject: str, times: int = 1) -> None:
        for _ in range(times):
            self.sequence += 1
            received = InboxMessage(Source("home", "inbox-1", self.sequence), "x", "y", b"")
            self.refusals.add(received, InvalidMessage(subject, "unreadable"))
            self.refusals.add(received, InvalidMessage(subject, "unreadable"))

    def due(self, limit: int) -> list[tuple[str, int]]:
        drafts = self.refusals.due_drafts(limit)
        events = [draft.decide(self.state) for draft in drafts]
        return [(event.source, event.count) for event in events]


def test_what_did_not_fit_into_a_batch_is_counted_in_the_next():
    counter = CounterDriver()
    for subject in ("in.r.home.a", "in.r.home.b", "in.r.home.c"):
        counter.add(subject, 3)
    assert counter.due(0) == []
    assert counter.due(2) == [("in.r.home.a", 3), ("in.r.home.b", 3)]
    counter.add("in.r.home.a")
    assert counter.due(9) == [("in.r.home.c", 3)]
    counter.now = INVALID_MESSAGES_SECONDS
    assert counter.due(9) == [("in.r.home.a", 1)]


def test_subjects_beyond_the_limit_share_one_count():
    counter = CounterDriver()
    for number in range(SUBJECTS_MAX + 20):
        counter.add(f"in.r.home.x{number}")
    drafts = counter.due(2 * SUBJECTS_MAX)
    assert len(drafts) == SUBJECTS_MAX + 1 and ("in.r.home.*", 20) in drafts


def test_a_lie_leaves_no_trace_but_its_refusal(driver):
    before = driver.state.learners["a"]
    driver.send(driver.offer("a", 2, learner_step=2**53, tokens_trained=2**53 + 1))
    assert driver.state.learners["a"] == replace(before, said=before.said + 1)
