"""A joining learner restores the best usable checkpoint and records those that it skipped."""

from dataclasses import replace

import numpy as np
import torch
from structlog.testing import capture_logs

from decodiloco.errors import BlobMissing, StoreDenied
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.learner.checkpoint.format import RawArrays
from decodiloco.learner.checkpoint.inner_state import InnerState
from decodiloco.learner.joining import PASSED_OVER_MAX, load_optimizer_state
from decodiloco.learner.machine.fold import begin
from decodiloco.learner.machine.state import CheckpointRecord, LearnerState
from decodiloco.store.formats.tensors import encode_raw
from decodiloco.store.keys import key_of_checkpoint
from streams.event_parts import Moments, PassedOver
from streams.events import LearnerJoined
from tests.support.builders import manifest
from tests.support.checkpoints import captured_arrays
from tests.support.learner_cluster import NO_CHECKPOINTS, MemoryCluster
from tests.support.stepped_run import SteppedRun, plain_run, small_model, train_plainly
from tests.support.syncer_driver import opening_of


def checkpoint(learner: str, step_: int) -> CheckpointRecord:
    return CheckpointRecord(learner, 10 * step_, step_, manifest(f"{learner} {step_}", codec="raw"))


def state(run_step: int, *stored: CheckpointRecord) -> LearnerState:
    """The joiner is `a`, in a run of H = 4."""
    known = {entry.learner: entry for entry in stored}
    return replace(begin(opening_of(4), "a"), step=run_step, checkpoints=known)


def moments_of(kind: type[torch.optim.Optimizer] = torch.optim.AdamW) -> RawArrays:
    model = small_model()
    optimizer = kind(model.parameters(), lr=0.01)  # type: ignore[call-arg]
    train_plainly(model, optimizer, 0)
    return captured_arrays(InnerState([optimizer], trained_tensors(model).tensors))


def take(
    found: LearnerState, **blobs: RawArrays | Exception
) -> tuple[Moments, torch.optim.Optimizer]:
    model = small_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    run = SteppedRun(plain_run(), model)
    core = run.load("a", model, optimizer)
    core.state = found

    def run_job(job):
        blob = blobs[job.checkpoint.learner]
        if isinstance(blob, Exception):
            raise blob
        encoded = encode_raw(blob)
        stored = replace(job.checkpoint, manifest=encoded.manifest)
        run.store.put(key_of_checkpoint("trial", stored), encoded.parts)
        return replace(job, checkpoint=stored).run_on(run.store)

    return load_optimizer_state(core, run_job), optimizer


def test_the_own_checkpoint_comes_first_then_the_newest_within_h_steps():
    known = state(9, checkpoint("a", 1), checkpoint("b", 8), checkpoint("c", 6))
    good = moments_of()
    own, _ = take(known, a=good)
    assert own == Moments(source="own", age_steps=8)
    borrowed, _ = take(state(9, checkpoint("b", 8), checkpoint("c", 6)), b=good)
    assert borrowed == Moments(source="borrowed", age_steps=1)
    zero, optimizer = take(state(9, checkpoint("b", 4)))
    assert zero == Moments(source="zero", age_steps=0) and not optimizer.state


def test_each_unusable_checkpoint_is_recorded_with_its_reason():
    not_finite = moments_of()
    name = next(key for key in not_finite if key.endswith("exp_avg"))
    not_finite[name] = np.full_like(not_finite[name], np.nan)
    known = state(
        9, checkpoint("a", 9), checkpoint("b", 9), checkpoint("c", 8), checkpoint("d", 7),
        checkpoint("e", 6),
    )  # fmt: skip
    blobs = {
        "a": BlobMissing("blob a is not there"),
        "b": StoreDenied("b's are withheld"),
        "c": moments_of(torch.optim.Adagrad),
        "d": not_finite,
        "e": moments_of(),
    }
    found, optimizer = take(known, **blobs)
    assert (found.source, found.age_steps) == ("borrowed", 3)
    assert optimizer.state
    reasons = [(entry.learner, entry.learner_step, entry.reason) for entry in found.passed_over]
    assert reasons[:3] == [
        ("a", 90, "blob a is not there"),
        ("b", 90, "b's are withheld"),
        ("c", 80, "moments of another kind of optimizer"),
    ]
    assert reasons[3][:2] == ("d", 70) and "exp_avg is not finite" in reasons[3][2]


def test_the_number_of_checkpoints_tried_is_bounded():
    names = [f"l{number}" for number in range(20)]
    known = state(1, *(checkpoint(name, 1) for name in names))
    found, optimizer = take(known, **{name: BlobMissing("gone") for name in names})
    assert (found.source, len(found.passed_over)) == ("zero", PASSED_OVER_MAX)
    assert not optimizer.state


def test_a_corrupt_own_checkpoint_is_logged_and_another_is_borrowed():
    cluster = MemoryCluster(inner_steps=1000, training=NO_CHECKPOINTS)
    with cluster.syncer():
        for name in "ba":
            loop = cluster.join(name)
            loop.train(3)
            assert loop.session.leave("preempted")
        store = cluster.backends.store
        (key,) = [key for key in store._blobs if "/checkpoint/a/" in key]
        store._blobs[key] = bytes(len(store._blobs[key]))
        with capture_logs() as lines:
            loop = cluster.join("a")
            loop.session.close()
    joined = cluster.events_of(LearnerJoined)[-1]
    assert isinstance(joined, LearnerJoined) and joined.moments.source == "borrowed"
    (passed,) = joined.moments.passed_over
    assert (passed.learner, passed.learner_step) == ("a", 3)
    assert key in passed.reason or "digest" in passed.reason
    assert loop.optimizer.state
    (line,) = [line for line in lines if line["event"] == "skipped an unusable checkpoint"]
    assert (line["of"], line["reason"]) == ("a", passed.reason)
    assert isinstance(passed, PassedOver)
