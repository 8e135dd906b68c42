"""A loop in a fork has nothing from after the fork's merge. With a real syncer."""

import signal

import pytest
import torch
from structlog.testing import capture_logs
from torch.utils.data import DataLoader

import decodiloco
from streams.events import BuffersStored, FragmentMerged
from tests.ranks.conftest import run, server
from tests.scripts import tiny
from tests.support.forked import decodiloco as command
from tests.support.progress import Progress

pytestmark = pytest.mark.long
__all__ = ["run", "server"]


@pytest.fixture(autouse=True)
def _sigterm_as_before():
    before = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, before)


def fork(run, name, *options):
    name = f"{run.config.run.name}-{name}"  # tests share the server
    done = command("fork", run.path, "--name", name, "--dir", run.folder / name, *options)
    assert done.returncode == 0, done.stderr
    run.path = str(run.folder / name / "run.toml")
    run.start_syncer()


def train(model, optimizer, batch, scale=1.0):
    loss = model(scale * batch["x"], batch["labels"], batch["ids"])["loss"]
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    return loss


def test_a_rollback_and_its_fork_have_neither_moments_nor_statistics_of_the_spike(run):
    model, batch = tiny.Net(), next(iter(DataLoader(tiny.rows(8), 8)))
    optimizer, norm = torch.optim.Adam(model.parameters(), 1e-3), model.layers[1]
    decodiloco.open_run(run.configure(fragments=1, inner_steps=2), model)
    run.start_syncer()

    def train_until_merge(step, scale):
        progress = Progress(f"merge {step}")
        while session.clock.step < step:
            session.step(8, train(model, optimizer, batch, scale))
            progress.pause()
        session.evaluate(tiny.held_out_loss, model)
        while len(run.events_of(BuffersStored)) < 1 + (scale > 1):
            progress.pause()
        return norm.running_var.clone()

    with decodiloco.join(run.path, "a", model, optimizer) as session:
        healthy = train_until_merge(1, scale=1.0)
        progress, before = Progress("a later merge"), len(run.events_of(FragmentMerged))
        while session.clock.step <= before:
            session.step(8, train(model, optimizer, batch))
            progress.pause()
        good = session.clock.step
        assert train_until_merge(good + 2, scale=1e3).min() > 100 * healthy.max()

    for name, options in (("back", ("--at-merge", good, "--set", "training.lr=0.5")), ("on", ())):
        fork(run, name, *options)
        # The spiked optimizer stands for a later checkpoint that the script has loaded.
        with capture_logs() as logs, decodiloco.join(run.path, "a", model, optimizer) as session:
            if name == "back":
                assert not any(each["exp_avg_sq"].any() for each in optimizer.state.values())
            assert torch.equal(norm.running_var, healthy)
            session.step(8, train(model, optimizer, batch))
        assert any("this loop keeps its own schedule" in each["event"] for each in logs)
        assert command("verify", run.path, "--invariants").returncode == 0


def test_skipped_batches_count_towards_the_pass_over_the_data(run):
    """Otherwise a learner would go on to the batches that its neighbour has skipped."""
    loader, seen = DataLoader(tiny.rows(400), 8, shuffle=True), []
    run.configure(fragments=1, inner_steps=2, learners_min=1)
    run.start_syncer()

    def train_as(learner, steps):
        model = tiny.Net()
        optimizer = torch.optim.SGD(model.parameters(), 1e-3)
        with decodiloco.join(run.path, learner, model, optimizer, data=loader, epochs=2) as session:
            batches = (batch for _, epoch in session.epochs() for batch in epoch)
            for _, batch in zip(range(steps), batches, strict=False):
                session.step(loss=train(model, optimizer, batch))
                seen.append(tuple(batch["ids"].tolist()))
            session.leave()
            return session.progress

    with pytest.warns(RuntimeWarning, match="the script stops at"):
        train_as("a", 20), train_as("b", 20)
        fork(run, "back", "--at-merge", 0, "--skip-data-until", "end")
        progress = train_as("a", 40)

    assert progress == pytest.approx(0.4)
    assert len(set(seen)) == len(seen) == 80
