"""What a liar may say, judged at the driver: lies that would spoil the account, the pace, a fact.

Each of these once stopped every syncer of a run, or made its proof fail.
"""

from __future__ import annotations

import pytest

from decodiloco.config.times import INVALID_MESSAGES_SECONDS
from decodiloco.merge.fragment import AbandonedMerge
from decodiloco.merge.gates import format_reason
from decodiloco.syncer import admission
from decodiloco.syncer.admission import Admitted, InvalidMessage
from decodiloco.syncer.batches import EventDraft
from decodiloco.syncer.commands import MergeFragment
from decodiloco.syncer.draft_events import LEFT_OUT_MAX, SUPERSEDED_MAX, from_merge
from decodiloco.syncer.invalid_messages import SUBJECTS_MAX, InvalidMessageCounter
from decodiloco.syncer.leadership import Liveness
from decodiloco.syncer.pace import pace_of
from decodiloco.syncer.state import TOKENS_MAX
from streams.codec import encode_event
from streams.envelope import Source
from streams.events import DeltaRefused, MessageRefused, RoundOpened, WindowClosed
from streams.heartbeats import Heartbeat
from streams.inbox import InboxMessage
from tests.support.builders import adopted, checkpointed, closing, evaluated, left, left_out
from tests.support.syncer_driver import SyncerDriver


@pytest.fixture
def driver() -> SyncerDriver:
    """Two learners; one merged version of fragment 0, round 2 is open; a is at step 4."""
    driver = SyncerDriver()
    driver.join("a"), driver.join("b")
    driver.open_round()
    driver.answer("b", 1), driver.close_window(1), driver.merge(1)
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


@pytest.mark.parametrize("told", LIES)
def test_a_lie_about_counters_or_durations_is_refused(driver: SyncerDriver, told: str) -> None:
    verdict = driver.send(driver.offer("a", 2, **LIES[told]))
    assert isinstance(verdict, Admitted) and isinstance(verdict.event, DeltaRefused)
    assert verdict.event.reason[:12] == told[:12]


def test_tokens_that_are_merged_are_not_offered_again_under_other_steps(
    driver: SyncerDriver,
) -> None:
    driver.send(driver.offer("a", 2)), driver.close_window(2), driver.merge(2)
    for number in (3, 4, 5):
        driver.open_round()
        driver.answer("a", number), driver.close_window(number), driver.merge(number)
    driver.open_round()
    lie = {"learner_step": 8, "tokens_trained": 600, "inner_steps": 2, "tokens": 300}
    word = driver.offer("a", 6, **lie)
    verdict = driver.send(word)
    assert isinstance(verdict, Admitted) and isinstance(verdict.event, DeltaRefused)
    assert verdict.event.reason == "overlaps: begins at token 300; settled or merging up to 400"


def test_a_sum_of_huge_counters_still_goes_into_a_fact(driver: SyncerDriver) -> None:
    for name in ("a", "b"):
        life = driver.state.learners[name].incarnation
        driver.send(left(name, incarnation=life, said=50, learner_step=2**53, tokens_trained=2**53,
                      reason="asked"))  # fmt: skip
    driver.join("c")
    assert driver.state.tokens == TOKENS_MAX
    driver.answer("c", 2), driver.close_window(2), driver.merge(2)
    driver.open_round()
    assert isinstance(driver.tape[-1].event, RoundOpened)
    assert driver.tape[-1].event.tokens == TOKENS_MAX


def test_steps_of_next_to_no_seconds_leave_a_pace(driver: SyncerDriver) -> None:
    for seconds in (5e-324, 86_400.0):
        driver.answer("a", 2, step_seconds=seconds, upload_seconds=86_400.0)
        driver.answer("b", 2, step_seconds=seconds, upload_seconds=86_400.0)
        pace = pace_of(driver.state)
        assert 1 <= pace.overlap <= 3 and pace.window_seconds < 1e6


FAREWELLS = {
    "finished, but the run is not closed": {"reason": "finished"},
    "counters: 0 tokens at step 0": {"tokens_trained": 2**53},
    "adopted: no fragment 9": {"adopted": (adopted(fragment=9),)},
}


@pytest.mark.parametrize("told", FAREWELLS)
def test_a_farewell_that_cannot_be_is_counted(driver: SyncerDriver, told: str) -> None:
    life = driver.state.learners["a"].incarnation
    fields = {"reason": "asked", "learner_step": 4, "tokens_trained": 400, **FAREWELLS[told]}
    verdict = driver.send(left("a", incarnation=life, said=9, **fields))
    assert isinstance(verdict, InvalidMessage) and verdict.reason.startswith(told)


NEVER_STOOD = {
    "a step that is not there": {"step": 2},
    "versions that do not make that step": {"versions": (0, 0, 0, 0)},
    "versions that are not there": {"versions": (0, 1, 0, 0)},
    "another number of fragments": {"versions": (1,)},
    "tokens that nobody trained": {"tokens": 10**6},
}


@pytest.mark.parametrize("what", NEVER_STOOD)
def test_an_evaluation_of_what_never_stood_is_counted(driver: SyncerDriver, what: str) -> None:
    sound = {"step": 1, "versions": (1, 0, 0, 0), "tokens": 400}
    assert isinstance(driver.send(evaluated(**sound)), Admitted)
    verdict = driver.send(evaluated(said=2, **{**sound, **NEVER_STOOD[what]}))
    assert verdict == InvalidMessage(
        "in.trial.home.evaluator", "evaluates versions that never stood"
    )


def test_a_checkpoint_from_the_future_is_counted(driver: SyncerDriver) -> None:
    life = driver.state.learners["a"].incarnation
    verdict = driver.send(checkpointed("a", incarnation=life, said=1, step=2**53))
    assert isinstance(verdict, InvalidMessage)


def test_ids_and_speakers_are_limited(
    driver: SyncerDriver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "LEARNERS_MAX", 2)
    monkeypatch.setattr(admission, "SENDERS_MAX", 0)
    with pytest.raises(KeyError):
        driver.join("c")
    driver.join("a")
    assert sorted(driver.state.learners) == ["a", "b"]
    assert isinstance(driver.send(closing()), InvalidMessage)


def test_a_refusal_after_the_end_says_nothing_of_unbelievable_tokens(driver: SyncerDriver) -> None:
    life = driver.state.learners["a"].incarnation
    driver.send(left("a", incarnation=life, said=1, reason="asked"))
    word = driver.offer("a", 2, said=2, learner_step=2**62, tokens_trained=2**62, tokens=2**61)
    verdict = driver.send(word)
    assert isinstance(verdict, Admitted) and isinstance(verdict.event, DeltaRefused)
    assert verdict.event.reason.startswith("counters")


def test_a_thousand_offers_and_superseded_ones_fit_into_a_fact() -> None:
    far = tuple(range(2**53 - 1024, 2**53))
    window = WindowClosed(round=1, fragment=0, version=1, offers=far,
                          superseded=far[:SUPERSEDED_MAX], reason="all answered",
                          quorum_seconds=1.0, waited_seconds=1.0)  # fmt: skip
    assert len(encode_event(window)) < 16 * 1024


def test_more_unfit_offers_than_a_fact_can_tell_reopen_the_round() -> None:
    driver = SyncerDriver(learners_min=1)
    names = [f"h{number:02d}" for number in range(40)]
    for name in names:
        driver.join(name)
    driver.open_round()
    for name in names:
        driver.answer(name, 1)
    driver.close_window(1)
    positions = driver.state.rounds[1].offers
    unfit = AbandonedMerge(tuple(left_out(p, "\\ud800" * 28) for p in positions))
    (ask,) = driver.commands(MergeFragment)
    assert isinstance(ask, MergeFragment)
    driver.put(from_merge(ask, unfit, 1.0))
    assert driver.state.rounds[1].is_open
    assert [offer.position for offer in driver.state.waiting_offers(0)] == list(
        positions[LEFT_OUT_MAX:]
    )


def test_a_reason_holds_nothing_that_a_fact_cannot() -> None:
    assert format_reason("wrong tensors", "\ud800 is not of this fragment").startswith(
        "wrong tensors: \\ud800"
    )
    assert len(format_reason("wrong tensors", "\U0001f4a3" * 500).encode()) == 200


class Counting:
    """Letters of one inbox, counted on a clock in hand."""

    def __init__(self) -> None:
        self.now = 0.0
        self.sequence = 0
        self.refusals = InvalidMessageCounter(lambda: self.now)

    def take(self, subject: str, times: int = 1) -> None:
        for _ in range(times):
            self.sequence += 1
            letter = InboxMessage(Source("home", "life", self.sequence), "x", "y", b"")
            self.refusals.add(letter, InvalidMessage(subject, "no word"))
            self.refusals.add(letter, InvalidMessage(subject, "no word"))

    def due(self, limit: int) -> list[tuple[str, int]]:
        return [told(draft) for draft in self.refusals.due_drafts(limit)]


def told(draft: EventDraft) -> tuple[str, int]:
    event = draft.decide(SyncerDriver().state)
    assert isinstance(event, MessageRefused)
    return event.source, event.count


def test_what_did_not_fit_into_a_batch_is_counted_in_the_next() -> None:
    counting = Counting()
    for subject in ("in.r.home.a", "in.r.home.b", "in.r.home.c"):
        counting.take(subject, 3)
    assert counting.due(0) == []
    assert counting.due(2) == [("in.r.home.a", 3), ("in.r.home.b", 3)]
    counting.take("in.r.home.a")
    assert counting.due(9) == [("in.r.home.c", 3)]
    counting.now = INVALID_MESSAGES_SECONDS
    assert counting.due(9) == [("in.r.home.a", 1)]


def test_beyond_so_many_subjects_an_inbox_is_counted_as_one() -> None:
    counting = Counting()
    for number in range(SUBJECTS_MAX + 20):
        counting.take(f"in.r.home.x{number}")
    drafts = counting.due(2 * SUBJECTS_MAX)
    assert len(drafts) == SUBJECTS_MAX + 1 and ("in.r.home.*", 20) in drafts


def test_a_beat_that_claims_a_fence_of_the_future_is_no_leader_for_ever() -> None:
    now = [0.0]
    driver = SyncerDriver()
    hearts = Liveness("one", driver.opening.run.times, lambda: now[0])
    hearts.add(Heartbeat("syncer", "liar", {"fence": 2**62, "leading": 1}))
    for _ in range(10):
        now[0] += 0.5
        hearts.add(Heartbeat("syncer", "one", {"fence": 1, "leading": 0}))
    assert hearts.leader_silent_seconds(driver.state) == 5.0
    hearts.add(Heartbeat("syncer", "two", {"fence": 1, "leading": 1}))
    assert hearts.leader_silent_seconds(driver.state) == 0.0


def test_a_lie_leaves_no_trace_but_its_refusal(driver: SyncerDriver) -> None:
    before = driver.state.learners["a"]
    driver.send(driver.offer("a", 2, learner_step=2**53, tokens_trained=2**53 + 1))
    after = driver.state.learners["a"]
    assert (after.learner_step, after.tokens_trained, after.accounts) == (
        before.learner_step, before.tokens_trained, before.accounts
    )  # fmt: skip
    assert after.said == before.said + 1
