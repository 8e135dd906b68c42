"""What a `LearnerCore` copies, offers, adopts and sends, checked by the real syncer's gates."""

from copy import deepcopy

import numpy as np
import pytest
import torch
from torch import nn

from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.learner.core import LearnerCore
from decodiloco.learner.jobs import CheckpointJob, DeltaJob
from decodiloco.learner.joining import load_optimizer_state
from decodiloco.protocol.commands import OpenRound
from streams.event_parts import LeftOut
from streams.events import (
    CheckpointStored,
    DeltaOffered,
    DeltaRefused,
    FragmentMerged,
    LearnerJoined,
    LearnerLeft,
    MergeAbandoned,
)
from tests.support.builders import lost
from tests.support.copies import difference
from tests.support.stepped_run import SteppedRun, plain_run, run_jobs, small_model, train
from tests.unit.learner.learner_driver import refusal


def single_learner(**settings: object) -> tuple[SteppedRun, LearnerCore, nn.Module]:
    """A run with one learner that has just joined."""
    model = small_model()
    run = SteppedRun(plain_run(**settings), model)
    return run, run.join("a", model), model


def offer_first_round(run, core, model):
    run.open_round()
    train(model, core, 0)
    run.exchange()


def offers(run: SteppedRun) -> list[tuple[int, int, int, int, int]]:
    """Round, fragment, base version, step and steps covered, of every admitted offer."""
    return [
        (o.round, o.fragment, o.base_version, o.learner_step, o.inner_steps)
        for o in run.events_of(DeltaOffered)
    ]


def test_an_open_round_is_answered_once_from_the_copy_of_the_last_boundary():
    run, core, model = single_learner()
    train(model, core, 0)
    run.open_round()
    train(model, core, 1)
    run.exchange()
    train(model, core, 2)
    run.exchange()
    assert offers(run) == [(1, 0, 0, 2, 2)]


def test_a_round_that_opens_between_boundaries_is_answered_from_the_copy_made_ahead():
    run, core, model = single_learner()
    train(model, core, 0)
    run.open_round()
    run.exchange()
    assert offers(run) == [(1, 0, 0, 1, 1)]


def test_a_slow_learner_answers_several_rounds_from_one_boundary():
    run, core, _model = single_learner(fragments=4, window={"overlap": 3})
    run.open_round()
    core.step(tokens=8, loss=1.0, step_seconds=40.0)
    run.open_round(), run.open_round()
    run.exchange()
    assert offers(run) == [(1, 0, 0, 1, 1), (2, 1, 0, 1, 1), (3, 2, 0, 1, 1)]


def test_nothing_is_answered_without_a_new_step():
    run, core, _model = single_learner()
    run.open_round()
    run.exchange()
    assert (offers(run), core.has_jobs()) == ([], False)


def test_a_merged_fragment_is_offered_again_only_once_it_is_adopted():
    run, core, model = single_learner(window={"overlap": 2})
    offer_first_round(run, core, model)
    run.merge()
    run.open_round(), run.open_round()
    core.step(tokens=8, loss=1.0)
    assert [
        job for job in core.take_jobs() if isinstance(job, DeltaJob) and job.command.round == 3
    ] == []
    assert core.state.fragments[0].fetching == 1


def test_an_adoption_is_reported_with_the_next_offer():
    run, core, model = single_learner(quorum=1)
    offer_first_round(run, core, model)
    run.merge()
    run_jobs(core, run.store)
    train(model, core, 1)
    run.open_round()
    train(model, core, 2)
    run.exchange()
    second = run.events_of(DeltaOffered)[1]
    assert isinstance(second, DeltaOffered)
    assert [(a.fragment, a.version, a.learner_step) for a in second.adopted] == [(0, 1, 2)]
    assert (second.fragment, second.base_version, second.inner_steps) == (1, 0, 3)
    assert run.events_of(DeltaRefused) == []


def test_a_refused_offer_is_repeated_from_a_newer_copy_with_its_adoptions():
    run, core, model = single_learner()
    offer_first_round(run, core, model)
    run.merge()
    run_jobs(core, run.store)
    train(model, core, 1)
    run.open_round()
    core.step(tokens=8, loss=1.0)
    run_jobs(core, run.store)
    message = core.take_message()
    assert isinstance(message, DeltaOffered) and len(message.adopted) == 1
    run.write(refusal(message, "any reason"))
    assert not core.has_jobs()
    core.step(tokens=8, loss=1.0)
    run_jobs(core, run.store)
    again = core.take_message()
    assert isinstance(again, DeltaOffered)
    assert (again.round, again.said, again.learner_step) == (
        message.round,
        3,
        message.learner_step + 1,
    )
    assert again.adopted == message.adopted


class RunOfRules1(SteppedRun):
    rules = 1


def test_under_rules_1_a_loss_that_is_not_finite_overwrites_all_and_zeroes_the_moments():
    model = small_model()
    run = RunOfRules1(plain_run(), model)
    core = run.join("a", model)
    train(model, core, 0)
    run.open_round()
    with torch.no_grad():
        model[1].weight.fill_(float("nan"))
    core.step(tokens=8, loss=float("nan"))
    run.exchange()
    refused = run.events_of(DeltaRefused)
    assert [r.reason[:10] for r in refused] == ["not finite"]
    assert core.state.refresh == "heal"
    core.step(tokens=8, loss=float("nan"))
    assert core.state.refresh == ""
    assert core.digest() == run.digest()
    assert not any(core.optimizer.state.values())
    train(model, core, 5)
    run.exchange()
    assert len(run.events_of(DeltaOffered)) == 1 and core.state.refresh == ""


def test_bytes_that_are_not_finite_heal_the_learner_too_and_the_round_is_answered_again():
    run, core, model = single_learner()
    run.open_round()
    with torch.no_grad():
        model[1].weight.fill_(float("inf"))
        model[0].weight.fill_(float("inf"))
    core.step(tokens=8, loss=1.0)
    run.exchange()
    run.merge()
    abandoned = run.events_of(MergeAbandoned)
    assert len(abandoned) == 1 and core.state.refresh == "heal"
    run.exchange()
    core.adopt()
    train(model, core, 3)
    run.exchange()
    run.merge()
    assert len(run.events_of(FragmentMerged)) == 1


def test_an_offer_left_out_of_an_abandoned_merge_is_repeated():
    run, core, model = single_learner()
    offer_first_round(run, core, model)
    run.close_windows()
    position = core.state.sent[0].position
    run.write(MergeAbandoned(round=1, left_out=(LeftOut(position=position, reason="missing"),)))
    train(model, core, 1)
    run.exchange()
    assert [o[:1] + o[3:] for o in offers(run)] == [(1, 1, 1), (1, 2, 2)]


def test_a_blend_keeps_its_share_and_the_anchor_is_what_was_written():
    run, core, model = single_learner(adoption={"alpha": 0.25})
    offer_first_round(run, core, model)
    run.merge()
    merged = run.merged(0)
    run_jobs(core, run.store)
    before = {name: trained_tensors(model).tensors[name].detach().numpy().copy() for name in merged}
    core.adopt()
    for name, array in merged.items():
        live = trained_tensors(model).tensors[name].detach().numpy()
        expected = np.float32(0.25) * before[name] + np.float32(0.75) * np.asarray(array)
        assert np.array_equal(live, expected)


@pytest.mark.parametrize("carry", [False, True])
def test_a_bf16_model_has_a_delta_of_zero_where_nothing_was_trained(carry):
    model = small_model(dtype=torch.bfloat16)
    run = SteppedRun(plain_run(fragments=1, adoption={"carry": carry}), model)
    core = run.join("a", model)
    offer_first_round(run, core, model)
    run.merge()
    run_jobs(core, run.store)
    core.adopt()
    run.open_round()
    core.step(tokens=8, loss=1.0)
    job = next(job for job in core.take_jobs() if isinstance(job, DeltaJob))
    assert all(not difference(job.copy.value, name).any() for name in job.copy.value.live)


@pytest.mark.parametrize("adoption", [{"alpha": 0.5}, {"carry": True}])
def test_every_learner_ends_with_the_final_digest_however_it_adopts(adoption):
    model = small_model()
    run = SteppedRun(plain_run(adoption=adoption), model)
    other = deepcopy(model)
    pairs = [(model, run.join("a", model)), (other, run.join("b", other))]
    for step in range(6):
        if not run.state.rounds:
            run.open_round()
        for seed, (live, core) in enumerate(pairs):
            train(live, core, 10 * step + seed)
        run.exchange()
        run.merge()
    closed = run.close()
    run.exchange()
    for live, core in pairs:
        train(live, core, 99)
        assert core.state.final
        assert core.digest() == closed.digest
        core.request_leave("finished", core.digest())
    run.exchange()
    left = run.events_of(LearnerLeft)
    assert [(w.learner, w.digest) for w in left] == [("a", closed.digest), ("b", closed.digest)]
    assert all(core.state.left for _, core in pairs) and run.complaints == []


def test_a_new_incarnation_continues_from_the_last_admitted_message():
    run, core, model = single_learner()
    run.open_round()
    train(model, core, 0, cursor=b"one")
    run.exchange()
    train(model, core, 1, cursor=b"two")
    run.cores.clear()
    again = run.join("a", small_model(seed=3))
    assert (again.state.learner_step, again.state.tokens_trained) == (1, 8)
    assert again.state.cursor == b"one"
    joins = run.events_of(LearnerJoined)
    assert [j.slot for j in joins] == [0, 0]


def test_a_newer_incarnation_ends_an_older_one():
    run, core, model = single_learner()
    newer = run.join("a", deepcopy(model))
    assert core.state.ended_by == newer.state.incarnation
    run.open_round()
    core.step(tokens=8, loss=1.0)
    assert (core.has_jobs(), core.take_message()) == (False, None)


def test_learner_left_is_sent_after_the_queued_messages_and_last():
    run, core, model = single_learner()
    run.open_round()
    train(model, core, 0)
    run_jobs(core, run.store)
    core.request_leave("preempted")
    run.exchange()
    kinds = [envelope.event.kind for envelope in run.tape[-2:]]
    assert kinds == ["delta_offered", "learner_left"]
    assert (core.state.left, core.take_message(), core.has_jobs()) == (True, None, False)


def test_a_checkpoint_is_stored_and_restores_moments_and_random_states():
    run, core, model = single_learner(
        training={"checkpoint_steps": 2}, retention={"keep_checkpoints": 0}
    )
    train(model, core, 0)
    train(model, core, 1)
    jobs = [job for job in core.take_jobs() if isinstance(job, CheckpointJob)]
    expected = torch.rand(3)
    core.complete_job(jobs[0], jobs[0].run_on(run.store), 0.0)
    run.exchange()
    stored = run.events_of(CheckpointStored)[0]
    assert isinstance(stored, CheckpointStored) and stored.learner_step == 2
    twin = small_model(seed=8)
    optimizer = torch.optim.SGD(twin.parameters(), lr=0.1, momentum=0.9)
    assert (
        load_optimizer_state(
            run.load("a", twin, optimizer), lambda job: job.run_on(run.store)
        ).source
        == "own"
    )
    assert torch.equal(torch.rand(3), expected)
    for ours, theirs in zip(model.parameters(), twin.parameters(), strict=True):
        here = core.optimizer.state[ours]["momentum_buffer"]
        assert torch.equal(here, optimizer.state[theirs]["momentum_buffer"])


def test_only_the_newest_checkpoint_is_queued():
    run, core, model = single_learner(
        training={"checkpoint_steps": 1}, retention={"keep_checkpoints": 0}
    )
    for step in range(4):
        train(model, core, step)
        run_jobs(core, run.store)
    assert [draft.record.learner_step for draft in core.state.drafts] == [4]


def test_a_record_folded_twice_changes_nothing():
    run, core, model = single_learner()
    offer_first_round(run, core, model)
    before = core.state
    for envelope in run.tape:
        run.deliver(core, envelope)
    assert core.state == before


@pytest.mark.parametrize("codec", ["fp32", "bf16"])
def test_many_rounds_with_two_learners_pass_every_gate(codec):
    model = small_model()
    run = SteppedRun(plain_run(codecs={"delta": codec}, window={"overlap": 2}), model)
    other = deepcopy(model)
    pairs = [(model, run.join("a", model)), (other, run.join("b", other))]
    for step in range(40):
        if step % 3 != 2 and not run.state.rounds:
            run.open_round()
        for seed, (live, core) in enumerate(pairs):
            if (step + seed) % 4:
                train(live, core, 10 * step + seed)
        run.exchange()
        run.merge()
    assert run.events_of(DeltaRefused) == [] and run.complaints == []
    assert run.state.step > 10
    for learner in run.state.learners.values():
        for account in learner.accounts:
            assert 0 <= sum(account.totals().values()) <= learner.tokens_trained


def test_a_run_continues_after_its_only_learner_was_declared_lost():
    run, core, model = single_learner()
    train(model, core, 0)
    run.open_round()
    train(model, core, 1)
    run.exchange()
    run.merge()
    run.write(lost(incarnation=core.state.incarnation))
    assert not list(run.commands(OpenRound)), "no round opens without a live learner"
    train(model, core, 2)
    run.exchange()
    assert isinstance(run.tape[-1].event, CheckpointStored)
    assert run.open_round() == 2
