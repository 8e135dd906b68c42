"""Learners of several ranks in real runs: real gradients, network threads and kills."""

import asyncio
from itertools import count
from threading import Event

import pytest
import torch
import torch.distributed as dist
from structlog.testing import capture_logs
from torch.nn.parallel import DistributedDataParallel

import decodiloco
import replay
from decodiloco.fragments.part import local_tensor
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.store.backends.local import DiskStore
from streams import events
from streams.errors import StreamExists
from tests.ranks.models import Uneven, digest_of, distribute, model_and_optimizer, train, whole
from tests.support import forked
from tests.support.ranks import run_ranks, started_ranks

pytestmark = pytest.mark.long


def train_to_end(config, learner, kind):
    """The final digest, or what this rank was told about a failure."""
    model, optimizer = model_and_optimizer(kind)
    with capture_logs() as logs:
        try:
            with decodiloco.join(config, learner, model, optimizer) as session:
                for step in count(session.cursor or 0):
                    if session.finished:
                        return digest_of(model, config.run)
                    session.step(16, train(model, optimizer, step), step + 1)
        except Exception as error:
            return f"{error} {logs}"


def test_a_mixed_fleet_survives_the_death_of_a_rank_and_of_the_syncer(run):
    config = run.start(window={"pace_quantile": 1.0, "step_seconds": 0.05})
    with (
        started_ranks(2, train_to_end, config, "b", "ddp") as b,
        started_ranks(1, train_to_end, config, "c", "plain") as c,
    ):
        with started_ranks(4, train_to_end, config, "a", "fsdp") as a:
            run.wait_for_more(events.CheckpointWritten, learner="a")
            a.processes[2].kill()
            assert "lost rank 2" in a.first_result(
                0, 1, 3
            )  # then the rest is killed, as by torchrun
        run.syncers[0].kill()
        run.start_syncer()
        with started_ranks(4, train_to_end, config, "a", "fsdp") as a:
            for learner in "abc":
                run.wait_for_more(events.DeltaOffered, 3, learner=learner)
            assert forked.decodiloco("close", run.path).returncode == 0
            digests = [*a.results(), *b.results(), *c.results()]

    assert digests == [run.events_of(events.RunClosed)[0].digest] * 7
    joins = run.events_of(events.LearnerJoined, learner="a")
    assert len(joins) == 2 and joins[1].moments.source == "own" and joins[1].learner_step
    assert joins[1].fingerprint.endswith("ranks 4")
    forked.json_output(forked.replay("verify", run.path, "--json"))


@pytest.mark.parametrize("dead", [0, 1])
def test_the_survivor_names_a_dead_rank_and_what_torchrun_needs(run, dead):
    with started_ranks(2, train_to_end, run.start(), "a", "fsdp") as ranks:
        run.wait_for_more(events.FragmentMerged)
        ranks.processes[dead].kill()
        message = ranks.result(1 - dead)

    assert f"lost rank {dead}" in message and "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1" in message
    assert [left.reason for left in run.events_of(events.LearnerLeft)] == ["failed"] * dead


def record_steps(config):
    model, optimizer = model_and_optimizer("ddp")
    history = []
    with decodiloco.join(config, "a", model, optimizer) as session:
        while not session.leave_reason:
            is_done = dist.get_rank() == 1 and len(history) >= 200 and session.clock.step >= 6
            train(model, optimizer, len(history))
            tokens, loss = [(10, 1.0), (30, 3.0)][dist.get_rank()]
            session.step(tokens, loss, dist.get_rank(), leave="preempted" if is_done else None)
            history.append((digest_of(model, config.run), session.clock, session.cursor))
    return history


def test_ddp_ranks_hold_the_same_bits_at_every_step_and_leave_together(run):
    first, second = run_ranks(2, record_steps, run.start())

    assert first == second and len(first) >= 200
    [left] = run.events_of(events.LearnerLeft)
    assert (left.reason, left.tokens_trained) == ("preempted", 40 * len(first))
    assert {offer.loss for offer in run.events_of(events.DeltaOffered)} == {2.5}


def moments_before_and_after(config, kind):
    def moments():
        return {
            (name, key): whole(value).tobytes()
            for name, parameter in sorted(trained_tensors(model).tensors.items())
            for key, value in sorted(optimizer.state.get(parameter, {}).items())
        }

    model, optimizer = model_and_optimizer(kind)
    with decodiloco.join(config, "a", model, optimizer) as session:
        before, start, steps = moments(), session.clock.step, count()
        while session.clock.step < start + 2:
            session.step(16, train(model, optimizer, next(steps)))
    return before, moments()


def on_its_own_disk(function, config, *arguments):
    """As if each rank had a machine of its own."""
    disk = config.here.store.removeprefix("file://") + f"-disk-{dist.get_rank()}"
    here = config.here.model_copy(update={"disk": disk})
    return function(config.model_copy(update={"here": here}), *arguments)


def test_ranks_on_several_machines_restore_from_their_disks_and_else_from_the_store(run):
    config, stored = run.start(), {}
    for ranks, kind in [(2, "ddp"), (3, "fsdp"), (3, "fsdp"), (2, "fsdp")]:
        results = run_ranks(ranks, on_its_own_disk, moments_before_and_after, config, kind)
        assert [before for before, _ in results] == [stored] * ranks
        stored = results[0][1]

    places = [joined.moments.place for joined in run.events_of(events.LearnerJoined)]
    assert places == [None, "disk", "disk", "store"]  # the last lacks the disk of rank 2


def with_a_hanging_disk_on_rank_1(function, *arguments):
    repaired = Event()
    with pytest.MonkeyPatch.context() as patch:
        if dist.get_rank() == 1:
            patch.setattr("decodiloco.learner.disk.DISK_SILENCE_SECONDS_MAX", 0.03)
            patch.setattr(DiskStore, "put", lambda *_: repaired.wait())
        try:
            return function(*arguments)
        finally:
            repaired.set()


def test_the_checkpoint_goes_to_the_store_if_the_disk_of_one_rank_hangs(run):
    run_ranks(2, with_a_hanging_disk_on_rank_1, moments_before_and_after, run.start(), "fsdp")

    assert run.events_of(events.CheckpointStored) and not run.events_of(events.CheckpointWritten)


def test_optimizer_state_passes_bit_for_bit_from_four_ranks_to_two_to_one_and_back(run):
    config, stored = run.start(), {}
    for ranks, kind in [(4, "fsdp"), (2, "fsdp"), (1, "plain"), (4, "hsdp"), (2, "ddp")]:
        results = run_ranks(ranks, moments_before_and_after, config, kind)
        assert [before for before, _ in results] == [stored] * ranks
        stored = results[0][1]
        assert len(stored) == 18


def open_evaluate_and_heal(config):
    model, optimizer = model_and_optimizer("fsdp", seed=0)
    decodiloco.open_run(config, model)
    decodiloco.open_run(config, model, exist_ok=True)
    with pytest.raises(StreamExists):
        decodiloco.open_run(config, model)
    with decodiloco.join(config, "a", model, optimizer) as session:
        opened, losses = digest_of(model, config.run), []
        while not session.finished:
            losses.append(train(model, optimizer, len(losses)).item())
            if len(losses) == 5 and dist.get_rank() == 1:
                local_tensor(model.up.weight).fill_(torch.nan)
            with torch.no_grad():
                model(torch.arange(11))  # leaves the root module unsharded
            session.step(16, losses[-1])
    return opened, losses, model(torch.arange(11)).tolist()


def test_a_sharded_model_opens_a_run_heals_and_adopts_after_an_evaluation(run):
    config = run.configure(end={"steps": 9})
    run.start_syncer()

    results = run_ranks(2, open_evaluate_and_heal, config)

    final = Uneven()
    assert [opened for opened, _, _ in results] == [digest_of(final, config.run)] * 2
    assert decodiloco.join(config, "b", final, torch.optim.SGD(final.parameters())).finished
    for _, losses, logits in results:
        assert torch.tensor([losses[5], losses[-1]]).isnan().tolist() == [True, False]
        assert logits == final(torch.arange(11)).tolist()


def join_in_pairs_then_alone(config):
    rank, (pair, _) = dist.get_rank(), dist.new_subgroups(2)
    for learner, model, group in [
        ("ab"[rank // 2], DistributedDataParallel(Uneven(), process_group=pair), pair),
        (f"r{rank}", Uneven(), None),
    ]:
        optimizer = torch.optim.AdamW(model.parameters())
        with decodiloco.join(config, learner, model, optimizer, group=group) as session:
            session.step(16, train(model, optimizer, 0))


def test_one_job_may_hold_several_learners(run):
    run_ranks(4, join_in_pairs_then_alone, run.start())

    tokens = {left.learner: left.tokens_trained for left in run.events_of(events.LearnerLeft)}
    assert tokens == {"a": 32, "b": 32, "r0": 16, "r1": 16, "r2": 16, "r3": 16}


def open_from_every_rank_and_then_from_one(config):
    model = Uneven(seed=dist.get_rank())  # so that each would upload blobs of its own
    dist.barrier()
    decodiloco.open_run(config, model, exist_ok=True)
    replicated = distribute(model, "ddp")
    if dist.get_rank() == 0:
        decodiloco.open_run(config, replicated, exist_ok=True)


def test_of_ranks_with_whole_models_only_one_uploads_the_opening(run):
    config = run.configure()

    run_ranks(3, open_from_every_rank_and_then_from_one, config)

    stored = [path for path in (run.folder / "store").glob("*/global/**/*") if path.is_file()]
    assert len(stored) == config.run.fragments


def test_a_notebook_opens_joins_and_reads_a_run_inside_its_event_loop(run):
    async def cell():
        config, model = run.start(), Uneven()
        decodiloco.join(config, "a", model, torch.optim.AdamW(model.parameters())).close()
        return next(replay.open_tape(run.path)).event.kind, replay.state_at(run.path, 1).position

    assert asyncio.run(cell()) == ("run_opened", 1)
