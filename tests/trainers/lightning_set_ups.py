"""Ways to set up a Lightning trainer. An epoch has 5 batches unless the set-up changes that."""

import os
from collections import deque
from multiprocessing.reduction import ForkingPickler
from pathlib import Path

import lightning
import torch
from lightning.pytorch import callbacks
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.strategies import DDPStrategy, SingleDeviceStrategy
from lightning.pytorch.tuner import Tuner
from torch.optim import lr_scheduler as schedulers
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from decodiloco.integrations.lightning import LightningLearner
from tests.trainers.incarnation import PASSES, ROWS, metric_at, weights_of, write

QUIET = {"enable_progress_bar": False, "enable_model_summary": False, "accelerator": "cpu"}


class Counts(lightning.Callback):
    """Counts in hooks that a restart calls again, and resets itself when training starts."""

    def __init__(self):
        self.state = {}

    def on_train_start(self, *_):
        self.state = {"starts": 0, "last": deque(maxlen=2)}

    def count_start(self, *_):
        self.state["starts"] += 1

    def on_train_batch_end(self, trainer, *_):
        self.state["last"].append(trainer.global_step)

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


class Average(lightning.Callback):
    def __init__(self):
        self.average = None

    def on_train_start(self, *_):
        self.average = torch.zeros(1000)

    def state_dict(self):
        return {"average": self.average}


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ROWS)


class LoadsLate(SingleDeviceStrategy):
    restore_checkpoint_after_setup = True  # as ModelParallelStrategy, which needs GPUs


class Spawns(DDPStrategy):
    """The ranks meet in a file, because a TCP store would listen on every interface."""

    def setup_distributed(self):
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        store = f"file://{Path.cwd()}/store"
        torch.distributed.init_process_group("gloo", store, rank=self.local_rank, world_size=2)
        super().setup_distributed()


def loader_of_rank(slot):
    return DataLoader(ROWS, 2, sampler=DistributedSampler(ROWS))


class Module(lightning.LightningModule):
    def __init__(self, start, learner):
        super().__init__()
        self.layer, self.start, self.learner = torch.nn.Linear(4, 4), start, learner
        self.automatic_optimization = start.set_up != "manual"
        self.lr, self.batch_size = start.rate, 2 if start.set_up == "accumulation" else 4

    def train_dataloader(self):
        loader = DataLoader(ROWS, self.batch_size, shuffle=True)
        if self.start.set_up in ("stream", "to_the_end"):
            loader = DataLoader(Stream())
        if self.start.set_up == "spawn":
            return self.given
        return self.learner.batches(loader) if self.start.config else loader

    def val_dataloader(self):
        return DataLoader(ROWS[:1])

    def on_train_start(self):
        if self.learner in self.trainer.callbacks:
            write("start", weights=weights_of(self))

    def training_step(self, batch, index):
        trainer, step = self.trainer, self.global_step // len(self.trainer.optimizers)
        if self.learner in trainer.callbacks or not self.start.config:  # not for a tuner
            place = [self.current_epoch, index, trainer.accumulate_grad_batches]
            self.start.record(step, trainer.optimizers, batch["x"], place=place, state=self.state())
            trainer.should_stop |= step + 1 == self.start.stop_at
        loss = (self.layer(batch["x"] / 20) - 1).square().mean()
        if self.automatic_optimization:
            return loss * (1e38 if self.start.set_up == "scaler" and step in (2, 3) else 1)
        self.manual_backward(loss)
        for optimizer in self.optimizers():
            optimizer.step()
            optimizer.zero_grad()
        return loss

    def on_train_batch_end(self, *_):
        if not self.automatic_optimization:
            self.lr_schedulers().step()
            if self.trainer.is_last_batch:
                self.unknown_to_lightning.step(metric_at(self.global_step // 2))

    def validation_step(self, batch):
        self.log("metric", metric_at(self.global_step), batch_size=1)

    def state(self):
        found = []
        for each in self.trainer.callbacks:
            if isinstance(each, callbacks.EarlyStopping):
                found += [each.wait_count, float(each.best_score)]
            elif isinstance(each, callbacks.ModelCheckpoint) and each.monitor:
                found += [float(each.best_model_score or 0), len(each.best_k_models)]
            elif isinstance(each, Counts):
                found += [each.state["starts"], *each.state["last"]]
        return found

    def configure_optimizers(self):
        name = self.start.set_up
        if name == "manual":
            a, b = (torch.optim.AdamW([each], self.lr) for each in self.parameters())
            self.unknown_to_lightning = plateau(b)
            return [a, b], [schedulers.StepLR(a, 3, 0.5)]
        optimizer = torch.optim.AdamW(self.parameters(), self.lr, fused=name == "scaler")
        return [optimizer], schedules(name, optimizer, self.trainer)


def plateau(optimizer):
    return schedulers.ReduceLROnPlateau(optimizer, factor=0.5, patience=1)


def schedules(name, optimizer, trainer):
    def by_step(scheduler):
        return [{"scheduler": scheduler, "interval": "step"}]

    match name:
        case "plateau":
            return [{"scheduler": plateau(optimizer), "monitor": "metric"}]
        case "short_epochs" | "stream":
            return [schedulers.StepLR(optimizer, 1, 0.7)]
        case "sequential":
            parts = [
                schedulers.LinearLR(optimizer, total_iters=4),
                schedulers.CosineAnnealingLR(optimizer, 20),
                schedulers.MultiStepLR(optimizer, [3, 9]),
            ]
            sequence = schedulers.SequentialLR(optimizer, parts, [4, 22])
            decay = schedulers.ExponentialLR(optimizer, 0.9)
            return by_step(schedulers.ChainedScheduler([sequence, decay]))
        case "one_cycle":
            steps = trainer.estimated_stepping_batches
            return by_step(schedulers.OneCycleLR(optimizer, 0.01, total_steps=steps))
    return by_step(schedulers.ExponentialLR(optimizer, 0.9))


def options(start):
    saving = {"enable_checkpointing": True}
    match start.set_up:
        case "plateau":
            return {"val_check_interval": 3}
        case "short_epochs":
            return {"limit_train_batches": 3, "max_epochs": 11}
        case "stream":
            return {"limit_train_batches": 5}
        case "accumulation":
            return {"callbacks": [callbacks.GradientAccumulationScheduler({0: 2, 1: 3, 3: 1})]}
        case "callbacks":  # the logger gives each start a new folder
            counts = Counts()
            given = [
                counts,
                callbacks.LambdaCallback(on_train_epoch_start=counts.count_start),
                callbacks.EarlyStopping("metric", patience=5),
                callbacks.ModelCheckpoint(monitor="metric", save_top_k=3),
            ]
            logger = lightning.pytorch.loggers.CSVLogger(start.folder)
            return {"callbacks": given, "logger": logger, "max_epochs": 100, **saving}
        case "saves" | "loads_late":
            saver = callbacks.ModelCheckpoint(
                start.folder,
                every_n_train_steps=1,
                save_last=True,
                enable_version_counter=start.set_up == "saves",
            )
            strategy = LoadsLate() if start.set_up == "loads_late" else "auto"
            return {"callbacks": [saver], "strategy": strategy, "max_steps": 14, **saving}
        case "to_the_end":
            return {"max_epochs": -1, **saving}
        case "swa":
            return {"callbacks": [callbacks.StochasticWeightAveraging(0.01)]}
        case "ema":
            return {"callbacks": [callbacks.WeightAveraging()]}
        case "average":
            return {"callbacks": [Average()]}
        case "scaler":
            return {"plugins": MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", 8))}
        case "spawn":
            return {"strategy": Spawns(start_method="fork"), "devices": 2}
    return {}


def train(start):
    learner = LightningLearner(start.config, "a")
    learner.not_resumed.update(start.not_resumed)
    given = {"max_epochs": PASSES, "logger": False, "enable_checkpointing": False, **options(start)}
    given["callbacks"] = [learner] * bool(start.config) + given.get("callbacks", [])
    trainer = lightning.Trainer(default_root_dir=start.folder, **given, **QUIET)
    module = Module(start, learner)
    if start.set_up == "tuned":
        Tuner(trainer).scale_batch_size(module, init_val=2, max_trials=2, steps_per_trial=2)
        Tuner(trainer).lr_find(module, min_lr=1e-4, max_lr=1e-2, num_training=15)
    if start.set_up == "spawn":  # pickled as by `ddp_spawn`, then forked to save the imports
        module.given = learner.batches(loader_of_rank)
        trainer, module = ForkingPickler.loads(ForkingPickler.dumps((trainer, module)))
    trainer.fit(module, ckpt_path=start.checkpoint)
    saved = getattr(trainer.checkpoint_callback, "best_model_path", "")
    if start.set_up == "to_the_end":
        module.load_state_dict(trainer.strategy.load_checkpoint(Path(saved))["state_dict"])
    write("end", weights=weights_of(module))
