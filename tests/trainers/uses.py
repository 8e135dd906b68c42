"""`uses.py NAME [CONFIG]`: less usual uses of the callbacks, alone or launched. Each asserts."""

import os
import sys

import torch
from torch.utils.data import DataLoader

from decodiloco.integrations.lightning import LightningLearner
from tests.trainers.incarnation import ROWS

QUIET = {"enable_progress_bar": False, "enable_model_summary": False, "logger": False}


def module_of(package, seen):
    class Module(package.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 4)

        def training_step(self, batch):
            seen.append(batch["x"][0, 0].item())
            return self.layer(batch["x"] / 20).square().mean()

        def validation_step(self, batch):
            self.log("val_loss", self.layer(batch["x"] / 20).square().mean())

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    return Module()


def trainer_of(seen, **arguments):
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Linear):
        def forward(self, x, return_loss=True):
            seen.append(x[0, 0].item())
            return {"loss": super().forward(x / 20).square().mean()}

    given = TrainingArguments("out", report_to="none", use_cpu=True, **arguments)
    return Trainer(Model(4, 4), given, train_dataset=ROWS, eval_dataset=ROWS[:1])


def other_package():
    """Imported after the callback's module, and given the callback without a list."""
    import pytorch_lightning

    class ByKeywords(pytorch_lightning.callbacks.ModelCheckpoint):
        def on_validation_end(self, trainer, module):
            self._save_checkpoint(trainer, filepath="by-keyword.ckpt")

    learner, module = LightningLearner(), module_of(pytorch_lightning, [])
    module.configure_callbacks = ByKeywords
    trainer = pytorch_lightning.Trainer(max_epochs=2, callbacks=learner, **QUIET)
    trainer.fit(module, DataLoader(ROWS, shuffle=True), DataLoader(ROWS, 20))
    assert learner.session.finished and "lightning" not in sys.modules


def evaluated_at_start():
    from transformers import TrainerCallback

    from decodiloco.integrations.transformers import TransformersLearner

    class Bars(TrainerCallback):
        def on_step_end(self, *_, **given):
            bar = next(x.training_bar for x in handler.callbacks if hasattr(x, "training_bar"))
            places.append((bar.n, bar.total))

    options = {"eval_on_start": True, "eval_strategy": "epoch", "per_device_train_batch_size": 2}
    trainer, places = trainer_of([], disable_tqdm=False, **options), []
    handler = trainer.callback_handler
    trainer.add_callback(TransformersLearner(trainer))
    trainer.add_callback(Bars())
    samples, step = trainer.get_batch_samples, trainer.training_step  # a subclass may use keywords
    trainer.get_batch_samples = lambda x, n, on: samples(epoch_iterator=x, num_batches=n, device=on)
    trainer.training_step = lambda x, y, n: step(model=x, inputs=y, num_items_in_batch=n)
    trainer.train()
    assert {total for _, total in places} == {30} and places[-1] == (30, 30)
    assert places == sorted(places)


def own_data():
    import lightning

    from decodiloco.integrations.transformers import TransformersLearner

    def loader_of(slot):
        return DataLoader(ROWS[slot + 5 : slot + 7])

    trainer = trainer_of(seen := [], max_steps=3, save_strategy="no")
    trainer.add_callback(learner := TransformersLearner(trainer, data=loader_of))
    trainer.train()
    assert seen == [5, 6, 5] and learner.session.finished

    learner, module = LightningLearner(), module_of(lightning, seen := [])
    assert learner.batches(ROWS) is ROWS
    trainer = lightning.Trainer(max_epochs=2, callbacks=[learner], **QUIET)
    trainer.fit(module, learner.batches(loader_of))
    assert seen == [5, 6, 5, 6] and (learner.session.progress, learner.session.slot) == (1, 0)


if __name__ in ("__main__", "<run_path>"):  # `observed.Example` runs it under the second name
    if sys.argv[2:]:
        os.environ.update(DECODILOCO_RUN=sys.argv[2], DECODILOCO_LEARNER="a")
    globals()[sys.argv[1]]()
