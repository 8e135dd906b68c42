"""The first four sentences of the contract, beside a real syncer in virtual time."""

import copy
import signal
import warnings
from contextlib import suppress
from functools import partial
from itertools import islice, pairwise

import pytest
import torch
from torch.utils.data import DataLoader

import decodiloco
from decodiloco.learner.checkpoint.registered import RegisteredState
from decodiloco.session.loops import released
from streams.errors import UsageError
from streams.events import EvaluationReported, FragmentMerged, LearnerLeft, RunClosed
from tests.parity.virtual import VirtualRun
from tests.scripts.generated.comparison import LOST_BEST, RESTART, warnings_of

BATCH = 12


class Script:
    """Each step moves its weights down. A whole batch takes a second."""

    def __init__(self, process, steps=120, schedule=None, model=None, **options):
        self.process, self.name = process, process.machine.name
        self.model = model or torch.nn.ParameterList([torch.ones(4)])
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.001)
        self.scheduler = schedule and schedule(self.optimizer)
        length = {} if "data" in options else {"steps": steps, "tokens_per_step": BATCH}
        options = {"split_batches": True, "scheduler": self.scheduler} | length | options
        self.session = decodiloco.join(model=self.model, optimizer=self.optimizer, **options)

    def train(self, rows=None, **more):
        self.process.compute("step", (rows or self.session.batch_size(BATCH)) / BATCH)
        for weights in self.model:
            weights.grad = torch.arange(1.0, len(weights) + 1)
        self.optimizer.step()
        if self.scheduler:
            self.scheduler.step()
        self.session.step(loss=1.0, **more)

    def weight(self):
        return self.model[0][0].item()


def said_in(run, script=None):
    run.launches = {name: {"role": "sibling"} for name in "bcd"}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        run.play(script)
    return warnings_of(run, caught)


def counting(process, **options):
    script, numbers, periodic = Script(process, **options), [], []
    for number in script.session.steps():
        assert number == script.session.global_step
        script.train()
        numbers.append(number)
        periodic += [script.session.global_step // 7] * script.session.every(7)
    script.session.close()
    return numbers, periodic, script.weight()


@pytest.mark.parametrize(("slowness", "quorum"), [(1, 2), (1.4, 1)])
def test_with_a_split_batch_each_learner_takes_each_step_once(slowness, quorum):
    run = VirtualRun(2, quorum=quorum)
    run.start("a", counting)
    run.start("b", counting, 1, slowness)

    assert said_in(run) == []

    assert run.results["a"] == run.results["b"]
    assert run.results["a"][:2] == ([*range(120)], [*range(1, 18)])
    assert [x.learner_step - x.idle_steps for x in run.events_of(LearnerLeft)] == [120, 120]
    assert not any(each.left_out for each in run.events_of(FragmentMerged))


def test_with_divided_steps_numbers_alternate_and_every_period_is_met_once():
    run = VirtualRun(2)

    assert said_in(run, partial(counting, split_batches=False)) == []

    for numbers, periodic, _ in run.results.values():
        assert all(new > old and (new - old) % 2 for old, new in pairwise(numbers))
        assert (numbers[-1], periodic) == (119, [*range(1, 18)])
        assert len(numbers) == pytest.approx(60, abs=5)


def test_a_restart_goes_on_counting_and_says_once_what_came_back():
    run = VirtualRun(1)
    run.scheduler.call_later(60, run.start("a", counting).kill)
    run.start("a", counting, 62)

    [said] = said_in(run)

    numbers = run.results["a"][0]
    assert RESTART in said
    assert 55 <= numbers[0] <= 60 and numbers == [*range(numbers[0], 120)]


def test_a_declared_scheduler_has_its_rate_from_a_late_learners_first_step():
    def script(process):
        decay = partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.99)
        own = Script(process, schedule=decay, scheduler_interval="step")
        for number in own.session.steps():
            assert own.scheduler.get_last_lr() == pytest.approx([0.001 * 0.99**number])
            assert (own.session.lr_factor, own.session.momentum_power) == (1, 1)
            own.train()

    run = VirtualRun(1, scale_optimizer=False)
    run.start("a", script)
    run.start("b", script, 50)

    assert said_in(run) == []


def by_epochs(look, process, **options):
    script = Script(process, data=DataLoader(range(20 * BATCH), BATCH), epochs=3, **options)
    seen = []
    for epoch, loader in script.session.epochs():
        batches = [script.train(len(batch)) or batch for batch in loader]
        seen.append(look(epoch, loader, batches))
    return seen


def lengths(epoch, loader, batches):
    return 1 * len(loader), len(loader) * (epoch - epoch + 1), len(loader), len(batches)


def test_a_split_batch_has_one_length_and_no_look_at_the_caller(monkeypatch):
    monkeypatch.delattr(released, "sys")

    assert said_in(run := VirtualRun(2), partial(by_epochs, lengths)) == []

    assert [*run.results.values()] == [[(20,) * 4] * 3] * 2


def test_a_length_that_is_guessed_for_divided_steps_is_named():
    [said] = said_in(VirtualRun(2), partial(by_epochs, lengths, split_batches=False))

    assert "compute schedules from session.global_step" in said


def test_a_mean_over_the_dataset_is_named():
    [said] = said_in(VirtualRun(2), partial(by_epochs, lambda _, loader, __: len(loader.dataset)))

    assert "only its part of loader.dataset" in said


def test_the_handed_loader_can_be_copied_and_assigned_to():
    def look(epoch, loader, batches):
        loader.collate_fn = lambda rows: tuple(torch.tensor(rows).split(1))
        return {*map(type, batches)}, type(copy.copy(loader))

    run = VirtualRun(1).play(partial(by_epochs, look))

    assert run.results["a"] == [({kind}, DataLoader) for kind in (torch.Tensor, tuple, tuple)]


def test_evaluations_between_two_merges_are_no_plateau():
    def script(process):
        own = Script(process, steps=40)
        return [own.train() or own.session.evaluate(own.weight) for _ in own.session.steps()]

    [said] = said_in(run := VirtualRun(1, inner_steps=10), script)

    assert len({*run.results["a"]}) == 40
    assert "evaluations come faster than merges" in said


def test_a_dead_syncer_is_no_reason_to_evaluate_less_often():
    run = VirtualRun(1, inner_steps=4, times={"lost_seconds": 60.0})

    def script(process):
        own = Script(process, steps=200)
        for step in own.session.steps():
            own.train()
            if step == 40:
                run.kill_syncer()
            if step == 100:
                run.start_syncer()
            if step % 10 == 0:
                own.session.evaluate(own.weight)

    said = said_in(run, script)

    evaluated = {report.global_step for report in run.events_of(EvaluationReported)}
    assert evaluated >= {31, 151} and not evaluated & {61, 71, 81, 91}
    assert not [text for text in said if "evaluations come faster" in text]


def test_a_model_with_untrained_fragments_is_not_measured_after_the_learners_own():
    def script(process):
        model = torch.nn.ParameterList([torch.ones(16) for _ in range(4)])
        own, losses = Script(process, steps=48, model=model), []
        for number in own.session.steps():
            own.train()
            if number in (2, 14):
                losses.append(own.session.evaluate(lambda: torch.cat([*model]).max().item()))
        return losses

    first, second = VirtualRun(1, inner_steps=24).play(script).results["a"]

    assert second < first < 1


def stopping(process, stops, after=lambda script: script.session.is_main):
    script = Script(process)
    for number in script.session.steps():
        script.train()
        script.session.every(1)
        if number >= stops.get(script.name, 120):
            break
    after(script)
    return script.session.finished, script.weight()


def steps_of(run):
    return run.events_of(RunClosed)[0].tokens / BATCH


@pytest.mark.parametrize(
    ("stops", "steps"), [({"a": 30}, 30), ({"b": 30}, 120), ({"a": 50, "b": 30}, 50)]
)
def test_the_main_learners_break_ends_the_run_and_all_get_its_final_model(stops, steps):
    assert said_in(run := VirtualRun(2), partial(stopping, stops=stops)) == []

    assert run.results["a"] == run.results["b"] and run.results["a"][0]
    assert steps_of(run) == pytest.approx(steps, abs=8)


@pytest.mark.parametrize("cause", ["signal", "exception", "leave"])
def test_other_ways_out_of_the_loop_do_not_end_the_run(cause):
    def script(process):
        own = Script(process)
        with suppress(KeyError), own.session as session:
            try:
                for number in session.steps():
                    own.train(leave="asked" if (number, cause) == (30, "leave") else None)
                    if (number, cause) == (30, "exception"):
                        raise KeyError
                    if number == 30:
                        run.signals["a"] += [signal.SIGUSR1] * (cause == "signal")
                        break
            finally:
                assert session.is_main and not session.finished

    run = VirtualRun(2)
    run.start("a", script)
    run.start("b", counting, 1)

    said_in(run)

    assert steps_of(run) == pytest.approx(120, abs=8)


def test_weights_that_are_loaded_after_a_break_are_measured_and_kept_but_not_merged():
    def load(script):
        if script.name == "a":
            script.model[0].data.fill_(7)
            assert script.session.evaluate(script.weight) == 7

    assert said_in(run := VirtualRun(2), partial(stopping, stops={"a": 30}, after=load)) == []

    assert run.results["a"] == (True, 7) and 0 < run.results["b"][1] < 1
    assert run.events_of(EvaluationReported) == []


def test_weights_that_are_loaded_within_the_loop_are_measured():
    def script(process):
        own = Script(process, steps=20)
        for number in own.session.steps():
            own.train()
            if number == 15:
                kept = copy.deepcopy(own.model.state_dict())
                own.model.load_state_dict({"0": torch.full((4,), 7.0)})
                assert own.session.evaluate(own.weight) == 7
                own.model.load_state_dict(kept)

    [said] = said_in(VirtualRun(1), script)

    assert "not recorded" in said


def test_a_second_loop_after_the_end_of_training_is_refused():
    def again(script):
        script.session.finish()
        next(script.session.steps())

    with pytest.raises(UsageError, match="use one loop"):
        VirtualRun(1).play(partial(stopping, stops={"a": 10}, after=again))


@pytest.mark.parametrize(("at", "stops"), [(40, {"b": 20}), (100, {})])
def test_a_main_learner_that_pauses_makes_its_last_step_although_the_other_has_ended(at, stops):
    def pausing(process):
        own = Script(process)
        for number in own.session.steps():
            process.compute("step", 40 * (number == at))
            own.train()
        return number

    run = VirtualRun(2)
    run.start("a", pausing)
    run.start("b", partial(stopping, stops=stops), 1)

    said_in(run)

    assert run.results["a"] == 119 and steps_of(run) > 108


@pytest.mark.parametrize("returns", [True, False])
def test_a_sibling_that_has_stopped_does_not_end_the_run_of_a_killed_main_learner(returns):
    run = VirtualRun(2)
    run.scheduler.call_later(30, run.start("a", counting).kill)
    run.start("b", partial(stopping, stops={"b": 20}), 1)
    if returns:
        run.start("a", counting, 60)

    said_in(run)

    assert run.results["b"][0] == returns == bool(run.events_of(RunClosed))
    assert not returns or steps_of(run) > 108


@pytest.mark.parametrize(("stepped", "steps"), [((3, 7), 12), ((3, 7, 9), 18)])
def test_leftovers_of_an_accumulation_count_as_they_do_alone(stepped, steps):
    def script(process):
        decay = partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.9)
        given = {"schedule": decay, "scheduler_interval": "step", "accumulation_steps": 4}
        own, seen = Script(process, data=DataLoader(range(10)), epochs=6, **given), []
        for _, loader in own.session.epochs():
            for _ in (index for index, _ in enumerate(loader) if index in stepped):
                own.train(BATCH)
                seen.append(
                    (own.session.global_step, own.scheduler.last_epoch, own.session.every(3))
                )
        return seen

    expected = [(step, step, step % 3 == 0) for step in range(1, steps + 1)]
    assert VirtualRun(1).play(script).results["a"] == expected


def test_epochs_that_are_cut_short_do_not_repeat_after_a_restart():
    def script(process):
        own = Script(process, data=DataLoader(range(100)), epochs=4)
        for epoch, loader in own.session.epochs():
            epochs.append(epoch)
            for _ in islice(loader, 15):
                own.train(BATCH)

    run, epochs = VirtualRun(1), []
    run.scheduler.call_later(44, run.start("a", script).kill)
    run.start("a", script, 46)

    said_in(run)

    assert epochs == [0, 1, 2, 2, 3]


def test_weights_that_are_clamped_after_each_step_are_not_taken_for_loaded_ones():
    def script(process):
        own = Script(process, steps=30)
        for _ in own.session.steps():
            own.train()
            own.model[0].detach().clamp_(0, 1)
            if own.session.every(10):
                own.session.evaluate(own.weight)

    assert said_in(VirtualRun(1), script) == []


def test_a_model_that_is_cast_after_a_break_is_left_alone():
    def cast(script):
        return script.model.half() and script.session.is_main

    [said] = said_in(VirtualRun(1), partial(stopping, stops={"a": 10}, after=cast))

    assert "call session.finish() first" in said


def test_a_loop_that_reads_its_whole_epoch_first_is_refused():
    def script(process):
        own = Script(process, data=DataLoader(range(20)), epochs=1)
        return [own.train(1) for _, loader in own.session.epochs() for _ in list(loader)]

    with pytest.raises(UsageError, match="read so far ahead"):
        VirtualRun(1).play(script)


def test_a_best_result_that_a_kill_has_cost_is_named():
    def script(loss, process):
        own = Script(process, steps=40, state=(state := {"best": 9.0}))
        for _ in own.session.steps():
            own.train()
            if own.session.every(20):
                state["best"] = min(state["best"], own.session.evaluate(float, loss))
                process.compute("step", 10)  # it saves its model
        own.session.close()

    run = VirtualRun(1)
    run.scheduler.call_later(25, run.start("a", partial(script, 1)).kill)
    run.start("a", partial(script, 2), 27)

    assert any(LOST_BEST in each for each in said_in(run))


def test_only_declared_averages_are_shared():
    model = torch.nn.Linear(2, 2)
    state = {"top": copy.deepcopy(model), "best_ema": copy.deepcopy(model), "loss": 1.0}

    assert [*RegisteredState(model, state, ["best_ema"]).copies()] == ["best_ema"]
    with pytest.raises(UsageError, match="`averages` names 'loss'"):
        RegisteredState(model, state, ["loss"])
