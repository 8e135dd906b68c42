"""Trainer, Lightning, Accelerate and a plain loop as learners of one run, killed and restarted."""

import os
import signal
import tomllib
from itertools import count
from statistics import mean

import pytest

from streams.events import DeltaOffered, LearnerJoined, LearnerLeft, RunClosed
from tests.support.forked import decodiloco
from tests.tidy.repository import ROOT
from tests.trainers.observed import Example

pytestmark = pytest.mark.long
SAMPLES, SAMPLE_TOKENS = 96, 16


@pytest.fixture
def start(run, pipe):
    settings = tomllib.loads((ROOT / "examples/gpt2.toml").read_text())["run"]
    del settings["name"], settings["end"]
    run.configure(**settings, inner_steps=8)
    run.start_syncer()
    numbers = count()

    def start(kind, ranks=1):
        folder = run.folder / f"{kind}{next(numbers)}"
        return Example(pipe, folder, ranks, f"gpt2_{kind}.py", run.path, kind)

    yield start
    pipe.send(("kill",))


def wait_until(example, condition):
    while not (example.steps() and condition(example)):
        example.wait(code=None, seconds=0.2)


def kill_after_first_pass(run, example, kind):
    def has_offered(_):
        return any(each.learner_step > 12 for each in run.events_of(DeltaOffered, learner=kind))

    wait_until(example, has_offered)
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in example.pids:
            os.kill(pid, number)
    example.wait(-signal.SIGKILL)
    return example.steps()


def check_incarnations(run, kind, ranks, first, second):
    resumed_at = run.events_of(LearnerJoined, learner=kind)[1].learner_step
    [left], [closed] = run.events_of(LearnerLeft, learner=kind), run.events_of(RunClosed)
    steps = first[:resumed_at] + second
    samples = [sample for step in steps for sample in step["samples"]]
    print(kind, ranks, "killed", len(first), "resumed", resumed_at, len(steps), left.learner_step)
    assert resumed_at > 12 and {len(step["losses"]) for step in steps} == {4 * ranks}
    assert (left.learner_step, left.tokens_trained) == (len(steps), SAMPLE_TOKENS * len(samples))
    assert left.digest == closed.digest
    for lost, again in zip(first[resumed_at:], second, strict=False):
        assert (lost["samples"], lost["rate"]) == (again["samples"], again["rate"])
    passes = list(zip(*[iter(samples)] * SAMPLES, strict=False))
    assert len(set(passes)) == len(passes) > 1
    assert all(sorted(each) == list(range(SAMPLES)) for each in passes)
    rates = [step["rate"] for step in steps]
    assert rates == sorted(rates)
    for offer in run.events_of(DeltaOffered, learner=kind):
        assert offer.loss == pytest.approx(mean(steps[offer.learner_step - 1]["losses"]), rel=1e-4)


@pytest.mark.parametrize("ranks", [1, 2])
def test_each_trainer_counts_optimizer_steps_and_resumes_at_the_next_sample(run, start, ranks):
    kinds = ["transformers", "lightning", "accelerate", *(["loop"] if ranks == 1 else [])]
    killed = {kind: kill_after_first_pass(run, start(kind, ranks), kind) for kind in kinds}
    restarted = {kind: start(kind, ranks) for kind in kinds}
    for example in restarted.values():
        wait_until(example, lambda example: len(example.steps()) >= 12)
    assert decodiloco("close", run.path).returncode == 0

    for kind, example in restarted.items():
        example.wait()
        check_incarnations(run, kind, ranks, killed[kind], example.steps())
        late = start(kind)
        late.wait()
        assert late.steps() == []
    assert len({tuple(steps[0]["samples"]) for steps in killed.values()}) == len(kinds)


@pytest.mark.parametrize("kind", ["transformers", "lightning"])
def test_a_trainer_leaves_on_sigterm(run, start, kind):
    example = start(kind)
    wait_until(example, Example.steps)
    os.kill(example.pids[0], signal.SIGTERM)
    example.wait()

    while not (events := run.events_of(LearnerLeft)):
        assert run.syncers[0].poll() is None
    assert [(e.reason, e.learner_step) for e in events] == [("preempted", len(example.steps()))]
