"""Real sessions, with their threads and a syncer, and a model on a device."""

import threading
import time
from collections import Counter
from copy import deepcopy

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard

import decodiloco
from decodiloco.errors import DeviceFailed, ModelUnfit
from decodiloco.fragments.part import local_tensor
from decodiloco.learner.checkpoint import capture
from decodiloco.learner.checkpoint.inner_state import InnerState
from decodiloco.learner.device_link import DeviceLink, formats_of
from decodiloco.learner.tensors import anchors
from decodiloco.store.backends.memory import MemoryStore
from streams.events import CheckpointStored, FragmentMerged, LearnerJoined, LearnerLeft
from tests.devices.processes import await_pinning, sim_log
from tests.support.learner_cluster import NO_CHECKPOINTS, WAIT_SECONDS_MAX, MemoryCluster
from tests.support.stepped_run import small_model

pytestmark = pytest.mark.long


class Loop:
    """Its loss is the distance of all parameters from 1."""

    def __init__(self, cluster, device):
        self.model = small_model().to(device)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01)
        arguments = cluster.config, "a", self.model, self.optimizer, cluster.backends
        self.session = decodiloco.join(*arguments)
        self.is_attached = False

    def train(self):
        self.optimizer.zero_grad()
        loss = sum((each - 1).square().mean() for each in self.model.parameters())
        loss.backward()
        if self.is_attached:
            self.session.record(8, loss)
        self.optimizer.step()
        if not self.is_attached:
            self.session.step(8, loss)

    def train_until(self, condition):
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while not condition():
            assert time.monotonic() < deadline
            self.train()


def count_stalls(device, is_attached):
    cluster = MemoryCluster(training={"checkpoint_steps": 5})
    with cluster.syncer():
        loop = Loop(cluster, device)
        with loop.session as session:
            if is_attached:
                session.attach(loop.optimizer)
                loop.is_attached = True
            loop.train()  # the first loss is awaited
            await_pinning()
            before = Counter(sim_log().waits)
            while session.clock.step < 20 or len(cluster.events_of(CheckpointStored)) < 3:
                loop.train()
                await_pinning()
            return sim_log().waits - before


@pytest.mark.parametrize("is_attached", [False, True])
def test_no_step_waits_for_the_device_or_copies_pageable_memory(on_sim, is_attached):
    assert on_sim(count_stalls, is_attached) == Counter()


def restart_and_finish(device):
    cluster = MemoryCluster(end={"steps": 30})
    with cluster.syncer():
        first = Loop(cluster, device)
        with first.session:
            first.train_until(lambda: first.session.clock.step >= 2)
        second = Loop(cluster, device)
        pairs = zip(first.optimizer.state.values(), second.optimizer.state.values(), strict=True)
        assert all(torch.equal(old[key], new[key]) for old, new in pairs for key in old)
        second.train_until(lambda: second.session.finished)
    return [float((each.detach().cpu() - 1).square().sum()) for each in second.model.parameters()]


def test_a_restart_gets_its_moments_back_and_ends_with_the_runs_digest(on_devices):
    distances = on_devices(restart_and_finish)

    initial = [float((each.detach() - 1).square().sum()) for each in small_model().parameters()]
    assert all(after < before for after, before in zip(distances, initial, strict=True))


def fail_in_loop(device):
    cluster = MemoryCluster(training=NO_CHECKPOINTS)
    with cluster.syncer():
        loop = Loop(cluster, device)
        with pytest.raises(IndexError, match="the user's own"), loop.session:
            loop.train_until(lambda: loop.session.clock.step >= 2)
            sim_log().error = "CUDA error: device-side assert triggered"
            raise IndexError("the user's own")
        cluster.wait_for(LearnerLeft)
    return [event.reason for event in cluster.events_of(LearnerLeft)]


def fail_in_transfer(device):
    """Only threads other than the training thread see the error."""
    cluster = MemoryCluster(training=NO_CHECKPOINTS)
    with cluster.syncer():
        loop = Loop(cluster, device)
        select = torch.sim.device

        def select_or_fail(chosen):
            if threading.current_thread() is not threading.main_thread():
                raise RuntimeError("CUDA error: uncorrectable ECC error\nSearch for its code")
            return select(chosen)

        torch.sim.device = select_or_fail
        with pytest.raises(DeviceFailed, match="sim:1 and the host failed: CUDA error: uncorr"):
            loop.train_until(lambda: False)
        cluster.wait_for(LearnerLeft)
    return [event.reason for event in cluster.events_of(LearnerLeft)]


@pytest.mark.parametrize("fail", [fail_in_loop, fail_in_transfer])
def test_a_learner_leaves_after_an_error_of_its_device(on_sim, fail):
    assert on_sim(fail) == ["failed"]


def leave_with_hung_device(device):
    cluster, never = MemoryCluster(training=NO_CHECKPOINTS), threading.Event()
    with cluster.syncer():
        loop = Loop(cluster, device)
        loop.train()
        await_pinning()
        torch.sim.Event.complete = lambda _: never.wait()
        loop.session.leave("preempted", within_seconds=3)
        cluster.wait_for(LearnerLeft)
    return len(cluster.events_of(CheckpointStored))


def test_a_learner_leaves_without_a_checkpoint_whose_copy_never_ends(on_sim):
    assert on_sim(leave_with_hung_device) == 0


def move_after_join(device):
    cluster = MemoryCluster()
    with cluster.syncer():
        loop = Loop(cluster, "cpu")
        loop.model.to(device)
        with pytest.raises(ModelUnfit, match=f"on {device} after the join.* move, "):
            loop.train()


def test_a_model_that_is_moved_after_the_join_is_refused_at_its_first_step(on_devices):
    on_devices(move_after_join)


def checkpoint_without_room(device):
    capture.FREE_MEMORY_FRACTION = 0.0
    weight = torch.nn.Parameter(torch.ones(40, 3, device=device))
    optimizer, store = torch.optim.AdamW([weight]), MemoryStore("checkpoints")
    state, weight.grad = InnerState([optimizer], {"weight": weight}), torch.ones_like(weight)
    optimizer.step()
    with pytest.warns(RuntimeWarning, match="checkpoints will pause training.* more memory"):
        state.after_step()
    expected = deepcopy(optimizer.state[weight]["exp_avg"].cpu())

    captured = state.capture()
    optimizer.step()
    state.restore(state.read(store, [("k", captured.store(store, lambda _: "k", {}))], True))

    assert torch.equal(optimizer.state[weight]["exp_avg"].cpu(), expected)


def test_without_memory_to_pin_a_checkpoint_holds_the_next_step_up_and_warns(on_devices):
    on_devices(checkpoint_without_room)


def refuse_to_pin(device):
    weight = torch.nn.Parameter(torch.ones(40, 3, device=device))
    optimizer, link = torch.optim.AdamW([weight]), DeviceLink(device)
    state = InnerState([optimizer], {"weight": weight}, link=link)
    weight.grad = torch.ones_like(weight)
    optimizer.step()
    sim_log().pinned_bytes_max = 0
    with pytest.warns(RuntimeWarning, match="the driver refuses to pin it"):
        state.after_step()
        await_pinning()
    return link.failure


def test_a_learner_goes_on_if_the_memory_for_checkpoints_cannot_be_pinned(on_sim):
    assert on_sim(refuse_to_pin) is None


def train_with_one_master_on_host(device, adoption):
    cluster, model = MemoryCluster(end={"steps": 6}, adoption=adoption), small_model().to(device)
    first, *others = model.parameters()
    master = first.detach().cpu()
    optimizer = torch.optim.AdamW([master, *others])
    arguments = cluster.config, "a", model, optimizer, cluster.backends
    with cluster.syncer(), decodiloco.join(*arguments, masters={first: master}) as session:
        while not session.finished:
            for each in (master, *others):
                each.grad = torch.ones_like(each)
            optimizer.step()
            session.step(8, 1.0)


@pytest.mark.parametrize("adoption", [{"carry": True}, {"alpha": 0.5}], ids=str)
def test_some_masters_may_be_on_the_host(on_devices, adoption):
    on_devices(train_with_one_master_on_host, adoption)


def pin_llama_fragment(device):
    """An eighth of the width of a fragment of Llama 2 7B: one and a third layers."""
    shapes = [(512, 512)] * 5 + [(1376, 512)] * 4 + [(512,)] * 3
    formats = {str(index): (shape, torch.float32) for index, shape in enumerate(shapes)}
    tensors = DeviceLink(device).allocate(formats)
    for index, tensor in enumerate(tensors.values()):
        tensor.fill_(index)
    assert all(each.is_pinned() and (each == int(name)).all() for name, each in tensors.items())
    return sim_log().pinned_bytes / sum(each.nbytes for each in tensors.values())


def test_tensors_share_pinned_blocks_so_that_rounding_wastes_little(on_sim):
    assert on_sim(pin_llama_fragment) < 1.15  # 1.33 with a block for each


def pin_unlike_fragments(device):
    """Packed each by itself, they would take blocks of sizes that the others cannot reuse."""
    kinds = [[(1376, 512)] * 2 + [(512, 512)] * count for count in (2, 3)]
    fragments = [
        {str(at): (shape, torch.float32) for at, shape in enumerate(kinds[index // 12])}
        for index in range(24)
    ]
    link = DeviceLink(device)
    link.reserve(fragments)
    anchors = [link.allocate(each) for each in fragments]
    for first in (0, 12):
        _ = [link.allocate(each) for each in fragments[first : first + 12]]
        del _
    return sim_log().pinned_bytes / sum(x.nbytes for each in anchors for x in each.values())


def test_copies_of_some_fragments_reuse_the_pinned_blocks_of_others(on_sim):
    assert on_sim(pin_unlike_fragments) < 1.75


def random_state_under_offload(device):
    model = small_model().to(device)
    fully_shard(model, offload_policy=CPUOffloadPolicy(pin_memory=False))
    named, store = dict(model.named_parameters()), MemoryStore("checkpoints")
    assert local_tensor(named["0.weight"]).device.type == "cpu"
    state = InnerState([torch.optim.AdamW(model.parameters())], named)
    backend = torch.get_device_module(device)
    first = backend.get_rng_state(device)

    manifest = state.capture().store(store, lambda _: "k", {})
    backend.manual_seed_all(5)
    assert not torch.equal(backend.get_rng_state(device), first)
    state.restore(state.read(store, [("k", manifest)], is_own=True))

    return torch.equal(backend.get_rng_state(device), first)


def test_the_devices_generator_comes_back_under_cpu_offload(on_devices):
    assert on_devices(random_state_under_offload, ranks=2) == [True, True]


def gather_after_adoption(device):
    """FSDP2's first all-gather waits only for the event that the user has given it."""
    cluster = MemoryCluster(end={"steps": 6})
    model = fully_shard(small_model().to(device))
    optimizer = torch.optim.AdamW(model.parameters())
    tokens, backend = torch.arange(7).to(device), torch.get_device_module(device)
    with (
        cluster.syncer(),
        decodiloco.join(cluster.config, "a", model, optimizer, cluster.backends) as session,
    ):
        while not session.finished:
            optimizer.zero_grad()
            loss = model(tokens).square().mean()
            loss.backward()
            optimizer.step()
            model.set_post_optim_event(backend.current_stream().record_event())
            session.step(7, loss)
    joined, merged = (len(cluster.events_of(kind)) for kind in (LearnerJoined, FragmentMerged))
    return dist.get_rank(), joined, merged >= 6


def test_fsdp2_gathers_after_the_adoption_despite_an_earlier_event(on_devices):
    assert on_devices(gather_after_adoption, ranks=2) == [(0, 1, True), (1, 0, False)]


def fall_back_midway(device):
    link, live = DeviceLink(device), {"w": torch.ones(1024, device=device)}
    link.reserve([formats_of(live)] * 4)
    anchor = link.to_host(live)
    sim_log().device_bytes_max = 0
    with pytest.warns(RuntimeWarning, match="room on the device"):
        link.to_host(live)
    anchor.wait()
    del anchor
    link.to_host(live)
    return sim_log().pinned_bytes


def test_pinned_memory_goes_back_once_copies_block(on_sim):
    assert on_sim(fall_back_midway) == 0


def carry_experts(device):
    anchors.DEVICE_TILE_ELEMENTS = 64
    live, merged, since = (
        {"w": torch.full((2, 50, 8), x).to(device, torch.bfloat16)} for x in (5, 3, 1)
    )
    sim_log().device_bytes_max = torch.sim.memory_allocated() + 16 * 64
    anchors.add_progress(live, merged, since)
    return live["w"].cpu().unique().tolist()


def test_an_adoption_of_stacked_experts_needs_only_the_room_of_a_tile(on_sim):
    assert on_sim(carry_experts) == [7]
