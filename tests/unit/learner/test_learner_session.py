"""Sessions through the public API, with real threads and a real syncer."""

import asyncio
from itertools import cycle

import pytest
import torch
from structlog.testing import capture_logs
from torch import nn

import decodiloco
from decodiloco.errors import ConfigDiffers, Disagreement, LayoutDiffers, LifeEnded, Quarantined
from streams.errors import StreamExists, UsageError
from streams.event_parts import ChangedSetting
from streams.events import CheckpointWritten, LearnerJoined, LearnerLeft, RunClosed, SettingsChanged
from streams.memory import MemoryTape
from tests.support.builders import closed, closing, digest, lost
from tests.support.learner_cluster import MemoryCluster
from tests.support.saved_folds import WatchedTape, saved_positions
from tests.support.stepped_run import small_model


@pytest.mark.parametrize("carry", [False, True])
def test_a_session_trains_to_the_end_and_holds_the_final_model(carry):
    cluster = MemoryCluster(end={"steps": 6}, adoption={"carry": carry})
    with cluster.syncer():
        loop = cluster.join()
        with loop.session as session:
            assert (session.slot, session.cursor, session.incarnation > 1) == (0, None, True)
            loop.train_to_end()
    assert session.clock.step >= 6 and session.clock.closing
    end, left = cluster.events_of(RunClosed, LearnerLeft)
    assert (left.reason, left.digest) == ("finished", end.digest)
    with pytest.raises(UsageError, match="has ended"):
        session.step(tokens=8, loss=1.0)


def test_a_session_joins_a_closed_run_as_finished():
    cluster = MemoryCluster(end={"steps": 2})
    with cluster.syncer():
        loop = cluster.join()
        loop.train_to_end()
    late = cluster.join("b")
    assert (late.session.finished, late.session.incarnation, late.session.slot) == (True, 0, 0)
    assert all(map(torch.equal, loop.model.parameters(), late.model.parameters(), strict=False))


def test_a_restarted_learner_reads_only_what_its_snapshot_lacks(tmp_path, monkeypatch):
    monkeypatch.setattr("decodiloco.connect.tape_cache.UNSAVED_EVENTS_MIN", 20)
    cluster = MemoryCluster()
    tape = WatchedTape(cluster.tape)
    with cluster.syncer():
        first = cluster.join(cache_folder=tmp_path)
        with first.session:
            first.train_until(lambda: saved_positions(tmp_path))
        [saved_at] = saved_positions(tmp_path)

        second = cluster.join(cache_folder=tmp_path, tape=tape)
        with second.session as session:
            joined_at = session.clock.step
            second.train_until(lambda: session.clock.step > joined_at + 2)

    assert tape.followed_after == [saved_at] and saved_at >= 20
    assert cluster.events_of(LearnerJoined)[1].learner_step == first.steps


def test_a_finished_learner_deletes_its_snapshot_and_keeps_its_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr("decodiloco.connect.tape_cache.UNSAVED_EVENTS_MIN", 5)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    cluster = MemoryCluster()
    with cluster.syncer():
        loop = cluster.join(cache_folder=tmp_path / "decodiloco")
        with loop.session:
            loop.train_until(lambda: saved_positions(tmp_path))
            loop.train_until(lambda: cluster.events_of(CheckpointWritten))
            asyncio.run(cluster.inbox.send(closing()))
            loop.train_to_end()

    assert saved_positions(tmp_path) == [] and [*tmp_path.rglob("checkpoint/a/*")]


def test_two_learners_end_on_the_same_model():
    cluster = MemoryCluster(end={"steps": 8})
    with cluster.syncer():
        a, b = cluster.join("a"), cluster.join("b")
        for loop in cycle((a, b)):
            if not loop.session.finished:
                loop.train()
            if a.session.finished and b.session.finished:
                break
    assert all(map(torch.equal, a.model.parameters(), b.model.parameters(), strict=False))


@pytest.mark.parametrize("reads_rate", [False, True])
def test_a_loop_that_ignores_a_changed_rate_is_warned_once(reads_rate):
    cluster, values = MemoryCluster(), (ChangedSetting(key="training.lr", value="0.5"),)
    change = SettingsChanged(speaker="ada", round=0, values=values, reason="lower", life=1, said=1)
    with cluster.syncer(), capture_logs() as lines:
        loop = cluster.join()
        with loop.session as session:
            assert not reads_rate or session.lr < 0.5
            asyncio.run(cluster.inbox.send(change))
            loop.train_until(lambda: cluster.events_of(SettingsChanged))
            [recorded] = cluster.events_of(SettingsChanged)
            loop.train_until(lambda: session.clock.step > recorded.round + 2)
            assert session.settings.training.lr == 0.5
    assert sum("keeps its own schedule" in line["event"] for line in lines) == 1 - reads_rate


def test_a_final_model_with_another_digest_raises_disagreement():
    cluster = MemoryCluster()
    cluster.append(closing())
    cluster.append(closed(step=0, versions=(0, 0), digest=digest("another")))
    with pytest.raises(Disagreement, match="learner a ended with model digest"):
        cluster.join()


def test_a_second_incarnation_continues_with_cursor_slot_and_moments(cluster):
    first = cluster.join()
    first.train_until(lambda: cluster.events_of(CheckpointWritten))
    first.session.leave("preempted")
    second = cluster.join()
    second.session.close()
    _, joined = cluster.events_of(LearnerJoined)
    assert (second.session.cursor, second.session.slot) == ({"at": first.steps}, 0)
    assert joined.moments.source == "own" and second.optimizer.state
    assert (joined.learner_step, joined.tokens_trained) == (first.steps, 8 * first.steps)
    assert [left.reason for left in cluster.events_of(LearnerLeft)] == ["preempted", "asked"]


def test_an_exception_in_the_loop_is_recorded_as_failed(cluster):
    with pytest.raises(ZeroDivisionError), cluster.join().session:
        raise ZeroDivisionError
    assert [left.reason for left in cluster.events_of(LearnerLeft)] == ["failed"]


def test_a_newer_incarnation_ends_the_older_session(cluster):
    older, newer = cluster.join(), cluster.join()
    with pytest.raises(LifeEnded, match="a newer incarnation of learner a joined at position"):
        older.train_to_end()
    newer.session.close()
    older.session.close()


@pytest.mark.parametrize("why", ["direction", "extreme norm"])
def test_a_quarantine_ends_the_session_with_its_reason(cluster, why):
    loop = cluster.join()
    cluster.append(lost(incarnation=loop.session.incarnation, reason="quarantined", why=why))
    with pytest.raises(
        Quarantined, match=rf"a is quarantined since position \d+, for {why}"
    ) as end:
        loop.train_to_end()
    assert ("raise gates.norm_extreme" in str(end.value)) == (why == "extreme norm")


def test_a_second_opening_and_another_config_are_refused():
    cluster = MemoryCluster()
    with pytest.raises(StreamExists, match="already exists"):
        decodiloco.open_run(cluster.config, small_model(), cluster.backends)
    cluster.config = MemoryCluster(inner_steps=9).config
    with pytest.raises(ConfigDiffers, match=r"run\.inner_steps is 9 here and 2 in the run"):
        decodiloco.open_run(cluster.config, small_model(), cluster.backends)
    with pytest.raises(ConfigDiffers, match=r"run\.inner_steps is 9 here and 2 in the run"):
        cluster.join()


def test_another_model_is_refused_with_the_tensor_that_differs():
    other = nn.Sequential(nn.Embedding(7, 4), nn.Linear(4, 6), nn.Linear(6, 3))
    with pytest.raises(LayoutDiffers, match=r"1\.bias: shape is \(6,\) here and \(5,\)"):
        MemoryCluster().join(model=other)


def test_a_run_that_is_not_open_cannot_be_joined():
    with pytest.raises(UsageError, match="does not exist"):
        MemoryCluster().join(tape=MemoryTape("trial"))


def test_a_step_with_invalid_arguments_is_refused_and_not_counted(cluster):
    with cluster.join().session as session:
        with pytest.raises(UsageError, match="at most 1024"):
            session.step(tokens=8, loss=1.0, cursor=bytes(2000))
        with pytest.raises(UsageError, match="not a msgpack value"):
            session.step(tokens=8, loss=1.0, cursor=object())
        with pytest.raises(UsageError, match="tokens must be >= 0, got -3"):
            session.step(tokens=-3, loss=1.0)
        session.step(tokens=8, loss=1.0)
        session.leave()
    assert [left.learner_step for left in cluster.events_of(LearnerLeft)] == [1]
