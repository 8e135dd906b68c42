"""What the generated scripts do not cover of a script's data, state and files."""

import logging
import warnings
from collections import deque
from copy import deepcopy
from functools import partial
from http import HTTPStatus
from itertools import islice
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.optim.swa_utils import SWALR, AveragedModel
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

import decodiloco
from decodiloco.health.script_differences import data_difference
from decodiloco.learner.checkpoint.registered import RegisteredState
from decodiloco.learner.tensors.masters import RegisteredCopies
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.session.data.data_fingerprint import data_fingerprint
from decodiloco.session.loops.handed_loader import EpochBatches
from decodiloco.session.weights.averages import AverageHorizon
from streams.events import EvaluationReported
from tests.parity.virtual import VirtualRun
from tests.scripts.generated.comparison import warnings_of


def played(learners, script):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        run = VirtualRun(learners).play(script)
    return run, warnings_of(run, caught)


def read_rows(make_loader, seed, process):
    torch.manual_seed(seed)
    session, seen = decodiloco.join(model=torch.nn.Linear(1, 1), data=make_loader(), steps=60), []
    for _, loader in session.epochs():
        for rows in loader:
            seen += rows.tolist()
            process.compute("step", 1)
            session.step(loss=1.0)
    return seen


def test_the_scripts_seed_decides_the_order():
    make = partial(DataLoader, range(60), shuffle=True)

    runs = [VirtualRun(1).play(partial(read_rows, make, seed)) for seed in (1, 1, 2)]

    assert runs[0].results == runs[1].results != runs[2].results


def test_a_sampler_of_ten_billion_indices_is_read_no_further_than_one_of_ten_thousand():
    drawn = {10**4: 0, 10**10: 0}

    class Counted(RandomSampler):
        def __iter__(self):
            for index in super().__iter__():
                drawn[len(self)] += 1
                yield index

    for size in drawn:
        make = partial(DataLoader, rows := range(10**9), 8, sampler=Counted(rows, True, size))
        run = VirtualRun(2, learners_min=2)  # or the first takes all rows for a moment
        a, b = run.play(partial(read_rows, make, 0)).results.values()
        assert not {*a} & {*b}

    assert drawn[10**10] <= drawn[10**4]


def test_a_loader_that_does_not_shuffle_gives_each_learner_runs_of_batches():
    run = VirtualRun(2).play(partial(read_rows, partial(DataLoader, range(240)), 0))

    assert [run.results[each][:16] for each in "ab"] == [[*range(16)], [*range(16, 32)]]


def test_a_fingerprint_shows_other_labels_but_not_rounding_augmentation_or_batch_size():
    x, y = torch.randn(100, 8), torch.arange(100)

    def difference(x_, y_, *size, **options):
        loaders = (
            DataLoader(TensorDataset(x, y)),
            DataLoader(TensorDataset(x_, y_), *size, **options),
        )
        return data_difference(*map(data_fingerprint, loaders))

    def augmented(samples):
        return samples[0][0] + torch.rand(()), samples[0][1]

    assert difference(x * 1.00001, y, 7) == difference(x, y, collate_fn=augmented) == ""
    assert difference(x, y + 1, collate_fn=augmented) == "labels"
    assert difference(x, y, shuffle=True) == "order"


def by_steps(process, draws=np.random, result=lambda _: 1.0, **options):
    np.random.seed(0)
    model, draws = torch.nn.Linear(1, 1), deepcopy(draws) if draws is not np.random else draws
    session, seen = decodiloco.join(model=model, steps=60, tokens_per_step=1, **options), []
    for _ in session.steps():
        seen.append(draws.random())
        process.compute("step", 1)
        session.step(loss=seen[-1])
        session.every(10)
    session.evaluate(result, process.machine.name)
    return seen


def test_learners_draw_apart_from_their_first_step():
    run, said = played(2, by_steps)

    assert not {*run.results["a"]} & {*run.results["b"]} and not said


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"draws": np.random.default_rng(0)}, "learner b repeats the batches that a began with"),
        ({"result": {"a": 0.79, "b": 2.26}.get}, "has validated"),
    ],
)
def test_the_host_names_equal_batches_and_losses_that_disagree(options, words):
    _, said = played(2, partial(by_steps, **options))

    assert words in said[-1]


def test_a_score_is_recorded_so_that_the_lowest_is_the_best():
    run, _ = played(1, partial(by_steps, result=lambda _: {"acc": 0.9}, greater_is_better=True))

    assert [each.loss for each in run.events_of(EvaluationReported)] == [-0.9]


def test_a_step_after_an_evaluation_counts_and_other_weights_are_not_reported_as_final():
    def script(process):
        model = torch.nn.ParameterList([torch.zeros(1)])
        session = decodiloco.join(model=model, steps=400, tokens_per_step=1)
        for step in session.steps():
            own = model[0].item()
            if is_first := (process.machine.name, step) == ("a", 1):
                assert session.evaluate(model[0].item) == model[0].item() == own
            if not merged and process.machine.name == "a" and session.clock.step > 2:
                merged.append(session.evaluate(model[0].item))
                assert merged == [model[0].item()] != [own]
            model[0].data += 1
            process.compute("step", 1)
            session.step(loss=1.0)
            assert not is_first or model[0].item() == own + 1
        model[0].data += 1
        session.evaluate(lambda: 7.0)
        session.close()

    run, merged = VirtualRun(2, learners_min=2), []  # so nothing is merged during the first steps
    run.start("a", script)
    run.start("b", script, 20)

    run.play()

    assert [each.loss for each in run.events_of(EvaluationReported)] == merged != []


def test_registered_objects_come_back_in_place_and_the_model_is_left_alone():
    fixed = {"log": logging.getLogger(), "kind": torch.nn.MSELoss, "mode": HTTPStatus.OK}

    def build(number):
        model = torch.nn.Linear(2, 2)
        stopper = SimpleNamespace(
            best=np.float64(number), past=deque([number] * number), **fixed, model=model
        )
        scaler = torch.amp.GradScaler("cpu", number)
        return model, {"swa": AveragedModel(model), "stopper": stopper, "scaler": scaler}

    (old_model, old), (model, new) = build(2), build(1)
    kept, weights = dict(new), model.weight.clone()

    RegisteredState(model, new).set_extra_state(RegisteredState(old_model, old).get_extra_state())

    assert kept["swa"].module.weight.equal(old_model.weight) and model.weight.equal(weights)
    assert kept["stopper"] == SimpleNamespace(best=2, past=deque([2, 2]), **fixed, model=model)
    assert kept["scaler"].get_scale() == 2


def test_an_optimizers_own_copy_moves_with_each_merge():
    model = torch.nn.ParameterList([torch.ones(2)])
    lookahead = SimpleNamespace(param_groups=[], slow=[torch.zeros(2)])
    copies = RegisteredCopies(UserModel(model, (lookahead,), registered={"slow": lookahead.slow}))

    with copies.following(model, overwrite=False):
        model[0].data += 5

    assert lookahead.slow[0].tolist() == [5, 5]


def test_a_plain_mean_is_not_corrected_for_divided_steps():
    swa = AveragedModel(model := torch.nn.ParameterList([torch.zeros(2)]))
    horizon = AverageHorizon(UserModel(model, (), registered={"swa": swa}))

    for _ in range(99):
        model[0].data += 1
        swa.update_parameters(model)
        horizon.correct(0.5, begins_epoch=False)

    assert swa.module[0].tolist() == pytest.approx([50, 50])


def test_an_average_beside_its_backup_is_shared_and_best_weights_are_not():
    weights = (model := torch.nn.Linear(2, 2)).state_dict()
    ema = SimpleNamespace(shadow=deepcopy(weights), stored=deepcopy(weights))
    state = {"ema": ema, "stopper": SimpleNamespace(best_weights=deepcopy(weights))}

    assert [*RegisteredState(model, state).averages()] == ["state/ema/0", "state/ema/1"]


def test_a_late_learners_average_begins_at_the_runs_weights_and_its_reference_stays():
    model = torch.nn.ParameterList([torch.zeros(1)])
    state = {"ema": deepcopy(model), "reference": deepcopy(model)}
    copies = RegisteredCopies(UserModel(model, (), registered=state))
    with copies.following(model, overwrite=True):
        model[0].data += 5

    state["ema"][0].data += 0.01
    copies.after_step()

    assert [each[0].item() for each in state.values()] == [5, 0]


def test_paths_that_were_put_into_the_state_after_the_join_come_back():
    model, path = torch.nn.Linear(1, 1), Path("epoch-3.pt")
    old = {"best": path, "top": [(0.5, path)], "files": {"last": path, path: 0.5}}
    new = {"best": None, "top": []}

    RegisteredState(model, new).set_extra_state(RegisteredState(model, old).get_extra_state())

    assert new == old


@pytest.mark.parametrize(
    ("best", "kind"), [(torch.nn.Linear(1, 1), "Linear"), ({("val", 1): 0.5}, "key of a dict")]
)
def test_state_that_cannot_be_rebuilt_is_named(best, kind):
    model = torch.nn.Linear(1, 1)
    stored = RegisteredState(model, {"best": best}).get_extra_state()

    with pytest.warns(RuntimeWarning, match=f"a {kind} in `state` cannot be rebuilt"):
        RegisteredState(model, {"best": None}).set_extra_state(stored)


def rates_of_counted_loops(has_swa):
    """The epoch and rate of each step, by learner. The rate halves in each epoch, and b is slow."""

    def script(process):
        optimizer = torch.optim.SGD((model := torch.nn.Linear(1, 1)).parameters(), 1)
        halving, rates = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5), []
        schedulers = [halving, SWALR(optimizer, 0.001)] if has_swa else [halving]
        loader = DataLoader(range(48))
        session = decodiloco.join(
            model=model, optimizer=optimizer, scheduler=schedulers, data=loader, epochs=3
        )
        for epoch, loader in session.epochs():
            batches = iter(loader)
            for _ in range(len(loader)):
                next(batches)
                process.compute("step", 1)
                rates.append((epoch, optimizer.param_groups[0]["lr"]))
                optimizer.step()
                session.step(loss=1.0)
            halving.step()
        return rates

    run = VirtualRun(2)
    run.start("a", script)
    run.start("b", script, 1, slowness=3)
    return run.play().results


def test_a_slow_learner_takes_the_runs_rate():
    rates = rates_of_counted_loops(has_swa=False)

    assert {*rates["a"]} == {(0, 1), (1, 0.5), (2, 0.25)}
    assert (0, 0.5) in rates["b"]


def test_a_slow_learner_does_not_begin_a_later_phase_of_the_schedule():
    rates = rates_of_counted_loops(has_swa=True)

    assert {rate for epoch, rate in rates["b"] if not epoch} == {1}


def until_the_last(loader):
    for index, batch in enumerate(loader):
        yield batch
        if index == len(loader) - 1:
            break


@pytest.mark.parametrize("read", [until_the_last, lambda loader: islice(loader, len(loader))])
def test_a_loop_that_stops_at_the_length_has_each_epoch_once_and_the_final_model(read):
    def script(process):
        session = decodiloco.join(model=torch.nn.Linear(1, 1), data=DataLoader(range(48)), epochs=4)
        numbers = []
        for number, loader in session.epochs():
            numbers.append(number)
            for _ in read(loader):
                process.compute("step", 1)
                session.step(loss=1.0)
        return numbers, session.finished

    assert [*VirtualRun(2).play(script).results.values()] == [([0, 1, 2, 3], True)] * 2


@pytest.mark.filterwarnings("ignore:.*compute schedules from")
def test_the_length_is_the_learners_for_a_mean_and_the_scripts_for_a_schedule():
    source = SimpleNamespace(batches_left=lambda: 40, is_evaluating=bool)
    loader, args = EpochBatches(range(100), source, 100, True), SimpleNamespace(epochs=3)
    optimizer = torch.optim.SGD([torch.zeros(1)], 1)

    for _ in range(100):  # Python changes instructions that run often
        steps = len(loader)
        count = len(loader)
        own = [80 / len(loader) * 20, len(range(len(loader))), 1600 / count]
        whole = [3 * len(loader), len(loader) * args.epochs, args.epochs * steps]
        two, three = 2, 3  # Python 3.13 loads two variables with one instruction
        batches = len(loader)
        own, whole = [*own, len(loader) + two * three - 6], [*whole, three * batches]
        assert (own, whole) == ([40] * 4, [300] * 4)
    assert torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: len(loader)).get_last_lr() == [
        100
    ]


def test_a_script_trains_without_the_launchers_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("DECODILOCO_STAGE_FILE", str(tmp_path / "missing" / "a.stage"))

    run, said = played(1, by_steps)

    assert len(run.results["a"]) >= 60 and not said
