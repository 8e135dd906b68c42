"""Trainers that divide their batch have the gradients, evaluations and saves of one alone."""

from collections import defaultdict
from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader

from streams.events import EvaluationReported
from tests.parity.virtual import VirtualRun

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("error:decodiloco")]

BATCH, ACCUMULATED, STEPS = 4, 4, 120
ROWS = [{"labels": torch.ones(2, dtype=torch.long)}] * (BATCH * ACCUMULATED * STEPS // 2)


class Net(torch.nn.Module):
    """The mean loss has a gradient of 1. `kind` is how it is normalized."""

    def __init__(self, process, kind="mean"):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
        self.accepts_loss_kwargs = kind != "mean"
        self.seen, self._process, self._kind, self._rows = defaultdict(list), process, kind, 0

    def forward(self, labels, num_items_in_batch=None):
        self._rows += len(labels) * self.training
        count = num_items_in_batch if self._kind == "tokens" else labels.numel()
        return {"loss": (9 + self.weight * labels).sum() / count}

    def optimizer(self):
        optimizer = torch.optim.SGD(self.parameters(), 1e-4)
        optimizer.register_step_post_hook(self._after_step)
        return optimizer

    def _after_step(self, *_):
        self.seen["gradients"].append(round(self.weight.grad.item(), 4))
        self.seen["rows"].append(self._rows)
        if self._process:
            self._process.compute("step", self._rows / BATCH / ACCUMULATED)
        self._rows = 0


def transformers(kind, clip, folder, process, accumulated=ACCUMULATED, split_batches=True):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from decodiloco.integrations.transformers import TransformersLearner

    class Watch(TrainerCallback):
        def on_evaluate(self, args, state, *_, **given):
            model.seen["evaluated"].append(state.global_step)

        def on_epoch_begin(self, args, state, *_, **given):
            model.seen["epochs"].append("begun")

        def on_epoch_end(self, args, state, *_, **given):
            model.seen["epochs"].append("ended")

        def on_log(self, args, state, *_, logs, **given):
            model.seen["logged"] += [logs["loss"]] if "loss" in logs else []

    model, folder = Net(process, kind), folder / (process.machine.name if process else "alone")
    sizes = {"gradient_accumulation_steps": accumulated}
    sizes["per_device_train_batch_size"] = BATCH * ACCUMULATED // accumulated
    periods = {"eval_strategy": "steps", "eval_steps": 17, "save_steps": 50, "num_train_epochs": 2}
    options = {"max_grad_norm": clip, "logging_steps": 7, "report_to": "none", "use_cpu": True}
    arguments = TrainingArguments(folder, **sizes, **periods, **options)
    data = {"train_dataset": ROWS, "eval_dataset": ROWS[:1], "callbacks": [Watch()]}
    trainer = Trainer(model, arguments, optimizers=(model.optimizer(), None), **data)
    if process:
        trainer.add_callback(TransformersLearner(trainer, split_batches=split_batches))
    loss = trainer.train().training_loss
    return model.seen | {"saved": sorted(each.name for each in folder.iterdir()), "loss": loss}


def lightning(clip, folder, process, accumulated=ACCUMULATED, split_batches=True):
    from lightning import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    from decodiloco.integrations.lightning import LightningLearner

    class Module(LightningModule):
        def training_step(self, batch, batch_idx):
            self.net.seen["indices"].append(batch_idx % ACCUMULATED)
            return self.net(**batch)

        def validation_step(self, batch):
            self.net.seen["evaluated"].append(self.global_step)
            self.log("val_loss", self.net(**batch)["loss"])

        def configure_optimizers(self):
            return self.net.optimizer()

    module, folder = Module(), folder / (process.machine.name if process else "alone")
    module.net = Net(process)
    callbacks = [ModelCheckpoint(folder, "{step}", every_n_train_steps=17, save_top_k=-1)]
    callbacks += [LightningLearner(split_batches=split_batches)] if process else []
    options = {"accumulate_grad_batches": accumulated, "gradient_clip_val": clip, "logger": False}
    options |= {"num_sanity_val_steps": 0, "enable_progress_bar": False}
    options["val_check_interval"] = 30 * accumulated // ACCUMULATED
    trainer = Trainer(max_epochs=2, callbacks=callbacks, **options)
    loader = DataLoader(ROWS, BATCH * ACCUMULATED // accumulated)
    trainer.fit(module, loader, DataLoader(ROWS[:1]))
    return module.net.seen | {"saved": sorted(each.name for each in folder.iterdir())}


@pytest.mark.parametrize(
    ("kind", "clip", "learners"),
    [("mean", 0, 2), ("tokens", 0, 3), ("summed batches", 0, 3), ("tokens", 0.75, 6)],
)
def test_transformers(kind, clip, learners, tmp_path):
    script = partial(transformers, kind, clip, tmp_path)
    alone = script(None)

    for seen in VirtualRun(learners).play(script).results.values():
        assert {*seen["gradients"]} == {*alone["gradients"]}
        assert (seen["evaluated"], seen["saved"]) == (alone["evaluated"], alone["saved"])
        assert seen["logged"] == pytest.approx(alone["logged"], 0.01)
        assert seen["loss"] == pytest.approx(alone["loss"], 0.01)
        assert len(seen["rows"]) == pytest.approx(STEPS, 0.2)


@pytest.mark.parametrize(("clip", "learners"), [(None, 3), (0.75, 6)])
def test_lightning(clip, learners, tmp_path):
    script = partial(lightning, clip, tmp_path)
    alone = script(None)

    for seen in VirtualRun(learners).play(script).results.values():
        assert {*seen["gradients"]} == {*alone["gradients"]}
        assert seen["saved"] == alone["saved"]
        assert [each for each in seen["indices"] if each in (0, 3)] == [0, 3] * len(seen["rows"])
        assert seen["evaluated"] == pytest.approx(alone["evaluated"], abs=4)
        assert len(seen["rows"]) == pytest.approx(STEPS, 0.2)


@pytest.mark.parametrize("script", [partial(transformers, "mean", 0), partial(lightning, None)])
@pytest.mark.parametrize(("rows_max", "steps"), [(None, STEPS / 2), (4, 2 * STEPS)])
def test_a_trainer_with_fewer_or_more_steps_counts_the_scripts(script, rows_max, steps, tmp_path):
    script = partial(script, tmp_path, accumulated=1, split_batches=bool(rows_max))
    alone, run = script(None), VirtualRun(2)
    for slot, name in enumerate("ab"):
        run.start(name, script, slot, batch_size_max=rows_max)

    for seen in run.play().results.values():
        assert len(seen["rows"]) == pytest.approx(steps, 0.2)
        assert (seen["saved"], seen["epochs"]) == (alone["saved"], alone["epochs"])
        # Each comes once, and then that of the final model.
        expected = [*alone["evaluated"], STEPS][: len(seen["evaluated"])]
        assert len(expected) >= len(alone["evaluated"])
        assert seen["evaluated"] == pytest.approx(expected, abs=6)


def stopping_transformers(folder, process):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from decodiloco.integrations.transformers import TransformersLearner

    class Stop(TrainerCallback):
        def on_log(self, args, state, control, **given):
            model.seen["tracked"] += [state.global_step] * state.is_world_process_zero
            control.should_training_stop |= process.machine.name == "a"

    model = Net(process)
    arguments = TrainingArguments(folder, logging_steps=20, report_to="none", use_cpu=True)
    given = {"train_dataset": ROWS, "callbacks": [Stop()], "optimizers": (model.optimizer(), None)}
    trainer = Trainer(model, arguments, **given)
    trainer.add_callback(TransformersLearner(trainer, split_batches=True))
    trainer.train()
    return model


def stopping_lightning(folder, process):
    from lightning import LightningModule, Trainer
    from lightning.pytorch.loggers.logger import DummyLogger

    from decodiloco.integrations.lightning import LightningLearner

    class Tracker(DummyLogger):
        def log_metrics(self, metrics, step):
            module.net.seen["tracked"].append(step)

    class Module(LightningModule):
        def training_step(self, batch, batch_idx):
            self.log("index", float(batch_idx))
            self.trainer.should_stop |= (process.machine.name, batch_idx) == ("a", 19)
            return self.net(**batch)

        def configure_optimizers(self):
            return self.net.optimizer()

    module = Module()
    module.net = Net(process)
    options = {"enable_checkpointing": False, "enable_progress_bar": False, "log_every_n_steps": 1}
    callbacks = [LightningLearner(split_batches=True)]
    trainer = Trainer(max_epochs=3, callbacks=callbacks, logger=Tracker(), **options)
    trainer.fit(module, DataLoader(ROWS, 8))
    return module.net


@pytest.mark.parametrize("script", [stopping_transformers, stopping_lightning])
def test_the_main_trainer_alone_is_tracked_and_its_stop_ends_the_run(script, tmp_path):
    run = VirtualRun(2)
    run.launches["b"] = {"role": "sibling", "learner": "b"}

    a, b = map(run.play(partial(script, tmp_path)).results.get, "ab")

    assert a.weight.item() == b.weight.item() < 0
    assert len(a.seen["rows"]) == 20 and len(b.seen["rows"]) < 25
    assert a.seen["tracked"] and not b.seen["tracked"]


@pytest.mark.parametrize("kind", ["CSVLogger", "TensorBoardLogger"])
def test_a_lightning_sibling_opens_no_log_and_saves_into_its_own_folder(kind, tmp_path):
    from lightning.pytorch import LightningModule, Trainer, loggers

    from decodiloco.integrations.lightning import LightningLearner

    class Module(LightningModule):
        def training_step(self, batch, batch_idx):
            self.log("index", float(batch_idx))
            return self.net(**batch)

        def configure_optimizers(self):
            return self.net.optimizer()

    def script(process):
        module = Module()
        module.net = Net(process)
        options = {"logger": getattr(loggers, kind)(tmp_path), "enable_progress_bar": False}
        trainer = Trainer(max_epochs=1, callbacks=[LightningLearner(split_batches=True)], **options)
        trainer.fit(module, DataLoader(ROWS, 8))

    run = VirtualRun(2)
    run.launches["b"] = {"role": "sibling", "learner": "b"}

    run.play(script)

    logs = tmp_path / "lightning_logs"
    assert sorted(each.name for each in logs.iterdir()) == ["learner-b", "version_0"]
    assert [each.name for each in (logs / "learner-b").iterdir()] == ["checkpoints"]


def test_a_trainers_greater_is_better_metric_decides_as_a_score(tmp_path):
    from transformers import Trainer, TrainingArguments

    from decodiloco.integrations.transformers import TransformersLearner

    class Scoring(Trainer):
        def evaluation_loop(self, *args, **kwargs):
            output = super().evaluation_loop(*args, **kwargs)
            output.metrics["eval_f1"] = 0.75
            return output

    def script(process):
        model = Net(process)
        best = {"metric_for_best_model": "f1", "eval_strategy": "epoch", "save_strategy": "no"}
        arguments = TrainingArguments(tmp_path, report_to="none", use_cpu=True, **best)
        data = {"train_dataset": ROWS[:320], "eval_dataset": ROWS[:1]}
        trainer = Scoring(model, arguments, optimizers=(model.optimizer(), None), **data)
        trainer.add_callback(TransformersLearner(trainer))
        trainer.train()

    reports = VirtualRun(1).play(script).events_of(EvaluationReported)

    assert {(each.name, each.loss, each.is_score) for each in reports} == {("eval_f1", -0.75, True)}
