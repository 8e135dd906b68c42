"""`decodiloco.algorithm` trains the same model as the product does with the same timing."""

import sys
from collections import defaultdict

import pytest
import torch
from safetensors.torch import load_file

from decodiloco import algorithm
from decodiloco.algorithm import H, Learner, P, Syncer, build_model, isotropic, nesterov
from decodiloco.config import RunConfig
from replay import open_tape, state_at
from streams.event_parts import Moments
from streams.events import DeltaOffered, FragmentMerged
from tests.algorithm import script
from tests.support.forked import decodiloco
from tests.support.stepped_run import SteppedRun

WARMUP = 30, 90  # so that a short run has all three phases
OPTIONS = {"plain_scale": 0.6, "warmup_start": WARMUP[0], "warmup_end": WARMUP[1]}
OUTER = {
    isotropic: {"method": "isotropic-warmup", "lr": 1.25, "options": OPTIONS},
    nesterov: {"method": "nesterov", "lr": 0.7},
}
PERIODS = {"a": 1, "b": 1, "c": 2}  # ticks per step


def retrained(tape, layout, outer_step):
    """The model that `algorithm` trains from scratch. The tape says only who did what when."""
    model = build_model(0)
    syncer = Syncer(model, outer_step, paper=outer_step is nesterov)
    fragments = [[each.name for each in layout.tensors_of(p)] for p in range(P)]
    learners = {name: Learner(model, fragments, seed=ord(name)) for name in PERIODS}
    timelines, deltas, merges = timelines_of(tape), {}, {}

    def advance(name):
        learner, (step, is_apply, p, number) = learners[name], timelines[name].pop(0)
        learner.train_until(step)
        if not is_apply:
            deltas[number] = learner.submit(p)
            return
        for version in range(learner.versions[p] + 1, number + 1):
            weights, taken = merges[p, version]
            learner.apply(p, weights, version, taken.get(name))

    for merge in (each.event for each in tape if isinstance(each.event, FragmentMerged)):
        taken = {}
        for position in merge.contributions:
            name = tape[position - 1].event.learner
            while position not in deltas:
                advance(name)
            taken[name] = deltas[position]
        syncer.merge(merge.fragment, list(taken.values()), merge.attendance)
        weights = {name: syncer.theta[name].clone() for name in fragments[merge.fragment]}
        merges[merge.fragment, merge.version] = weights, taken
    return model


def timelines_of(tape):
    """Each learner's deltas by position, and the versions that it applied, in its own order."""
    timelines = defaultdict(set)
    for envelope in tape:
        event = envelope.event
        if isinstance(event, DeltaOffered):
            entry = event.learner_step, False, event.fragment, envelope.position
            timelines[event.learner].add(entry)
        for each in (*getattr(event, "adopted", ()), *getattr(event, "held", ())):
            timelines[event.learner].add((each.learner_step, True, each.fragment, each.version))
    return {name: sorted(entries) for name, entries in timelines.items()}


def uneven_run(outer_step):
    """The product's learners, protocol and merges, without quantization and clipping.

    c is slower, and is often late. Once, no round opens for a while, so that deltas grow long.
    """
    rule = "mean" if outer_step is nesterov else "radial"
    settings = {
        "name": "trial",
        "fragments": P,
        "outer": OUTER[outer_step] | {"momentum": 0.5},
        "merge": {"norm_clip": "none", "embedding_rule": rule},
        "codecs": {"delta": "fp32"},
    }
    run = SteppedRun(RunConfig.model_validate(settings), build_model(0))
    trainers = {name: Learner(build_model(0), [], seed=ord(name)) for name in PERIODS}
    for name, each in trainers.items():
        run.cores.append(core := run.load(name, each.model, each.optimizer))
        assert run.admit(core.join_message("home", "test", Moments(source="zero", age_steps=0)))
    for tick in range(1, 6 * H):
        if tick % 5 == 0 and not 4 * H < tick < 5 * H:
            run.open_round()
        for core, (name, each) in zip(run.cores, trainers.items(), strict=True):
            if tick % PERIODS[name] == 0:
                each.train_until(each.time + 1)
                core.step(tokens=32, loss=1.0, cursor=b"", step_seconds=PERIODS[name])
        run.exchange()
        if tick == 35:  # c answers a tick later, so its delta is merged one version late
            run.close_windows()
        if tick % 15 in (0, 6, 10):
            run.merge()
        run.exchange()
    return run


def relative_errors(model, weights):
    """Each tensor's distance from `weights`, over the distance that training has moved it."""
    start = build_model(0).state_dict()
    return [
        float((ours - torch.tensor(weights[name])).norm() / (ours - start[name]).norm())
        for name, ours in model.state_dict().items()
    ]


@pytest.mark.long
@pytest.mark.parametrize("outer_step", OUTER)
def test_it_ends_with_the_weights_of_the_product(outer_step, monkeypatch):
    monkeypatch.setattr(algorithm, "WARMUP", WARMUP)
    run = uneven_run(outer_step)

    model = retrained(run.tape, run.opening.layout, outer_step)

    weights = {name: each for p in range(P) for name, each in run.merged(p).items()}
    assert max(relative_errors(model, weights)) < 1e-3
    merges = run.events_of(FragmentMerged)
    ages = {x.version - run.tape[n - 1].event.base_version for x in merges for n in x.contributions}
    assert ages == {1, 2} and {len(each.contributions) for each in merges} == {2, 3}


@pytest.mark.long
def test_it_ends_at_the_loss_of_real_processes_with_the_default_settings(tmp_path):
    folder, real = tmp_path / "run", build_model(0)
    options = ("--learners", 3, "--dir", folder, "--no-page", "--set", "end.merges=60")
    options += ("--set", f"inner_steps={H}", "--set", "training.decay_share=0")
    done = decodiloco("up", *options, "--", sys.executable, "-m", script.__name__, tmp_path)
    assert done.returncode == 0, done.stderr
    real.load_state_dict(load_file(tmp_path / "a.safetensors"))

    model = retrained(list(open_tape(folder)), state_at(folder).opening.layout, isotropic)

    ours, theirs = map(algorithm.validation_loss, (model, real))
    assert ours == pytest.approx(theirs, rel=0.02)


@pytest.mark.parametrize(
    ("delays", "length"),
    [
        pytest.param([0.25, 0.5], 0.5, id="everyone has answered"),
        pytest.param([0.25, 9.0], 1.25, id="at most one step of grace"),
        pytest.param([4.5, 9.0], 4.9, id="a part of the slack"),
        pytest.param([7.0, 9.0], 7.0, id="no slack"),
    ],
)
def test_a_window_lasts_until_its_quorum_and_its_grace(delays, length):
    assert algorithm.window_length(delays) == pytest.approx(length)


@pytest.mark.long
def test_the_example_beats_one_learner():
    assert algorithm.train(isotropic) < 0.97 * algorithm.train_alone()


def test_a_zero_gradient_stays_zero():
    zeros = torch.zeros(32, 32)

    assert algorithm.flatten(zeros, zeros, version=5, plain=1).equal(zeros)


def test_a_slow_network_leaves_time_for_fewer_merges(monkeypatch):
    monkeypatch.setattr(algorithm, "T", H)
    monkeypatch.setattr(algorithm, "SYNC_TIME", H)
    shapes = []

    algorithm.train(lambda gradient, *_: shapes.append(gradient.shape) or gradient)

    assert shapes == [each.shape for each in build_model(0).parameters()][::P]
