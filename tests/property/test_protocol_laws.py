"""Laws of the protocol, checked on random histories of the production state machines."""

from __future__ import annotations

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from decodiloco.protocol.commands import pending_commands
from decodiloco.store.run.opening import Opening
from streams.events import DeltaOffered, FragmentMerged, LearnerLeft, RoundOpened
from tests.support.builders import closing
from tests.support.random_run import RandomLearner, RandomRun
from tests.support.syncer_driver import opening_of

pytestmark = pytest.mark.long

# The only reasons for which a correct learner's offer may be refused.
EXPECTED = {"old incarnation", "not finite", "overlaps", "too old", "the run is closed"}
# With strikes enabled, left-out deltas can also lead to a quarantine.
QUARANTINED = {"quarantined (direction", "quarantined (not finite"}
JOIN_RACES = ("joins at step", "the run is closed")

seeds = st.integers(0, 2**32)
few_examples = settings(deadline=None, max_examples=30)


def random_opening(seed: int) -> Opening:
    """The seed selects the run's settings."""
    kinds: list[dict[str, object]] = [
        {"fragments": 3, "quorum": 1},
        {"fragments": 3, "quorum": 2},
        {"fragments": 3, "quorum": 1, "gates": {"strikes": 1}},
        {"fragments": 1, "quorum": 1, "window": {"overlap": 1}},
        {"fragments": 2, "quorum": 3, "learners_min": 3},
        {"fragments": 4, "quorum": 1, "inner_steps": 2, "window": {"overlap": 4}},
        {"fragments": 2, "quorum": 1, "merge": {"staleness_versions_max": 0}},
        {"fragments": 2, "quorum": 2, "merge": {"staleness_versions_max": 3}},
        {"fragments": 2, "quorum": 1, "adoption": {"carry": True}},
        {
            "fragments": 1,
            "quorum": 2,
            "adoption": {"carry": True},
            "merge": {"staleness_versions_max": 3},
        },
    ]
    chosen = kinds[seed % len(kinds)]
    chosen["regions"] = ("home", "away") if seed % 2 else ("home",)
    chosen["training"] = {"checkpoint_steps": 10**6 if seed % 3 else 7}
    chosen["store_every_versions"] = 2
    return opening_of(chosen.pop("fragments"), **chosen)


def random_history(seed: int, actions: int = 3000) -> RandomRun:
    run = RandomRun(random_opening(seed), seed)
    for name in "abc":
        run.start_learner(name)
    for _ in range(actions):
        run.act()
    return run


def no_step_is_merged_twice(run: RandomRun) -> None:
    """Judged by the real content of the deltas, not by what the offers claim."""
    offers = {e.position: e.event for e in run.syncer.tape if isinstance(e.event, DeltaOffered)}
    merged: set[tuple[int, object]] = set()
    for envelope in run.syncer.tape:
        if isinstance(envelope.event, FragmentMerged):
            for position in envelope.event.contributions:
                offer = offers[position]
                held = run.contents[offer.manifest.digest]
                assert (offer.base_version, offer.inner_steps, offer.tokens) == (
                    held.base_version, len(held.units), held.tokens,
                )  # fmt: skip
                for unit in held.units:
                    assert (offer.fragment, unit) not in merged
                    merged.add((offer.fragment, unit))


@few_examples
@given(seeds)
@example(9226632)  # a quarantine for direction
@example(2265601302)  # a quarantine for non-finite deltas
def test_every_history_keeps_the_safety_laws(seed):
    run = random_history(seed)
    no_step_is_merged_twice(run)
    offers_report_all_earlier_adoptions(run)
    clocks_match_the_newest_adopted_merge(run)
    ended = QUARANTINED if run.opening.run.gates.strikes else set()
    assert set(run.syncer.reference.refusals) <= EXPECTED | ended
    assert [r for r in run.syncer.unreadable if not r.startswith(JOIN_RACES)] == []


@few_examples
@given(seeds)
def test_after_any_history_the_run_makes_progress(seed):
    run = random_history(seed)
    run.settle(3)
    if seed % 2 or len(run.syncer.state.live_learners) < run.opening.run.quorum:
        for name in "abc":
            run.start_learner(name)
        run.settle(3)
    before = run.syncer.state.versions
    run.settle(12)
    after = run.syncer.state.versions
    if run.syncer.state.closed is None:
        pending = pending_commands(run.syncer.state)
        assert all(new > old for old, new in zip(before, after, strict=True)), pending
    no_step_is_merged_twice(run)


@few_examples
@given(seeds)
def test_after_any_history_a_run_can_be_closed(seed):
    run = random_history(seed)
    if seed % 5:
        for name in "abc":
            run.start_learner(name)
    run.syncer.receive("home", closing())
    run.settle(15)
    state = run.syncer.state
    assert state.closed is not None, pending_commands(state)
    for process in run.learners:
        assert process.has_ended or not process.state.incarnation
        assert process.state.ended_by or process.state.in_flight is None
    run.settle(2)
    assert (state.live_learners, dict(state.offers), dict(state.rounds)) == ((), {}, {})
    for name, learner in state.learners.items():
        for fragment in range(len(state.fragments)):
            assert learner.token_fates(fragment) == run.syncer.reference.fates(name, fragment)
            assert learner.token_fates(fragment)["open"] == 0
    no_step_is_merged_twice(run)


Write = tuple[int, int, int]  # fragment, version, learner step


def messages_of(
    run: RandomRun, learner: RandomLearner
) -> list[tuple[DeltaOffered | LearnerLeft, list[Write]]]:
    """The admitted messages of an incarnation, each with the adoptions that it reports."""
    return [
        (message, [(each.fragment, each.version, each.learner_step) for each in message.adopted])
        for message in (envelope.event for envelope in run.syncer.tape)
        if isinstance(message, DeltaOffered | LearnerLeft) and message.learner == learner.name
        and message.incarnation == learner.state.incarnation
    ]  # fmt: skip


@few_examples
@given(seeds)
def test_adoptions_are_reported_in_order_and_without_gaps(seed):
    run = random_history(seed)
    if seed % 2:
        run.syncer.receive("home", closing())
        run.settle(15)
    for learner in run.everyone:
        if not learner.state.incarnation or learner.unreported_max > 64:
            continue
        reported: dict[int, list[Write]] = {fragment: [] for fragment in range(run.fragments)}
        for message, adoptions in messages_of(run, learner):
            assert [step for _, _, step in adoptions] == sorted(step for _, _, step in adoptions)
            for write in adoptions:
                reported[write[0]].append(write)
            for fragment, writes in reported.items():
                made = [write for write in learner.writes if write[0] == fragment]
                assert writes == made[: len(writes)], "an adoption was skipped"
                is_last = isinstance(message, LearnerLeft)
                if is_last or fragment == message.fragment:
                    reach = [w for w in made if w[2] < message.learner_step or is_last]
                    assert len(writes) >= len(reach), "an earlier adoption is missing"


def offers_report_all_earlier_adoptions(run: RandomRun) -> None:
    for learner in run.everyone:
        if not learner.state.incarnation or learner.unreported_max > 64:
            continue
        reported: set[Write] = set()
        for message, adoptions in messages_of(run, learner):
            reported |= set(adoptions)
            if isinstance(message, DeltaOffered):
                reported |= {
                    (each.fragment, each.version, each.learner_step) for each in message.held
                }
                assert reported >= {
                    write for write in learner.writes if write[2] < message.learner_step
                }


def clocks_match_the_newest_adopted_merge(run: RandomRun) -> None:
    tokens: dict[int, int] = {}
    clocks = {(fragment, 0): (0, 0) for fragment in range(run.fragments)}
    for event in (envelope.event for envelope in run.syncer.tape):
        if isinstance(event, RoundOpened):
            tokens[event.round] = event.tokens
        if isinstance(event, FragmentMerged):
            clocks[event.fragment, event.version] = event.step, tokens[event.round]
    for learner in run.everyone:
        held = [clocks[key] for key in enumerate(learner.based_on)]
        clock = learner.state.clock
        assert clock.step == max(step for step, _ in held)
        assert clock.tokens == max(count for _, count in held)
