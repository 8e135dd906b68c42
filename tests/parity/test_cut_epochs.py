"""Trainers whose script leaves its epochs early count as they do alone."""

from functools import partial

import pytest
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, IterableDataset

from tests.parity.test_trainers import ROWS, Net
from tests.parity.virtual import VirtualRun

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("error:decodiloco")]

BATCH, BATCHES, EPOCHS = 8, 23, 4  # with two batches in a step, an epoch's last step is short
EVERY_EPOCH = range(100)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ROWS)


def lightning(process, cut=EVERY_EPOCH, at=12, interval="step", split=True, **options):
    from lightning import LightningModule, Trainer

    from decodiloco.integrations.lightning import LightningLearner

    class Module(LightningModule):
        def on_train_batch_start(self, batch, batch_idx):
            return -1 if self.current_epoch in cut and batch_idx >= at else None

        def training_step(self, batch, batch_idx):
            rate = self.optimizers().param_groups[0]["lr"]
            seen["steps"].append((self.current_epoch, self.global_step, batch_idx, rate))
            return self.net(**batch)

        def validation_step(self, batch):
            seen["evaluated"].append(self.global_step)
            self.log("val_loss", self.net(**batch)["loss"])

        def configure_optimizers(self):
            optimizer = self.net.optimizer()
            scheduler = LambdaLR(optimizer, lambda count: 1 / (1 + count))
            return [optimizer], [{"scheduler": scheduler, "interval": interval}]

    module = Module()
    module.net = Net(process)
    seen = module.net.seen
    rows = Stream() if options.pop("is_stream", False) else ROWS[: BATCH * BATCHES]
    options = {"max_epochs": EPOCHS, "val_check_interval": 10, "logger": False, **options}
    options |= {"enable_checkpointing": False, "enable_progress_bar": False}
    options |= {"accumulate_grad_batches": 2, "num_sanity_val_steps": 0}
    trainer = Trainer(callbacks=[LightningLearner(split_batches=split)] * bool(process), **options)
    trainer.fit(module, DataLoader(rows, BATCH), DataLoader(ROWS[:1]))
    return seen["steps"], seen["evaluated"], trainer.global_step


def transformers(process, cut=EVERY_EPOCH, split=True, is_stream=False, **options):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from decodiloco.integrations.transformers import TransformersLearner

    class Cut(TrainerCallback):
        def on_step_end(self, args, state, control, optimizer, **given):
            seen["steps"].append((state.epoch, state.global_step, optimizer.param_groups[0]["lr"]))
            control.should_epoch_stop |= int(state.epoch) in cut and state.epoch % 1 >= 0.45

        def on_evaluate(self, args, state, *_, **given):
            seen["evaluated"].append(state.global_step)

    model = Net(process)
    seen = model.seen
    options |= {"per_device_train_batch_size": BATCH, "gradient_accumulation_steps": 2}
    options |= {"eval_strategy": "epoch", "save_strategy": "no", "num_train_epochs": EPOCHS}
    arguments = TrainingArguments(".", report_to="none", use_cpu=True, **options)
    data = {"train_dataset": Stream() if is_stream else ROWS[: BATCH * BATCHES]}
    data |= {"eval_dataset": ROWS[:1], "callbacks": [Cut()]}
    trainer = Trainer(model, arguments, optimizers=(model.optimizer(), None), **data)
    if process:
        trainer.add_callback(TransformersLearner(trainer, split_batches=split))
    trainer.train()
    return seen["steps"], seen["evaluated"], trainer.state.global_step


SCRIPTS = {
    "lightning": lightning,
    "lightning, some epochs": partial(lightning, cut=(0, 2), interval="epoch"),
    "lightning, within a step": partial(lightning, at=13, check_val_every_n_epoch=None),
    "lightning, max_steps": partial(lightning, max_epochs=-1, max_steps=33, interval="epoch"),
    "lightning, stream": partial(lightning, max_epochs=-1, max_steps=30, is_stream=True),
    "transformers": transformers,
    "transformers, some epochs": partial(transformers, cut=(0, 2)),
    "transformers, max_steps": partial(transformers, max_steps=30),
    "transformers, stream": partial(transformers, max_steps=30, is_stream=True),
}


@pytest.fixture(autouse=True)
def in_a_folder_of_its_own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("name", "learners"),
    [(name, 1) for name in SCRIPTS] + [(name, 2) for name in SCRIPTS if "stream" not in name],
)
def test_a_learner_has_the_epochs_steps_and_rates_of_the_script_alone(name, learners):
    steps, evaluated, last = SCRIPTS[name](None)
    if name in ("lightning, max_steps", "lightning, stream"):
        evaluated.append(last)  # Lightning validates the final model within an epoch too

    results = VirtualRun(learners).play(SCRIPTS[name]).results

    assert [*results.values()] == [(steps, evaluated, last)] * learners


@pytest.mark.parametrize("name", [*SCRIPTS])
def test_a_restarted_learner_goes_on_in_the_epoch_of_the_script_alone(name):
    steps, _, last = SCRIPTS[name](None)
    run = VirtualRun(1, inner_steps=2)
    run.scheduler.call_later(17, run.start("a", SCRIPTS[name]).kill)
    run.start("a", SCRIPTS[name], after_seconds=18)

    own_steps, _, own_last = run.play().results["a"]

    assert own_last == last
    assert 0 < len(own_steps) < len(steps) / 1.5
    for own, alone in zip(own_steps, steps[-len(own_steps) :], strict=True):
        assert own[0] == pytest.approx(alone[0], abs=1 / BATCHES)  # `state.epoch` goes by steps
        assert own[1:-1] == alone[1:-1]
        if "lightning" in name:  # alone, it also steps a scheduler for the batch that cuts an epoch
            assert 0 <= round(steps[0][-1] / alone[-1] - steps[0][-1] / own[-1]) <= own[0]
        else:
            assert own[-1] == pytest.approx(alone[-1])


@pytest.mark.parametrize("script", [lightning, transformers, SCRIPTS["lightning, stream"]])
def test_learners_that_divide_the_steps_are_warned(script):
    with pytest.warns(RuntimeWarning, match="leaves an epoch early"):
        VirtualRun(3).play(partial(script, split=False))
