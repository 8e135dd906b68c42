"""The problems that follow from events and heartbeats, and how they reach the logs."""

from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from decodiloco.health.activity import OFFERS_KEPT_MAX, RunActivity
from decodiloco.health.diagnosis import QuorumSizes, diagnose
from decodiloco.health.growth import DiskSpace
from decodiloco.health.problems import KINDS, Problem
from decodiloco.health.relay import (
    disk_values,
    evaluation_values,
    problem_values,
    problems_in,
    wait_values,
)
from decodiloco.learner.wait_log import WaitLog
from decodiloco.monitor.status.usage import ProbeResults, disk_problems, disk_report
from decodiloco.process.token_rate import TokenRate
from streams.heartbeats import Heartbeat, decode_heartbeat, encode_heartbeat
from tests.support import builders as b

LEADER = Heartbeat("syncer", "s", {"leading": 1})
A, B = Heartbeat("learner", "a", {}), Heartbeat("learner", "b", {})
TWO = QuorumSizes(2, 2, 2)


def activity_of(*events, gap=1):
    """a and b join at seconds 1 and 2; the position of an event is its second."""
    activity, record = RunActivity(), replace(b.sealed(b.joined()), writer="s", fence=1)
    for at, event in enumerate((b.joined("a"), b.joined("b"), *events), 1):
        activity.apply(replace(record, event=event, position=at, time_seconds=at * gap))
    return activity


def texts(*events, heard=(LEADER, A, B), now=20, quorum=TWO, observed=()):
    heartbeats = {f"{each.role}/{each.sender}": each for each in heard}
    return [p.text for p in diagnose(activity_of(*events), quorum, heartbeats, now, observed)]


def test_a_healthy_closing_or_closed_run_has_no_problem():
    assert texts(b.round_opened(), b.offered(), b.window_closed(), b.merged(), now=999) == []
    assert texts(b.closing(), heard=[LEADER]) == []
    assert texts(*b.one_of_each(), b.closed(), heard=[]) == []


def test_an_unmet_quorum_names_k_the_missing_and_since_when():
    assert texts(b.left("b"), heard=[LEADER, A], now=603) == [
        "the quorum cannot be met: a merge needs 2, 1 live; too few for 10 min; "
        "missing: b (left, last seen 10 min ago)"
    ]
    activity = activity_of()
    activity.learners["b"].seen_seconds = None  # as in a syncer that started from a snapshot
    (problem,) = diagnose(activity, TWO, {"syncer/s": LEADER, "learner/a": A}, 9)
    assert problem.detail.endswith("missing: b (silent)")


def test_a_quarantine_and_the_lowered_quorum_are_named():
    lost = b.lost("b", reason="quarantined", why="extreme norm")
    assert texts(lost, quorum=QuorumSizes(1, 2, 2)) == [
        "a learner is quarantined: b (extreme norm)",
        "the quorum is lowered: a merge needs 1 instead of 2, after a quarantine",
    ]


def test_refusals_are_counted_by_sender_and_reason_while_they_are_recent():
    abandoned = b.abandoned(left_out=(b.left_out(3, "not finite"),))
    events = (b.offered("b"), abandoned, b.refused("a", "too big: 9"), b.refused("a", "too big: 7"))
    assert texts(*events) == [
        "work is refused: in the last 16 s, 2 of a (too big: 7), 1 of b (not finite)"
    ]
    assert texts(*events, b.merged(), now=400) == []


@pytest.mark.parametrize(("count", "problems"), [(1, 0), (2, 0), (3, 1)])
def test_opposed_deltas_are_a_problem_only_if_they_repeat(count, problems):
    events = []
    for position in range(3, 3 + 2 * count, 2):
        left_out = b.left_out(position, "direction: cosine -0.753 with the others")
        events += [b.offered("b"), b.merged(left_out=(left_out,))]

    assert len(texts(*events)) == problems


def test_lasting_clipping_is_named_until_that_fragment_merges_without_it():
    clipped = b.merged(fragment=1, clipped="experts.w, for 4 versions")
    expected = ["clipping keeps removing most of a tensor's update: experts.w, for 4 versions"]
    assert texts(clipped, b.merged(fragment=0)) == texts(clipped, b.closed()) == expected
    assert texts(clipped, b.merged(fragment=1)) == []


def test_offers_that_are_never_merged_are_forgotten():
    abandoned = b.abandoned(left_out=(b.left_out(3),))
    activity = activity_of(*[b.offered()] * (OFFERS_KEPT_MAX + 1), abandoned)
    assert activity.refusals[0].sender == "position 3"


def test_joins_that_replace_a_live_learner_are_a_duplicate_id_and_restarts_are_not():
    assert texts(*[b.joined("a")] * 12) == [
        "two processes use one learner id: a was replaced 12 times in 11 s, last 6 s ago"
    ]
    assert texts(*[b.joined("a")] * 12, now=400) == []
    assert texts(*[b.left("a"), b.joined("a")] * 6) == []


@pytest.mark.parametrize("cause", [b.fault_injected("kill", "a"), b.took_over()])
def test_joins_after_known_kills_are_no_duplicate_id(cause):
    assert texts(*[cause, b.joined("a")] * 6) == []


def test_a_delta_that_is_too_old_is_a_problem_only_if_the_next_one_is_too():
    first, second = (b.refused("a", "too old: 2", fragment=fragment) for fragment in (0, 1))

    assert texts(first, second) == []
    assert texts(first, b.offered("a", fragment=0), first) == []
    assert texts(first, first) == ["work is refused: in the last 16 s, 1 of a (too old: 2)"]


@pytest.mark.parametrize(("seconds", "late"), [(0, "b"), (29, "b"), (31, "a, b")])
def test_a_round_is_not_stalled_by_a_learner_that_evaluates_or_just_has(seconds, late):
    evaluated = Heartbeat("learner", "a", evaluation_values(seconds))

    [stalled] = texts(b.round_opened(), heard=[LEADER, evaluated, B], now=99)

    assert stalled.endswith(f"waits for a usable delta of {late}")


def test_a_long_evaluation_of_all_learners_is_no_problem():
    heard = [LEADER]
    for name in "ab":
        waits = WaitLog("run", name)
        waits.begin_evaluation()
        heard.append(Heartbeat("learner", name, waits.heartbeat_values(0)))

    assert texts(b.round_opened(), heard=heard, now=9999) == []


def test_unwritable_disks_are_named_with_one_error_and_hide_no_stalled_round():
    full = [Heartbeat("learner", name, disk_values(f"{name} is full")) for name in "ba"]
    stalled, disks = texts(b.round_opened(), heard=[LEADER, *full], now=99)
    assert stalled.startswith("a round is not merged")
    assert disks == "a learner cannot write its disk: a, b (a is full)"


def test_a_stalled_round_names_what_it_waits_for():
    events = (b.round_opened(), b.offered("a", round=0))
    assert texts(*events, now=99)[0].endswith("96 s ago and waits for a usable delta of b")
    assert "its merge by s" in texts(*events, b.window_closed(), now=99)[0]
    assert texts(b.round_opened(pace_seconds=60.0), now=99) == []


@pytest.mark.parametrize(
    ("values", "kind"),
    [
        (wait_values("store", "x" * 500 + "No space left on device" + "x" * 500), "store_full"),
        (wait_values("store", "access is denied"), "store_denied"),
        (wait_values("tape", "disk full"), "log_full"),
        ({"waiting": "store"}, "store_unreachable"),
        ({"waiting": "tape"}, "log_stalled"),
    ],
)
def test_a_wait_is_named_by_its_cause_before_its_effects(values, kind):
    cause, effect = texts(heard=[Heartbeat("syncer", "s", {"leading": 1, **values}), A])
    assert cause.startswith(f"{KINDS[kind].headline}: syncer s waits for it")
    assert effect.startswith("the quorum cannot be met")


def test_no_restart_is_advised_on_a_log_that_is_old_or_unchecked():
    assert texts(heard=[], observed=[Problem("log_old", "x")]) == ["the log is an old copy: x"]
    _, *effects = diagnose(activity_of(), TWO, {}, 9, [Problem("store_unreachable", "x")])
    assert [each.advice[:22] for each in effects] == ["repair the store first"] * 2


def test_the_leaders_problems_reach_status_and_once_a_learners_log():
    problem = Problem("no_quorum", "K = 2")
    leader = replace(LEADER, values={"leading": 1, "problems": 1, **problem_values([problem])})
    assert texts(heard=[leader], quorum=None) == [problem.text]
    with capture_logs() as lines:
        log = WaitLog("trial", "a")
        for each in (leader, LEADER, leader, replace(LEADER, values={"leading": 1, "problems": 0})):
            log.hear(each)
    assert [line["event"] for line in lines] == [problem.text, "resolved: the quorum cannot be met"]


def test_the_longest_problems_fit_into_a_heartbeat():
    text = "\N{GRINNING FACE}" * 999
    values = {
        **dict.fromkeys(("fence", "position", "leading", "closed", "problems"), 2**53),
        **problem_values([Problem(kind, text, subject="x" * 48) for kind in KINDS]),
        **wait_values("store", text),
        "problem.unknown.": "",
    }
    payload = encode_heartbeat(replace(LEADER, values=values))
    assert len(problems_in(decode_heartbeat("syncer", "s", payload))) == 4


def test_the_token_rate_is_that_of_now():
    rate = TokenRate()
    assert [rate.measure(at, 100 * at) for at in range(100)][-1] == 100
    assert [rate.measure(100 + at, 10_000 + 7 * at) for at in range(12)][-1] == 7
    assert rate.measure(125, 10_077) == 0
    slow = TokenRate()  # a step takes a minute
    assert set([slow.measure(at, 600 * (at // 60)) for at in range(300)][60:]) == {10}


def test_growth_is_that_of_the_last_hour():
    large, small = (b.offered(manifest=b.manifest(size_bytes=size)) for size in (10**9, 1000))
    activity = activity_of(b.round_opened(), large, *[b.round_opened(), small] * 99, gap=30)
    now = activity.time_seconds + 30
    assert activity.growth.per_day(now) == pytest.approx((1000 * 1440, 2 * 1440), rel=0.01)
    assert activity.growth.per_day(now + 4000) == (0, 0)
    sizes = ((0, 0), (10**9, 0), (10**9, 720_000), (10**9, 10**7), (10**9, 10**9))
    probes = ProbeResults(disks=[DiskSpace("store", "/d", *each) for each in sizes])
    assert [each.text for each in disk_problems(disk_report(activity, probes, now))] == [
        "the store is full: /d has 0 kB free of 1.0 GB",
        "a disk is filling up: /d has 720 kB free of 1.0 GB; full within 12 h",
        "a disk is filling up: /d has 10.0 MB free of 1.0 GB",
    ]


def test_patch_and_residual_count_as_stored_and_a_checkpoint_on_a_disk_does_not():
    coded = b.merged(patch=b.manifest(size_bytes=500), residual=b.manifest(size_bytes=4000))
    assert activity_of(coded).growth.blob_bytes == activity_of(b.merged()).growth.blob_bytes + 4500
    assert activity_of(b.written()).growth.blob_bytes == 0


def test_retention_bounds_size_and_growth_unless_it_fails():
    activity = activity_of(*[b.round_opened(), b.merged()] * 10)
    growth, size = activity.growth, activity.growth.blob_bytes
    unbounded = growth.per_day(23)
    growth.keep_merges = 10
    assert growth.per_day(23)[0] == size
    growth.keep_merges = growth.checkpoints_kept = 2
    assert growth.per_day(23) == unbounded
    growth.end_merges = 1
    assert growth.per_day(23)[0] == 0
    for _ in range(5):
        growth.apply(b.sealed(b.checkpointed()))
    assert growth.blob_bytes == size + 2 * b.checkpointed().manifest.bytes
