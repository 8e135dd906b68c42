"""Common set-ups of GPUs and their libraries, through `decodiloco.join`."""

import os
import warnings
from importlib import import_module
from itertools import chain, islice, pairwise
from types import SimpleNamespace

import numpy as np
import psutil
import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import decodiloco
from decodiloco.errors import DeviceFailed, ModelUnfit
from decodiloco.fragments.part import local_tensor
from replay.retrain.recorded_machine import had_varying_kernels
from streams.events import LearnerJoined
from tests.devices.processes import sim_log
from tests.support.learner_cluster import MemoryCluster
from tests.support.stepped_run import small_model

pytestmark = pytest.mark.long

LENGTH = {"steps": 100, "tokens_per_step": np.int64(8)}


def libraries():
    return import_module("tests.devices.sim_libraries")


def join(cluster, model, optimizer=None, learner="a", **options):
    optimizer = optimizer or torch.optim.AdamW(model.parameters())
    return decodiloco.join(cluster.config, learner, model, optimizer, cluster.backends, **options)


def step(optimizer):
    for each in optimizer.param_groups[0]["params"]:
        each.grad = torch.ones_like(each)
    optimizer.step()
    optimizer.zero_grad()


def state_of(optimizer):
    values = (each for fields in optimizer.state.values() for _, each in sorted(fields.items()))
    return [local_tensor(each).cpu().tolist() for each in values]


def join_spread_model(device):
    model = small_model().to(device)
    model[0].to("sim:0")
    with pytest.raises(ModelUnfit, match=r"as many --learners.*here\.device=cuda:0.*torchrun"):
        join(MemoryCluster(), model)
    sim_log().contexts.clear()


def test_a_model_that_a_trainer_has_spread_is_told_what_works(on_sim):
    on_sim(join_spread_model)


def finish_without_pinning(device):
    sim_log().pinned_bytes_max = 0
    cluster, model = MemoryCluster(end={"steps": 12}), small_model().to(device)
    optimizer = torch.optim.AdamW(model.parameters())
    with cluster.syncer(), warnings.catch_warnings(record=True, action="always") as caught:
        with join(cluster, model, optimizer) as session:
            while not session.finished:
                step(optimizer)
                session.step(8, torch.ones((), device=device))
                session.evaluate(lambda: 1.0)
        return [
            str(each.message).removeprefix("decodiloco: ")
            for each in caught
            if each.category is RuntimeWarning
        ]


def test_a_session_evaluates_and_finishes_without_any_pinned_memory(on_sim):
    [warning] = on_sim(finish_without_pinning)

    assert "will pause training" in warning and "pinned host memory" in warning


def join_without_set_device(device, is_ddp):
    libraries()
    cluster, model = MemoryCluster(), small_model().to(device)
    model = DistributedDataParallel(model) if is_ddp else model
    import_module("tests.devices.sim")._thread.device = 0 if is_ddp else device.index
    learner = "a" if is_ddp else "ab"[dist.get_rank()]
    with cluster.syncer(), join(cluster, model, None, learner, **LENGTH) as session:
        return session.length.tokens


@pytest.mark.parametrize(("is_ddp", "tokens"), [(True, 1600), (False, 800)])
def test_a_script_adds_up_its_own_ranks_whatever_gpu_is_current(on_sim, is_ddp, tokens):
    assert on_sim(join_without_set_device, is_ddp, ranks=2) == [tokens, tokens]


def share_memory(device):
    os.environ["DECODILOCO_LEARNERS"] = "4"
    cluster, model = MemoryCluster(), small_model().to(device)
    optimizer = torch.optim.AdamW(model.parameters())
    free_bytes = 6 * 2 * sum(each.nbytes for each in model.parameters())
    psutil.virtual_memory = lambda: SimpleNamespace(available=free_bytes)
    with cluster.syncer(), join(cluster, model, optimizer) as session:
        step(optimizer)
        with pytest.warns(RuntimeWarning, match="checkpoints will pause training"):
            session.step(8, 1.0)


def test_the_learners_of_a_launcher_divide_the_memory_for_checkpoints(on_sim):
    on_sim(share_memory)


def replay_graph(device):
    torch.sim.set_device(device)
    cluster = MemoryCluster(training={"lr": 0.01, "script_lr": 1.0})
    model = small_model().to(device)
    optimizer, weight = torch.optim.SGD(model.parameters(), lr=1.0), next(model.parameters())
    with cluster.syncer(), join(cluster, model, optimizer, **LENGTH) as session:
        with torch.sim.graph() as replay:
            step(optimizer)
        before = weight.detach().cpu()
        replay()
        assert float((before - weight.detach().cpu()).mean()) == pytest.approx(1.0)
        with pytest.warns(RuntimeWarning, match=r"rate by 0\.01, but .* CUDA graph") as caught:
            for _ in islice(session.steps(), 30):
                replay()
                session.step(loss=1.0)
        return sum("CUDA graph" in str(each.message) for each in caught)


def test_a_graph_records_the_scripts_own_rate_and_a_factor_that_it_ignores_is_named(on_sim):
    assert on_sim(replay_graph) == 1


def read_rate(device):
    model = small_model().to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=torch.tensor(0.25).to(device))
    cluster = MemoryCluster(training={"lr": 0.5, "script_lr": 0.5})
    with cluster.syncer(), pytest.warns(RuntimeWarning, match=r"learning rate is 0\.25"):
        join(cluster, model, optimizer, **LENGTH).close()


def test_a_rate_on_the_device_is_read_at_the_join(on_devices):
    on_devices(read_rate)


def trained_state(cluster, model, optimizer):
    with join(cluster, model, optimizer) as session:
        for _ in range(12):
            step(optimizer)
            session.step(8, 1.0)
    return state_of(optimizer)


def restart_paged(device):
    cluster, model = MemoryCluster(training={"checkpoint_steps": 3}), small_model().to(device)
    first, second = (libraries().PagedMomentum(model.parameters()) for _ in range(2))
    with cluster.syncer():
        expected = trained_state(cluster, model, first)
        assert not sim_log().faults
        join(cluster, model, second).close()
    assert state_of(second) == expected
    assert all(each["state1"].is_paged for each in second.state.values())


def test_paged_state_is_touched_only_between_kernels_and_comes_back_paged(on_sim):
    on_sim(restart_paged)


class ForeignAdam(torch.optim.AdamW):
    """Its tensors are replaced, not overwritten."""


def restart_with_little_room(device, kind, has_state):
    cluster, model = MemoryCluster(), small_model().to(device)
    model = fully_shard(model) if dist.is_initialized() else model
    first, second = (kind(model.parameters()) for _ in range(2))
    with cluster.syncer():
        expected = trained_state(cluster, model, first)
        if has_state:  # as after `resume_from_checkpoint`
            step(second)
        room_bytes = 1.8 * sum(local_tensor(each).nbytes for each in model.parameters())
        sim_log().device_bytes_max = torch.sim.memory_allocated() + room_bytes
        if not has_state:
            with pytest.raises(DeviceFailed, match="too little memory to restore"):
                join(cluster, model, second)
            assert len(cluster.events_of(LearnerJoined)) == 1
            return
        join(cluster, model, second).close()
    assert state_of(second) == expected
    assert {local_tensor(each["exp_avg"]).device for each in second.state.values()} == {device}


@pytest.mark.parametrize(("kind", "ranks"), [(torch.optim.AdamW, 2), (ForeignAdam, 1)])
def test_a_restore_needs_no_room_for_a_second_state(on_sim, kind, ranks):
    on_sim(restart_with_little_room, kind, True, ranks=ranks)


def test_a_checkpoint_is_not_passed_over_for_lack_of_memory(on_sim):
    on_sim(restart_with_little_room, torch.optim.AdamW, False)


def reseed_devices(device):
    states = []
    for rank in (0, 0, 1):
        cluster, model = MemoryCluster(), small_model().to(device)
        with cluster.syncer():
            join(cluster, model, None, "first").close()
            with join(cluster, model, **LENGTH) as session:
                torch.manual_seed(7)
                torch.sim.manual_seed_all(7 + rank)
                next(session.steps())
                offset = session.incarnation + session.clock.step
                session.step(loss=1.0)
                states.append((int(torch.sim.get_rng_state(device)[0]) - offset) % 256)
    return states


def test_ranks_that_differ_only_in_the_devices_seed_still_differ(on_sim):
    first, same, other = on_sim(reseed_devices)

    assert first == same != other


def shuffle_on_device(device):
    libraries().use_device_generators()
    cluster, model, rows = MemoryCluster(), small_model().to(device), torch.arange(64).view(32, 2)
    optimizer = torch.optim.AdamW(model.parameters())
    loader = DataLoader(rows, 4, shuffle=True, generator=torch.Generator(device))
    torch.set_default_device(device)
    with cluster.syncer(), join(cluster, model, optimizer, data=loader, epochs=1) as session:
        return next(iter(next(session.epochs())[1])).shape


def test_a_sampler_keeps_the_device_of_its_generator(on_sim):
    assert on_sim(shuffle_on_device) == (4, 2)


def finish_script(device):
    cluster, model = MemoryCluster(end={"tokens": 800}), small_model().to(device)
    optimizer = torch.optim.AdamW(model.parameters())
    with cluster.syncer(), join(cluster, model, optimizer, **LENGTH) as session:
        for _ in session.steps():
            step(optimizer)
            session.step(loss=1.0)
        copies = [each for each in sim_log().waits if "session.shown_weights" in each]
        final = [each.detach().cpu() for each in model.parameters()]
        step(optimizer)  # as on a batch that was read ahead
        session.step(loss=1.0)
    assert all(
        map(torch.equal, final, (each.detach().cpu() for each in model.parameters()), strict=False)
    )
    return copies


def test_the_final_weights_are_copied_only_for_a_loop_that_trains_on(on_sim):
    assert on_sim(finish_script) == []


def decay_by_hand_while_reading_ahead(device):
    cluster, model = MemoryCluster(end={"tokens": 400}), small_model().to(device)
    optimizer, finals = torch.optim.AdamW(model.parameters()), []
    loader, weight = DataLoader(torch.arange(400).view(200, 2), 4), next(model.parameters())
    with cluster.syncer(), join(cluster, model, optimizer, data=loader, epochs=1) as session:
        for _, batches in session.epochs():
            for _ in pairwise(chain(batches, [None])):
                weight.detach().mul_(0.9999)
                step(optimizer)
                session.step(loss=1.0)
                finals += [weight.detach().cpu().tolist()] if session.finished else []
    return finals


def test_a_batch_read_ahead_leaves_the_final_weights_whatever_writes_them(on_sim):
    final, after_extra_step = on_sim(decay_by_hand_while_reading_ahead)

    assert after_extra_step == final


def sum_losses(device):
    cluster = MemoryCluster(learners_expected=2, inner_steps=64)  # no round changes its part
    model = small_model().to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-9)
    length = {"data": DataLoader(torch.ones(800, 4), 8), "epochs": 1, "split_batches": True}
    with cluster.syncer(), join(cluster, model, optimizer, **length) as session:
        batches = next(iter(session.epochs()))[1]
        with pytest.warns(RuntimeWarning, match="a sum over the batch"):
            for batch in islice(batches, 16):
                step(optimizer)
                session.step(loss=batch.to(device).sum())


def test_a_summed_loss_is_named_although_a_gpus_losses_come_late(on_devices):
    on_devices(sum_losses)


def record_kernels(device):
    recorded = []
    for is_set in (False, True):
        cluster = MemoryCluster(deterministic=is_set)
        with cluster.syncer():
            join(cluster, small_model().to(device)).close()
        recorded += [joined.fingerprint for joined in cluster.events_of(LearnerJoined)]
    assert [had_varying_kernels(text) for text in recorded] == [True, False]
    assert f"gpus {torch.get_device_module(device).device_count()}" in recorded[0]
    assert torch.are_deterministic_algorithms_enabled()


def test_a_join_records_its_gpus_and_whether_their_kernels_are_deterministic(on_devices):
    on_devices(record_kernels)
