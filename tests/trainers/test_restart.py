"""A restart under Lightning or transformers changes no rate, epoch, sample or callback."""

import json
import signal
from itertools import count
from pathlib import Path

import pytest
import torch

import decodiloco
from streams.events import DeltaOffered, FragmentMerged, LearnerJoined, LearnerLeft
from tests.support.forked import decodiloco as command
from tests.support.progress import Progress
from tests.trainers.observed import Example

pytestmark = pytest.mark.long
SCRIPT = str(Path(__file__).with_name("incarnation.py"))
TRAINERS = ["lightning", "transformers"]
SET_UPS = {
    "lightning": (
        "plateau short_epochs sequential one_cycle manual accumulation callbacks stream tuned"
    ),
    "transformers": "cosine plateau accumulation callbacks stream tuned",
}


class Records(list):
    def of(self, *kinds):
        return [each for each in self if each["kind"] in kinds]

    def steps(self, first=0, stop=10**6):
        return [each for each in self.of("batch", "step") if first <= each["step"] < stop]

    def texts(self, kind="warning"):
        return [each["text"] for each in self.of(kind)]

    def weights(self, kind):
        return self.of(kind)[0]["weights"]


class Starts:
    def __init__(self, run, pipe):
        self._run, self._pipe, self._numbers = run, pipe, count()
        self.folder = run.folder / "trainer"

    def new_run(self, **settings):
        """The learner opens it."""
        self._run.__exit__()
        window = {"step_seconds": 0.01, "upload_seconds": 0.01}
        self._run.configure(fragments=2, inner_steps=2, window=window, **settings)
        self._run.start_syncer()

    def train(self, trainer, set_up, **given):
        folder = self._run.folder / f"start{next(self._numbers)}"
        options = {"folder": str(self.folder), "config": self._run.path, **given}
        text = json.dumps({"trainer": trainer, "set_up": set_up, **options})
        Example(self._pipe, folder, 1, SCRIPT, text).wait(-signal.SIGKILL * ("kill_from" in given))
        return Records(map(json.loads, (folder / "records").read_text().splitlines()))

    def fork(self, *options):
        """Later starts are in the fork."""
        folder, name = self._run.folder / "back", f"{self._run.config.run.name}-back"
        forked = command("fork", self._run.path, "--name", name, "--dir", folder, *options)
        assert forked.returncode == 0, forked.stderr
        self._run.path = str(folder / "run.toml")
        self._run.start_syncer()

    def saved(self):
        return {path: path.read_bytes() for path in self.folder.rglob("*") if path.is_file()}

    def resumed(self, trainer, step):
        name = "last.ckpt" if trainer == "lightning" else f"checkpoint-{step}"
        return self.folder / name


@pytest.fixture
def starts(run, pipe):
    yield Starts(run, pipe)
    pipe.send(("kill",))


def without_samples(records):
    return [{**each, "samples": None} for each in records]


@pytest.mark.parametrize(
    ("trainer", "set_up"), [(key, name) for key in SET_UPS for name in SET_UPS[key].split()]
)
def test_a_kill_changes_no_rate_place_sample_or_state(run, starts, trainer, set_up):
    starts.new_run()
    whole = starts.train(trainer, set_up, folder=str(run.folder / "whole"))
    starts.new_run()

    parts = [starts.train(trainer, set_up, kill_from=9) for _ in range(2)]
    parts += [starts.train(trainer, set_up)]

    firsts = [part.steps()[0]["step"] for part in parts]
    print(trainer, set_up, "steps", whole.steps()[-1]["step"] + 1, "resumed at", firsts[1:])
    assert firsts[0] == 0 and 9 <= firsts[1] < firsts[2]
    assert firsts[2] == run.events_of(LearnerJoined)[-1].learner_step
    for part, first in zip(parts, firsts, strict=True):
        assert part.steps() == whole.steps(first)[: len(part.steps())]
        # transformers first tries a batch size that fails, which the warnings are right about.
        if (trainer, set_up) != ("transformers", "tuned"):
            assert [text for text in part.texts() if "checkpoint-" not in text] == []
    assert parts[-1].steps() == whole.steps(firsts[-1])
    if set_up == "callbacks":
        again = starts.train(trainer, set_up)
        assert again.steps() == [] and any("has stopped this" in text for text in again.texts())
    if set_up not in ("tuned", "stream"):
        alone = starts.train(trainer, set_up, config=None, folder=str(run.folder / "alone"))
        assert without_samples(whole.steps()) == without_samples(alone.steps())


@pytest.mark.parametrize(
    ("trainer", "set_up"), [*((each, "saves") for each in TRAINERS), ("lightning", "loads_late")]
)
def test_a_checkpoint_begins_a_run_and_never_replaces_its_weights(run, starts, trainer, set_up):
    alone = starts.train(trainer, set_up, config=None, folder=str(run.folder / "alone"))
    begun = starts.train(trainer, set_up, config=None, stop_at=7)
    old, kept = starts.resumed(trainer, 7), starts.saved()
    kept = {path: kept[path] for path in kept if old in (path, path.parent)}
    starts.new_run()

    first = starts.train(trainer, set_up, checkpoint=str(old), stop_at=9)
    older = starts.train(trainer, set_up, checkpoint=str(old), stop_at=10)
    ahead = run.folder / "alone" / starts.resumed(trainer, 14).name
    newer = starts.train(trainer, set_up, checkpoint=str(ahead))

    assert first.weights("start") == begun.weights("end") and first.texts() == []
    steps = first.steps() + older.steps() + newer.steps()
    assert without_samples(steps) == without_samples(alone.steps(7))
    assert newer.weights("start") != alone.weights("end")
    assert any("continues from the run's weights" in text for text in newer.texts())
    assert kept and kept.items() <= starts.saved().items()


@pytest.mark.parametrize(
    ("trainer", "set_up"), [("lightning", "one_cycle"), ("transformers", "cosine")]
)
def test_a_fork_that_skips_data_makes_up_the_steps_at_their_rates(run, starts, trainer, set_up):
    starts.new_run()
    whole = starts.train(trainer, set_up, folder=str(run.folder / "whole"))
    starts.new_run()
    starts.train(trainer, set_up, kill_from=12)
    read = run.events_of(DeltaOffered)[-1].learner_step
    assert run.events_of(FragmentMerged)[1:]

    starts.fork("--at-merge", 1, "--skip-data-until", "end")
    fork = starts.train(trainer, set_up)

    first = fork.steps()[0]["step"]
    samples = [[each["samples"] for each in records.of("batch")] for records in (whole, fork)]
    assert first < read and fork.texts() == []
    assert without_samples(fork.steps()) == without_samples(whole.steps(first))
    assert any(samples[1][:3] == samples[0][at : at + 3] for at in range(read, read + 5))


def test_transformers_keeps_checkpoints_of_steps_that_it_trains_again(starts):
    starts.train("transformers", "saves", config=None, stop_at=2)
    kept = starts.saved()
    starts.new_run()

    records = starts.train("transformers", "saves", stop_at=3)

    assert kept.items() < starts.saved().items()
    assert ["is from an earlier start and is kept" in text for text in records.texts()] == [
        True
    ] * 2


def test_transformers_never_loads_the_best_checkpoint_of_another_training(starts):
    starts.train("transformers", "callbacks", config=None)
    starts.new_run()

    records = starts.train("transformers", "callbacks")

    assert records.steps() == [] and "use another output_dir" in records.texts("refusal")[0]


@pytest.mark.parametrize(
    ("trainer", "set_up", "name"),
    [
        ("lightning", "swa", "StochasticWeightAveraging"),
        ("lightning", "ema", "WeightAveraging"),
        ("lightning", "average", "Average"),
        ("transformers", "average", "Average"),
    ],
)
def test_state_that_cannot_come_back_is_refused_by_name(starts, trainer, set_up, name):
    starts.new_run()

    refused = starts.train(trainer, set_up)
    allowed = starts.train(trainer, set_up, not_resumed=[name], stop_at=1)

    [refusal] = refused.texts("refusal")
    assert f"the state of {name} cannot be restored" in refusal and refused.steps() == []
    assert allowed.steps() and allowed.texts() == []


@pytest.mark.parametrize("trainer", TRAINERS)
def test_a_step_that_the_scaler_skips_in_a_fused_optimizer_is_not_reported(run, starts, trainer):
    starts.new_run()

    starts.train(trainer, "scaler", stop_at=6)

    assert [each.tokens_trained for each in left_events(run)] == [4 * 4]


def left_events(run):
    progress = Progress("the learner has left")
    while not (events := run.events_of(LearnerLeft)):
        progress.check(None)
        progress.pause(0.05)
    return events


@pytest.mark.parametrize("trainer", TRAINERS)
def test_a_cursor_of_a_released_version_continues_data_epochs_and_schedule(run, starts, trainer):
    starts.new_run()
    whole = starts.train(trainer, "plain", stop_at=13)
    starts.new_run()
    model = torch.nn.Linear(4, 4)
    model = torch.nn.ModuleDict({"layer": model}) if trainer == "lightning" else model
    optimizer = torch.optim.AdamW(model.parameters())
    decodiloco.open_run(run.path, model)
    with decodiloco.join(run.path, "a", model, optimizer) as session:
        session.step(4, 1.0, {"steps": 7, "data": (1, 2, 4, b"")})

    assert starts.train(trainer, "plain", stop_at=13).steps() == whole.steps(7)


def test_the_mean_loss_of_transformers_is_that_of_the_steps_since_the_restart(starts):
    starts.new_run()
    starts.train("transformers", "plain", stop_at=7)

    [end] = starts.train("transformers", "plain", stop_at=9).of("end")

    assert end["loss"] == pytest.approx(2)


def test_a_changed_rate_takes_effect_at_the_step_of_the_restart(starts):
    alone = starts.train("lightning", "plain", config=None, rate=0.02, stop_at=9)
    starts.new_run()
    starts.train("lightning", "plain", stop_at=7)

    changed = starts.train("lightning", "plain", rate=0.02, stop_at=9)

    assert without_samples(changed.steps()) == without_samples(alone.steps(7))
    assert ["before the restart" in text for text in changed.texts()] == [True]


def test_lightning_trains_and_resumes_in_spawned_processes(run, starts):
    starts.new_run()

    parts = [starts.train("lightning", "spawn", stop_at=step) for step in (7, 11)]

    places = [each["place"][:2] for part in parts for each in part.steps()]
    assert places == [list(divmod(step, 5)) for step in range(11)]
    assert left_events(run)[0].tokens_trained == 7 * 4


def test_the_last_checkpoint_of_lightning_has_the_final_weights(starts):
    starts.new_run(end={"steps": 4})

    saved = starts.train("lightning", "to_the_end")
    late = starts.train("lightning", "plain")

    assert late.steps() == [] and saved.weights("end") == late.weights("end")
