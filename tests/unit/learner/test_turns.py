"""What a learner offers when its line does not keep up, and what it holds in memory meanwhile."""

import weakref

import pytest
import torch

from decodiloco.learner.machine import local_events as local
from decodiloco.learner.machine.commands import fragments_to_copy
from decodiloco.learner.machine.state import SubmitDelta
from decodiloco.learner.machine.traffic import bandwidth_to_report
from streams.event_parts import LineRates
from tests.support import builders
from tests.support.stepped_run import SteppedRun, plain_run, small_model, train
from tests.unit.learner.learner_driver import DELTA, LearnerDriver


def learner_of(rules=3):
    learner = LearnerDriver(adoption={"carry": True}, adapt={"staleness_versions_max": 16})
    learner.record(builders.opened(rules=rules))
    return learner.join()


def due(learner):
    return [(each.copy.fragment, each.round) for each in learner.pending(SubmitDelta)]


@pytest.mark.parametrize(("rules", "count"), [(2, 4), (3, 2)])
def test_two_uploads_are_under_way_at_most(rules, count):
    learner = learner_of(rules)
    for number in range(1, 5):
        learner.open(number)
    learner.step(0, 1, 2, 3)
    assert due(learner) == [(0, 1), (1, 2), (2, 3), (3, 4)][:count]


def after_five_skipped_rounds():
    learner = learner_of()
    for number in range(1, 6):
        learner.open(number)
        learner.finish_round(number, 900 + number)
    learner.adopt(2)
    return learner


def test_a_fragment_that_was_skipped_twice_is_offered_first_and_out_of_turn():
    learner = after_five_skipped_rounds()
    learner.open(6)
    learner.step()
    learner.step(*fragments_to_copy(learner.state))
    assert due(learner) == [(0, 5), (1, 6)]


def test_in_the_closing_pass_a_skipped_fragment_waits_for_its_round():
    learner = after_five_skipped_rounds()
    learner.record(builders.closing())
    learner.open(6)
    learner.step()
    learner.step(0, 1)
    assert due(learner) == [(1, 6)]

    learner.open(9)
    assert due(learner) == [(0, 9), (1, 6)]


def test_a_late_offer_is_replaced_only_in_time_or_when_its_round_lacks_the_quorum():
    learner = learner_of()
    learner.open(1)
    learner.step(0)
    command = learner.pending(SubmitDelta)[0]
    learner.apply(local.DeltaUploadStarted(1, command.copy))
    learner.finish_round(1, 900)
    learner.apply(local.DeltaUploaded(1, command.copy, DELTA, upload_seconds=30.0))
    learner.open(5)
    learner.step(0)
    assert due(learner) == []
    learner.step(), learner.step(0)
    assert due(learner) == [(0, 5)]


def test_a_learner_reports_the_median_rates_of_its_last_transfers():
    learner = learner_of()
    assert bandwidth_to_report(learner.state) is None
    learner.open(1)
    learner.step(0)
    copy = learner.pending(SubmitDelta)[0].copy
    for seconds in (2.0, 2.0, 900.0):
        learner.apply(local.DeltaUploaded(1, copy, DELTA, seconds, seconds))
        learner.apply(local.Downloaded(patch_bytes=1000, busy_seconds=seconds))
    assert bandwidth_to_report(learner.state) == LineRates(up=DELTA.bytes // 2, down=500)


@pytest.mark.parametrize(
    ("count", "inner_steps", "is_large", "held_max"),
    [(16, 1, False, 34), (16, 1, True, 34), (32, 32, False, 68), (32, 32, True, 48)],
)
def test_under_carry_a_learner_holds_little_more_than_twice_the_model_and_less_of_a_large_one(
    monkeypatch, count, inner_steps, is_large, held_max
):
    """The worst case: every round opens, and is merged, within one step of the learner."""
    if is_large:
        monkeypatch.setattr("decodiloco.learner.machine.commands.COPIED_ELEMENTS_MIN", 1)
    model = torch.nn.ModuleList(torch.nn.Linear(4, 4, bias=False) for _ in range(count))
    settings = {"fragments": count, "inner_steps": inner_steps, "window": {"overlap": count}}
    run = SteppedRun(plain_run(adoption={"carry": True}, **settings), model)
    core, held = run.join("a", model), []
    anchors = core.tensors._anchors
    for _ in range(16 if held_max < 2 * count else 8):  # half the room, half the pace
        for _ in range(count - len(run.state.rounds)):
            run.open_round()
        core.step(tokens=1, loss=1.0)
        run.exchange()
        while any(run.state.waiting_offers(each.fragment) for each in run.state.rounds.values()):
            run.merge()
        run.exchange()
        held.append(sum(map(len, (anchors._anchors, core._fetched, *anchors._copies.values()))))
    assert max(held) == held_max and min(run.state.versions) >= 2
    run.close()
    for _ in range(3):
        run.exchange()
        if not core.state.final:
            core.step(tokens=1, loss=1.0)
    assert core.state.final


def test_an_upload_holds_no_tensors_and_a_retry_stores_the_same_bytes():
    model = small_model()
    run = SteppedRun(plain_run(), model)
    core = run.join("a", model)
    run.open_round()
    train(model, core, 0)
    (job,) = core.take_jobs()
    copy, first = weakref.ref(job.copy), job.run_on(run.store)
    train(model, core, 1)
    assert copy() is None and job.run_on(run.store) == first
