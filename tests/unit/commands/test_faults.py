"""The faults that a tape shows."""

from itertools import product

import pytest

from decodiloco.config.settings import EndConfig
from decodiloco.launch.faults.recorded import read_faults
from decodiloco.launch.faults.schedule import SENDER, Fault, late_joiners, pending_faults
from streams.errors import UsageError
from streams.value import replace
from tests.support import builders as b
from tests.support.syncer_driver import SyncerDriver

START = b.opened(), b.took_over(), b.joined("a"), b.joined("b"), b.merged(step=1)
LATER = b.merged(step=9)


def injected(kind, target):
    return b.fault_injected(kind, target, speaker=SENDER)


def recorded(*events, end=None):
    return read_faults(b.tape_of([*START, *events]), end)


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([b.offered("b"), LATER, b.joined("b")], ["kill b@1", "join b@9"]),
        ([b.offered("b"), LATER, b.lost("b")], ["kill b@1"]),
        ([b.offered("b"), b.lost("b"), LATER, b.offered("b")], ["pause b@1", "resume b@9"]),
        ([b.left("b", reason="preempted"), LATER, b.joined("b")], ["leave b@1", "join b@9"]),
        ([b.lost("b", reason="quarantined")], ["leave b@1"]),
        ([LATER, b.joined("c")], ["join c@9"]),
        ([b.took_over("syncer-2", 2)], ["kill syncer@1"]),
        ([b.closing(), b.left("a"), b.took_over("syncer-2", 2)], []),
        # An injected fault counts once.
        ([injected("kill", "syncer-1"), b.took_over("syncer-2", 2)], ["kill syncer@1"]),
        ([injected("kill", "b"), b.lost("b"), LATER, b.joined("b")], ["kill b@1", "join b@9"]),
        (
            [injected("pause", "b"), b.lost("b"), LATER, injected("resume", "b"), b.offered("b")],
            ["pause b@1", "resume b@9"],
        ),
    ],
)
def test_a_tape_shows_its_faults(events, expected):
    assert [f"{x.kind} {x.target}@{x.merge}" for x in recorded(*events).faults] == expected


def test_the_first_join_of_an_expected_learner_is_no_fault_although_merges_have_begun():
    tape = b.tape_of([*START, LATER, b.joined("c"), b.joined("d")])

    faults = read_faults(tape, None, learners_expected=3).faults

    assert [(each.kind, each.target) for each in faults] == [("join", "d")]


@pytest.mark.parametrize(
    "kinds",
    [
        ("pause", "resume"),
        ("pause", "resume", "pause", "resume"),
        ("pause", "resume", "kill"),
        ("pause", "kill"),
        ("pause", "leave"),
        ("kill",),
        ("leave",),
    ],
    ids="-".join,
)
def test_injected_faults_count_once_wherever_the_timeout_and_a_late_delta_fall(kinds):
    for lost_at, delta_at in product(range(1, len(kinds) + 1), repeat=2):
        events = [injected(kind, "b") for kind in kinds]
        events.insert(lost_at, b.lost("b"))
        events.insert(delta_at, b.offered("b"))

        faults = recorded(*events, b.offered("b")).faults

        assert tuple(fault.kind for fault in faults) == kinds, (lost_at, delta_at)


@pytest.mark.parametrize(
    ("ending", "unplanned"),
    [
        ([b.lost("b", silent_seconds=0.5), b.offered("b")], ["pause", "resume"]),
        ([b.lost("b")], ["kill"]),
    ],
)
def test_an_injected_pause_does_not_hide_a_later_fault(ending, unplanned):
    faults = recorded(injected("pause", "b"), injected("resume", "b"), *ending).faults

    assert [fault.kind for fault in faults] == ["pause", "resume", *unplanned]


@pytest.mark.parametrize(
    ("end", "reason", "fraction"),
    [(EndConfig(tokens=1000), "asked", 0.1), (None, "tokens", 0.25), (None, "asked", None)],
)
def test_a_place_is_a_fraction_of_the_length_if_that_is_known(end, reason, fraction):
    events = b.round_opened(tokens=100), b.joined("c"), b.round_opened(tokens=400)

    [fault] = recorded(*events, b.closing(reason=reason), end=end).faults

    assert fault.fraction == fraction


def test_other_ids_are_matched_by_the_order_of_their_joins():
    tape = recorded(b.joined("home"))

    assert late_joiners(tape.for_learners("abcd")) == ["c"]
    with pytest.raises(UsageError, match="pass --learners 3"):
        tape.for_learners("ab")


def test_a_continued_run_does_not_repeat_a_fault():
    kills, state = [Fault("kill", "b", 0), Fault("kill", "b", 45)], SyncerDriver().state

    assert pending_faults(kills, state) == kills
    assert pending_faults(kills, replace(state, step=22)) == kills[1:]
    pause = Fault("pause", "a", 20), Fault("resume", "a", 30)
    assert pending_faults(pause, replace(state, step=22)) == []
