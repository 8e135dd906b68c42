"""What a script's results mean to the run, and what stays of its averages. In virtual time."""

import math
from collections import Counter
from functools import partial
from importlib import import_module
from itertools import count

import pytest
import torch
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

import decodiloco
from decodiloco.launch.scripts import ending_of
from decodiloco.process.launch import Launch
from decodiloco.session.weights.evaluations import NEEDS_GRADIENTS
from decodiloco.session.weights.validation_results import NAMES_MAX
from streams.errors import UsageError
from streams.events import (
    BuffersStored,
    EvaluationReported,
    LearnerLeft,
    MessageRefused,
    MetricReported,
    RunClosed,
)
from tests.parity.virtual import VirtualRun
from tests.scripts.test_as_alone import played

EPOCHS = 4


def script(after_epoch, process, after_loop=None, model=None, **options):
    """Its weight grows in each step. Both callbacks get the session."""
    model = torch.nn.Linear(1, 1) if model is None else model
    data = DataLoader(range(48))
    with decodiloco.join(model=model, data=data, epochs=EPOCHS, **options) as session:
        for _, loader in session.epochs():
            for _ in loader:
                model.weight.data += 2**-10
                process.compute("step", 1)
                session.step(loss=1.0)
            after_epoch(session)
        if after_loop is not None:
            after_loop(session)


def recorded(run):
    """The deciding results, and the others, each as a set of name and value."""
    deciding = {(each.name, each.loss) for each in run.events_of(EvaluationReported)}
    return deciding, {(each.name, each.value) for each in run.events_of(MetricReported)}


def by_names(session):
    session.evaluate_as("train", float, 1)
    session.evaluate_as("held_out", float, 2)


def by_keys(session):
    session.evaluate(lambda: {"train": 1, "held_out": torch.tensor(2), "text": "7", "all": [1]})


def by_reports(session):
    with session.merged_weights() as report:
        report(2, name="held_out")
        report(1, name="train")


@pytest.mark.parametrize("evaluate", [by_names, by_keys, by_reports])
def test_the_monitored_result_decides_and_the_others_are_recorded_too(evaluate):
    run, said = played(2, partial(script, evaluate, monitor="held_out"))

    assert (recorded(run), said) == (({("held_out", 2)}, {("train", 1)}), [])
    steps = [[x.step for x in run.events_of(kind)] for kind in (EvaluationReported, MetricReported)]
    assert sorted(steps[0]) == sorted(steps[1]) and steps[0][-1] == run.events_of(RunClosed)[0].step
    assert [each.reason for each in run.events_of(LearnerLeft)] == ["finished"] * 2


def test_only_the_deciding_score_is_negated():
    def evaluate(session):
        session.evaluate_as("val", lambda: {"f1": 0.5, "loss": 3})

    run, said = played(1, partial(script, evaluate, monitor="val/f1", greater_is_better=True))

    assert (recorded(run), said) == (({("val/f1", -0.5)}, {("val/loss", 3)}), [])
    assert all(each.is_score for each in run.events_of(EvaluationReported))


def test_without_monitor_the_unnamed_result_decides_even_if_it_comes_second():
    def evaluate(session):
        session.evaluate_as("train", float, 1)
        session.evaluate(float, 2)

    def test(session):
        session.evaluate_as("test", float, 3)

    run, said = played(1, partial(script, evaluate, after_loop=test))

    assert (recorded(run), said) == (({("", 2)}, {("train", 1), ("test", 3)}), [])


def test_a_dict_with_a_usual_key_needs_no_monitor():
    run, said = played(1, partial(script, lambda x: x.evaluate(dict, loss=1, val_loss=2)))

    assert (recorded(run), said) == (({("val_loss", 2)}, {("loss", 1)}), [])


def twice(session):
    session.evaluate(float, 1)
    session.evaluate(float, 2)


def two_usual_names(session):
    session.evaluate_as("loss", float, 1)
    session.evaluate_as("val_loss", float, 2)


def named_and_not(session):
    session.evaluate_as("f1", float, 1)
    session.evaluate(float, 2)


def too_many(session):
    session.evaluate(lambda: {"loss": 1} | {f"n{each}": 0 for each in range(NAMES_MAX + 1)})


@pytest.mark.parametrize(
    ("evaluate", "monitor", "deciding", "words"),
    [
        (twice, None, {("", 1)}, "gave 1 and 2. Only the first is recorded"),
        (two_usual_names, None, {("loss", 1)}, "of `loss` and `val_loss`, the first decides"),
        (by_names, None, set(), "pass one of these as monitor= to join: 'train', 'held_out'"),
        (by_names, "heldout", set(), "none is `heldout`"),
        (named_and_not, "f1", {("f1", 1)}, "a result without a name is not recorded"),
        (too_many, None, {("loss", 1)}, f"`n{NAMES_MAX}` is left out"),
    ],
)
def test_unclear_results_get_one_warning(evaluate, monitor, deciding, words):
    run, [said] = played(1, partial(script, evaluate, monitor=monitor))

    assert recorded(run)[0] == deciding and words in said


@pytest.mark.parametrize("is_random", [False, True])
def test_an_evaluation_that_is_repeated_after_the_loop_gets_no_warning(is_random):
    draw = count().__next__

    def evaluate(session):
        session.evaluate(draw if is_random else lambda: 1.0)

    run, said = played(1, partial(script, evaluate, after_loop=evaluate))

    assert len(run.events_of(EvaluationReported)) == EPOCHS and not said


def test_a_test_of_the_best_weights_gets_no_warning_if_those_are_the_final_ones():
    model = torch.nn.Linear(1, 1)

    def test(session):
        model.load_state_dict(model.state_dict())
        session.evaluate(float, 2)

    run, said = played(
        1, partial(script, lambda x: x.evaluate(float, 1), model=model, after_loop=test)
    )

    assert (recorded(run)[0], said) == ({("", 1)}, [])


def test_a_result_that_is_not_finite_is_left_out():
    run, said = played(1, partial(script, lambda x: x.evaluate(dict, loss=1, f1=math.nan)))

    assert recorded(run) == ({("loss", 1)}, set()) and "is nan, and is not recorded" in said[0]


def test_a_run_of_older_rules_gets_neither_names_nor_other_results(monkeypatch):
    monkeypatch.setattr(import_module("decodiloco.open_run"), "RULES_VERSION", 6)
    options = {"monitor": "held_out", "greater_is_better": True}

    run = VirtualRun(1, outer={"method": "isotropic"}).play(partial(script, by_names, **options))

    assert recorded(run) == ({("", -2)}, set()) and not run.events_of(MessageRefused)


@pytest.mark.parametrize("name", ["", "x" * 65, "two\nlines", float])
def test_a_name_that_cannot_be_recorded_is_refused_also_alone(name):
    join = partial(decodiloco.join, model=torch.nn.Linear(1, 1), steps=1, tokens_per_step=1)

    with pytest.raises(UsageError, match="the name of a result"):
        join(monitor=name)
    with pytest.raises(UsageError, match="the name of a result"):
        join().evaluate_as(name, float)


def test_alone_the_function_is_only_called():
    model = torch.nn.Linear(1, 1)
    session = decodiloco.join(model=model, steps=1, tokens_per_step=1)

    def modes(name):
        return name, model.training, torch.is_grad_enabled()

    assert session.evaluate(modes, name=1) == session.evaluate_as("x", modes, name=1) == (1, 1, 1)


@pytest.mark.parametrize("epochs", [2, EPOCHS])
def test_the_mode_of_an_evaluation_stays_once_no_training_follows(epochs):
    def modes(process):
        model, seen = torch.nn.Linear(1, 1), []
        with decodiloco.join(model=model, data=DataLoader(range(48)), epochs=EPOCHS) as session:
            for epoch, loader in session.epochs():
                for _ in loader:
                    seen.append(model.training)
                    process.compute("step", 1)
                    session.step(loss=1.0)
                session.evaluate(lambda: float(model.eval().training))
                if epoch + 1 == epochs:
                    break
            session.finish()
        return all(seen), model.training

    assert VirtualRun(1).play(modes).results == {"a": (True, False)}


def slope():
    """It fails in Python: an error of the autograd engine crashes a greenlet of virtual time."""
    y = 2 * torch.ones(1, requires_grad=True)
    y.register_hook(print)
    return y.item()


@pytest.mark.parametrize("needs_graph", [torch.Tensor.backward, torch.Tensor.retain_grad])
def test_other_errors_of_torch_for_a_missing_graph_are_known(needs_graph):
    with pytest.raises(RuntimeError, match=NEEDS_GRADIENTS):
        needs_graph(torch.ones(()))


def wrong_output():
    return [1.0].values()


@pytest.mark.parametrize(
    ("function", "kind", "line"),
    [(slope, UsageError, "@torch.enable_grad"), (wrong_output, AttributeError, "model.train")],
)
def test_a_function_that_works_only_alone_names_its_line_and_is_not_restarted(
    function, kind, line, tmp_path
):
    run = VirtualRun(1)
    run.launches["a"] = {"stage_file": str(tmp_path / "a.stage")}

    with pytest.raises(kind, match=line):
        run.play(partial(script, lambda session: session.evaluate(function)))

    assert ending_of(1, Launch(**run.launches["a"]).stages()) == "final"
    assert ending_of(1, Counter(steady=1)) == "interrupted"


def test_that_line_makes_it_work():
    run, said = played(1, partial(script, lambda x: x.evaluate(torch.enable_grad()(slope))))

    assert (recorded(run)[0], said) == ({("", 2)}, [])


def test_a_script_without_an_optimizer_goes_on_after_a_rejected_delta():
    model = torch.nn.Linear(1, 1)

    def spoil(session):
        model.weight.data += math.nan if session.global_step == 48 else 0

    run, _ = played(1, partial(script, spoil, model=model))

    assert run.events_of(RunClosed) and model.weight.isfinite()


def test_an_evaluation_without_a_result_stores_its_running_statistics():
    model = torch.nn.BatchNorm1d(1)

    run, _ = played(1, partial(script, lambda x: x.evaluate(lambda: None), model=model))

    assert len({each.step for each in run.events_of(BuffersStored)}) == EPOCHS


@pytest.mark.parametrize("learners", [1, 2])
def test_the_update_of_an_average_after_the_last_epoch_stays_and_is_the_same_in_all(learners):
    def averaging(process):
        swa = AveragedModel(model := torch.nn.Linear(1, 1))
        seen = []

        def update(session):
            swa.update_parameters(model)
            seen.append(model.weight.item())

        script(update, process, model=model, state={"swa": swa}, averages=["swa"])
        return int(swa.n_averaged), swa.module.weight.item(), seen

    first, *others = played(learners, averaging)[0].results.values()

    assert first[:2] == (EPOCHS, pytest.approx(sum(first[2]) / EPOCHS))
    assert [each[:2] for each in others] == [first[:2]] * (learners - 1)
