"""Checkpoints on a learner's disk: when they are made, kept, uploaded and restored."""

from dataclasses import replace
from threading import Event

import pytest
import torch
from structlog.testing import capture_logs

from decodiloco.errors import StoreUnreachable
from decodiloco.learner.joining import checkpoint_candidates
from decodiloco.learner.machine import checkpoints
from decodiloco.learner.machine import local_events as local
from decodiloco.learner.machine.outbox import next_message
from decodiloco.learner.machine.state import CheckpointRecord, Leaving, PruneDisk, UploadCheckpoint
from decodiloco.protocol.admission import InvalidMessage, admit
from decodiloco.store.backends.memory import MemoryStore
from streams.event_parts import Moments, Traffic
from streams.events import (
    CheckpointStored,
    CheckpointWritten,
    DeltaOffered,
    LearnerJoined,
    LearnerLeft,
)
from tests.support import builders
from tests.support.learner_cluster import HookedStore, MemoryCluster
from tests.support.states import driver_at
from tests.unit.learner.learner_driver import DELTA, LearnerDriver


def driver(rules=3, **settings):
    learner = LearnerDriver(**{"inner_steps": 4, "retention": {"keep_checkpoints": 0}, **settings})
    learner.record(builders.opened().model_copy(update={"rules": rules}))
    return learner


def keep(learner, size_bytes, is_durable=True, seconds=0.0):
    """Trains a step and writes its checkpoint."""
    learner.step()
    step = learner.state.learner_step
    manifest = builders.manifest(f"c{step}", codec="raw").model_copy(update={"bytes": size_bytes})
    record = CheckpointRecord("a", step, learner.state.step, manifest)
    learner.apply(local.CheckpointCaptured(step))
    learner.apply(local.CheckpointKept(record, 10 * step, is_durable, seconds))
    return record


def pending(learner, kind):
    return [each for each in checkpoints.disk_commands(learner.state) if isinstance(each, kind)]


def upload(learner, is_stored=True):
    (command,) = pending(learner, UploadCheckpoint)
    learner.apply(local.CheckpointUploadStarted(command.checkpoint))
    learner.apply(local.CheckpointUploadEnded(command.checkpoint, is_stored))


def test_only_a_new_run_that_names_no_checkpoint_steps_uses_the_disk():
    learners = driver(), driver(2), driver(training={"checkpoint_steps": 4})
    assert [checkpoints.uses_disk(each.state) for each in learners] == [True, False, False]
    assert [each.join().offer(1).traffic is None for each in learners] == [False, True, False]


@pytest.mark.parametrize(
    "message",
    [
        builders.written(),
        builders.left("a", traffic=Traffic(**dict.fromkeys(Traffic.model_fields, 1)), seen=0),
        builders.joined("a", moments=Moments(source="own", age_steps=0, place="disk"), seen=0),
    ],
)
def test_an_older_run_refuses_what_its_builds_cannot_read(message):
    syncer = driver_at("all have joined")
    verdict = admit(replace(syncer.state, rules=2), syncer.inbox_message(message))
    assert isinstance(verdict, InvalidMessage)
    assert verdict.reason == "a message that rules 2 do not have"


@pytest.mark.parametrize(("seconds", "steps"), [(0.01, 4), (0.5, 10)])
def test_checkpoints_are_h_steps_apart_and_take_a_twentieth_of_the_time(seconds, steps):
    learner = driver().join()
    keep(learner, 1, seconds=seconds / 2)
    learner.apply(local.CaptureTimed(seconds / 2))
    while not checkpoints.is_due(learner.state):
        learner.step()
    assert learner.state.learner_step == 1 + steps


def test_an_older_checkpoint_is_deleted_only_when_its_successor_is_on_the_tape():
    learner = driver().join()
    assert pending(learner, PruneDisk) == [PruneDisk(())]
    learner.apply(local.DiskPruned(()))
    keep(learner, 1)
    learner.record(learner.send(CheckpointWritten))
    newer = keep(learner, 1)
    message = learner.send(CheckpointWritten)
    assert pending(learner, PruneDisk) == []
    learner.record(message)
    assert pending(learner, PruneDisk) == [PruneDisk((newer,))]


@pytest.mark.parametrize("is_stored", [True, False])
def test_uploads_stay_within_a_tenth_of_the_deltas_even_if_they_fail(is_stored):
    learner, size_bytes, rounds = driver().join(), DELTA.bytes // 5, []
    for number in range(1, 5):
        learner.record(learner.offer(number))
        keep(learner, size_bytes)
        learner.record(learner.send(CheckpointWritten))
        if pending(learner, UploadCheckpoint):
            rounds.append(number)
            upload(learner, is_stored)
            if is_stored:
                learner.record(learner.send(CheckpointStored))
    assert rounds == [2, 4]


@pytest.mark.parametrize(("deltas", "is_uploaded"), [(99, True), (101, False)])
@pytest.mark.parametrize("encoding_seconds", [0.0, 2.0])
def test_a_leaving_learner_uploads_only_what_fits_at_the_rate_of_its_deltas(
    deltas, is_uploaded, encoding_seconds
):
    learner = driver().join()
    learner.upload_seconds = encoding_seconds + 0.5
    learner.busy_seconds = 0.5  # 0.4 s of which count as round trips
    learner.record(learner.offer(1))
    keep(learner, deltas * DELTA.bytes)
    learner.apply(local.LeaveRequested(Leaving("preempted", checkpoint_seconds=10.0)))
    learner.record(learner.send(CheckpointWritten))
    if is_uploaded:
        assert next_message(learner.state) is None
        upload(learner)
        learner.record(learner.send(CheckpointStored))
    assert learner.send(LearnerLeft).traffic.checkpoints_up == is_uploaded * deltas * DELTA.bytes


def test_nothing_is_uploaded_at_the_end_of_a_run():
    learner = driver().join()
    learner.record(learner.offer(1))
    learner.record(builders.closing())
    keep(learner, 1)
    assert pending(learner, UploadCheckpoint) == []


def test_a_learner_that_leaves_uploads_the_checkpoint_that_its_disk_just_refused():
    learner = driver().join()
    record = keep(learner, 100, is_durable=False)
    assert pending(learner, UploadCheckpoint) == []
    assert pending(learner, PruneDisk) == [PruneDisk((record,))]
    learner.apply(local.LeaveRequested(Leaving("preempted", checkpoint_seconds=10.0)))
    assert pending(learner, UploadCheckpoint) == [UploadCheckpoint(record)]


def test_a_checkpoint_that_the_disk_refused_is_freed_after_the_next_step():
    learner = driver().join()
    keep(learner, 100, is_durable=False)
    learner.step()
    assert pending(learner, PruneDisk) == [PruneDisk(())]


def test_a_lost_learner_without_a_disk_proves_alive_by_an_upload():
    learner = driver().join()
    keep(learner, 100, is_durable=False)
    learner.step()
    assert (pending(learner, UploadCheckpoint), next_message(learner.state)) == ([], None)
    learner.record(builders.lost("a", incarnation=learner.state.incarnation))
    assert checkpoints.must_prove_alive(learner.state)
    keep(learner, 100, is_durable=False)
    assert not checkpoints.must_prove_alive(learner.state)
    upload(learner)
    learner.record(learner.send(CheckpointStored))
    assert not learner.state.lost


def test_a_new_incarnation_continues_the_counts_with_checkpoints_after_the_last_report():
    first = driver().join()
    first.record(first.offer(1))
    first.open(2)
    keep(first, 1)
    first.record(first.send(CheckpointWritten))
    first.step(1)
    command = first.start_upload()
    first.apply(local.DeltaUploaded(command.round, command.copy, DELTA, 0.5))
    upload(first)
    first.record(first.send(DeltaOffered))
    first.record(first.send(CheckpointStored))

    second = LearnerDriver()
    for event in first.events:
        second.record(event)

    assert second.state.moved_earlier == first.state.moved
    assert (first.state.moved.deltas_up, first.state.moved.checkpoints_up) == (2 * DELTA.bytes, 1)


def test_a_join_prefers_its_disk_then_its_own_upload_then_any_other_however_old():
    learner = driver()
    other = learner.record(builders.checkpointed("b", step=0))
    written = learner.record(builders.written("a", step=1))
    stored = learner.record(builders.checkpointed("a", step=1))
    found = checkpoint_candidates(replace(learner.state, step=1000))
    assert [moments for _, moments in found] == [
        Moments(source="own", age_steps=999, position=written, place="disk"),
        Moments(source="own", age_steps=999, position=stored, place="store"),
        Moments(source="borrowed", age_steps=1000, position=other, place="store"),
    ]


def moments_of(loop):
    return [state["exp_avg"].tolist() for state in loop.optimizer.state.values()]


@pytest.fixture
def on_disk(tmp_path):
    """A cluster whose learners' disks are in `tmp_path`."""
    cluster = MemoryCluster()
    here = cluster.config.here.model_copy(update={"disk": str(tmp_path / "disk")})
    cluster.config = cluster.config.model_copy(update={"here": here})
    with cluster.syncer(), capture_logs() as cluster.lines:
        yield cluster


def disk_warnings(cluster):
    events = [line["event"] for line in cluster.lines if line["log_level"] == "warning"]
    return [event.partition(";")[0] for event in events if event.startswith("the disk")]


@pytest.mark.parametrize("fault", ["none", "wiped", "damaged"])
def test_a_restart_restores_from_the_disk_and_else_from_the_store(on_disk, tmp_path, fault):
    first = on_disk.join()
    first.train(5)
    assert first.session.leave()
    for path in tmp_path.glob("disk/*/a/trial/checkpoint/a/*"):
        path.with_name(".tmp-of-a-killed-writer").touch()
        if fault == "wiped":
            path.unlink()
        elif fault == "damaged":
            path.write_bytes(path.read_bytes()[:-1] + b"?")

    second = on_disk.join()

    moments = on_disk.events_of(LearnerJoined)[-1].moments
    assert moments_of(second) == moments_of(first)
    assert (moments.place, len(moments.passed_over), disk_warnings(on_disk)) == (
        ("disk", 0, []) if fault == "none" else ("store", 1, ["the disk lacks what the tape names"])
    )
    second.train_until(lambda: not list(tmp_path.glob("disk/*/a/trial/checkpoint/a/.tmp-*")))
    second.session.close()


def test_a_learner_whose_disk_cannot_be_written_trains_on_and_says_so_once(on_disk, tmp_path):
    (tmp_path / "disk").touch()
    loop = on_disk.join()
    loop.train_until(lambda: loop.session.clock.step >= 6)
    loop.train_until(lambda: "a learner cannot write its disk: a (" in str(on_disk.lines))
    assert loop.session.leave()

    assert disk_warnings(on_disk) == ["the disk cannot be written"]
    assert on_disk.events_of(CheckpointWritten) == []
    assert on_disk.events_of(CheckpointStored)[-1].learner_step == loop.steps


def test_only_the_last_checkpoint_stays_when_the_run_is_finished(on_disk, tmp_path):
    loop = on_disk.join()
    loop.train_until(lambda: on_disk.events_of(CheckpointWritten))
    assert list(tmp_path.glob("disk/trial-*/a/trial/checkpoint/a/*"))
    on_disk.append(builders.closing())
    loop.train_to_end()
    files = [each for each in (tmp_path / "disk").rglob("*") if each.is_file()]
    assert ({each.parts[-3] for each in files}, disk_warnings(on_disk)) == ({"checkpoint"}, [])
    last = on_disk.events_of(CheckpointWritten)[-1]
    assert f"{last.learner_step}-{last.manifest.digest.hex()[:16]}" in [at.name for at in files]


class SlowLine(HookedStore):
    """A checkpoint's upload begins when a delta is stuck, and logs each part that it gets."""

    def __init__(self, shared):
        super().__init__(shared)
        self.has_upload, self.has_delta, self.is_free = Event(), Event(), Event()
        self.parts = []

    def put(self, key, parts):
        if "/checkpoint/" in key and not self.parts:
            self.has_upload.set()
            self.has_delta.wait(60)
            self.parts += [self.is_free.is_set() for _ in parts]
        elif self.has_upload.is_set():
            self.has_delta.set()
            if not self.is_free.wait(60):
                raise StoreUnreachable("the test has failed")
        super().put(key, parts)


def test_an_upload_waits_for_deltas_and_does_not_hold_up_the_disk(monkeypatch):
    monkeypatch.setattr(checkpoints, "DELTA_BYTES_PER_CHECKPOINT_BYTE", 0)
    cluster = MemoryCluster(retention={"keep_checkpoints": 0})
    line, disk = SlowLine(cluster.backends.store), MemoryStore("disk")
    with cluster.syncer(), torch.random.fork_rng():
        loop = cluster.join(store=line, disk=disk)
        loop.train_until(line.has_delta.is_set)
        count = len(cluster.events_of(CheckpointWritten))
        loop.train_until(lambda: len(cluster.events_of(CheckpointWritten)) >= count + 3)
        line.is_free.set()
        loop.train_until(lambda: cluster.events_of(CheckpointStored))
        loop.session.close()
    assert line.parts == [True, True]


def test_a_leaving_learner_keeps_the_checkpoint_that_waits_in_the_inbox():
    learner = driver().join()
    announced = keep(learner, 100)
    learner.send(CheckpointWritten)
    learner.step()
    last = keep(learner, 200)

    learner.apply(local.LeaveRequested(Leaving("preempted")))
    learner.apply(local.InFlightReleased())

    assert pending(learner, PruneDisk) == [PruneDisk((announced, last))]
