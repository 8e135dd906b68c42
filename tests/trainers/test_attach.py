"""Which optimizer steps `Session.attach` reports, and with what."""

from functools import partial

import pytest
import torch
from torch.optim import SGD, AdamW

from decodiloco.learner.step_hook import INCOMPLETE_STEPS_MAX, MicroBatches, SkippedSteps, StepHook
from streams.errors import UsageError
from streams.events import LearnerLeft
from tests.devices.processes import run_on_devices, sim_log
from tests.support.learner_cluster import MemoryCluster
from tests.support.stepped_run import train_plainly


def attached(*kinds):
    model, reports = torch.nn.Linear(1, 1), []
    optimizers = [kind(model.parameters(), lr=0.1) for kind in kinds]
    return model, optimizers, StepHook(optimizers, reports.append), reports


def test_a_step_has_the_tokens_and_the_mean_loss_of_its_micro_batches():
    _, [optimizer], hook, reports = attached(SGD)
    hook.record(1, torch.tensor(8.0, requires_grad=True), b"a", "preempted")
    hook.record(3, 4.0, b"b", None)
    hook.record(0, float("nan"), b"", None)
    optimizer.step()
    assert [(r.tokens, r.loss, r.cursor, r.leave) for r in reports] == [(4, 5, b"b", "preempted")]


def test_losses_are_added_without_reading_them():
    pending = MicroBatches()
    pending.add(3, torch.empty((), device="meta", dtype=torch.bfloat16))
    assert pending.loss.is_meta and pending.loss.dtype == torch.float32


def test_a_step_at_rate_zero_counts_only_if_it_has_a_batch():
    from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

    model, [optimizer], hook, reports = attached(AdamW)
    get_optimizer_state_dict(model, optimizer)
    assert optimizer.state and not reports
    with pytest.raises(UsageError, match="AdamW stepped without a batch"):
        optimizer.step()
    optimizer.param_groups[0]["lr"] = 0.0
    hook.record(1, 1.0, b"", None)
    optimizer.step()
    assert len(reports) == 1


@pytest.mark.parametrize("kind", [SGD, partial(AdamW, fused=True)])
def test_a_step_that_the_scaler_skips_is_not_reported(kind):
    model, [optimizer], hook, reports = attached(kind)
    scaler = torch.amp.GradScaler("cpu")
    for factor in (1.0, 1e38, 1.0):
        hook.record(5, 1.0, b"", None)
        scaler.scale(model.bias.sum() * factor).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    assert [report.tokens for report in reports] == [5, 10]


def steps_left_out(device):
    optimizer, skipped, found = SGD([torch.zeros(1)]), SkippedSteps(), []
    for flag in (0.0, 1.0, 1.0, 0.0, 0.0, 0.0):
        optimizer.found_inf = torch.full((), flag, device=device)  # as the scaler sets it
        found.append(skipped.is_skipped(optimizer))
    return found, list(sim_log().waits)


@pytest.mark.long
def test_on_a_device_a_later_step_is_left_out_and_the_host_waits_only_for_old_events():
    found, waits = run_on_devices("sim", steps_left_out)
    assert found == [False, False, False, True, True, False]
    assert ["event" in wait for wait in waits] == [True]


def test_several_optimizers_are_one_step_even_after_one_was_skipped():
    _, [a, b], hook, reports = attached(SGD, AdamW)
    counts = []
    for stepping in ([a, b], [b], [a, b], [b, a]):
        hook.record(1, 1.0, b"", None)
        for optimizer in stepping:
            optimizer.step()
            counts.append(len(reports))
    assert counts == [0, 1, 1, 1, 2, 2, 3]
    with pytest.raises(UsageError, match="only some of the optimizers stepped"):
        for _ in range(INCOMPLETE_STEPS_MAX + 1):
            hook.record(1, 1.0, b"", None)
            a.step()


def test_the_report_follows_a_subclass_and_all_other_hooks():
    class Projected(SGD):
        def step(self):
            super().step()
            assert not reports

    _, optimizers, hook, reports = attached(SGD, Projected)
    seen = []
    optimizers[1].register_step_post_hook(lambda *_: seen.append(len(reports)))
    hook.record(1, 1.0, b"", None)
    for optimizer in optimizers:
        optimizer.step()
    assert (set(seen), len(reports)) == ({0}, 1)


def test_an_attached_session_refuses_misuse_and_releases_the_optimizer_at_the_end():
    cluster, steps = MemoryCluster(end={"steps": 2}), 0
    with cluster.syncer(), (loop := cluster.join()).session as session:
        with pytest.raises(UsageError, match=r"attach\(optimizer\) first"):
            session.record(8, 1.0)
        with pytest.raises(UsageError, match="object has no step hooks"):
            session.attach(object())
        session.attach(loop.optimizer)
        loop.optimizer.register_step_post_hook(lambda *_: None)
        with pytest.raises(UsageError, match="call it once"):
            session.attach(loop.optimizer)
        with pytest.raises(UsageError, match="the attached optimizer calls it"):
            session.step(8, 1.0)
        while not session.finished:
            session.record(8, 1.0)
            train_plainly(loop.model, loop.optimizer, steps := steps + 1)
        loop.optimizer.step()
    [left] = cluster.events_of(LearnerLeft)
    assert (left.learner_step, left.tokens_trained) == (steps, 8 * steps)
