"""Patches and checkpoints on disks, through kills and wiped disks, on real NATS and S3 servers.

A run has one dtype for each parameter. So in the first run one learner computes in bf16 on float32
parameters, and in the second all have bf16 parameters.
"""

import shutil
from argparse import Namespace

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

import decodiloco
from benchmarks.traffic import sockets
from decodiloco.fragments.trained_tensors import trained_tensors
from streams import events
from streams.nats.server import NatsServer
from tests.ranks.conftest import LiveRun
from tests.ranks.models import digest_of, train
from tests.support import forked
from tests.support.cases import sampled
from tests.support.ranks import run_ranks, started_ranks
from tests.support.s3_server import S3Server

pytestmark = pytest.mark.long


def large_model(dtype, seed=0):
    """Its embedding is split by rows, and its checkpoint takes several parts in S3."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Embedding(2**14, 96), nn.Linear(96, 11)).to(dtype)


def learn(config, learner, dtype, kind="plain", merges=None):
    """The final digest, unless it leaves after so many merges."""
    model = large_model(dtype, seed=1)
    if kind == "fsdp":
        fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
    with decodiloco.join(config, learner, model, optimizer) as session:
        first, step = session.clock.step, session.cursor or 0
        while not session.finished:
            if merges and session.clock.step >= first + merges:
                return None
            with torch.autocast("cpu", torch.bfloat16, enabled=kind == "autocast"):
                loss = train(model, optimizer, step)
            session.step(16, loss, step := step + 1)
    return digest_of(model, config.run)


@pytest.fixture
def run(tmp_path, monkeypatch):
    nats = NatsServer.start(tmp_path / "nats")
    try:
        with S3Server.start(tmp_path / "weed") as s3:
            for name, value in s3.environment().items():
                monkeypatch.setenv(name, value)
            here = {"store": s3.url, "store_endpoint": s3.endpoint, "disk": f"{tmp_path}/disk"}
            with LiveRun(tmp_path, nats.url, **here) as run:
                yield run
    finally:
        nats.stop()


@pytest.mark.parametrize("dtype", sampled([torch.float32, torch.bfloat16], torch.bfloat16), ids=str)
def test_all_end_with_the_digest_of_the_run(run, tmp_path, dtype):
    config = run.configure(window={"pace_quantile": 1.0, "step_seconds": 0.1})
    decodiloco.open_run(config, large_model(dtype))
    run.start_syncer()
    run_ranks(1, learn, config, "d", dtype, "plain", 3)  # uploads a checkpoint as it leaves

    with started_ranks(2, learn, config, "a", dtype, "fsdp") as a:
        with started_ranks(1, learn, config, "b", dtype):  # ends with kill -9
            run.wait_for_more(events.CheckpointWritten, learner="b")
        run.syncers[0].kill()
        run.start_syncer()
        with started_ranks(1, learn, config, "b", dtype):
            run.wait_for_more(events.DeltaOffered, 2, learner="b")
        for folder in tmp_path.glob("disk/*/[ab]"):  # that of `a` while it trains
            shutil.rmtree(folder, ignore_errors=True)
        with (
            started_ranks(1, learn, config, "b", dtype) as b,
            started_ranks(1, learn, config, "c", dtype, "autocast") as c,
        ):
            for learner in "abc":
                run.wait_for_more(events.DeltaOffered, 4, learner=learner)
            assert forked.decodiloco("close", run.path).returncode == 0
            digests = [*a.results(), *b.results(), *c.results()]

    proof = forked.json_output(forked.replay("verify", run.path, "--json"))
    [closed], merges = run.events_of(events.RunClosed), run.events_of(events.FragmentMerged)
    joins = {name: run.events_of(events.LearnerJoined, learner=name) for name in "bc"}
    moments = [(each.moments.source, each.moments.place) for each in (*joins["b"], *joins["c"])]
    traffic = {left.learner: left.traffic for left in run.events_of(events.LearnerLeft)}
    print(closed.digest.hex()[:16], proof, moments, traffic, sep="\n")
    assert digests == [closed.digest] * 4
    assert (proof["ok"], proof["merges_checked"]) == (True, len(merges))
    assert all(merge.patch for merge in merges)
    assert len(trained_tensors(large_model(dtype)).layout(config.run).tensors) > 3
    borrowed = "borrowed", "store"
    assert moments == [borrowed, ("own", "disk"), borrowed, borrowed]
    assert all(traffic[name].patches_down and not traffic[name].checkpoints_up for name in "abc")
    files = [path.relative_to(tmp_path) for path in tmp_path.glob("disk/**/*") if path.is_file()]
    assert {path.parts[2] for path in files if path.parts[4] != "checkpoint"} == {"d"}


def test_the_bytes_on_a_learners_sockets_are_140_times_fewer_than_an_all_reduce():
    options = Namespace(model="4m", codec=None, versions=3, learners=1, step_seconds=0.1)
    traffic = next(sockets.figures(options))
    assert 140 <= traffic.control / traffic.ours <= 1344 / 8, traffic
