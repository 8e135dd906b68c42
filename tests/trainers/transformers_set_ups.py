"""Ways to set up the Trainer of transformers. An epoch has 5 batches unless one changes that."""

import torch
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_callback import ExportableState

from decodiloco.integrations.transformers import TransformersLearner
from tests.trainers.incarnation import PASSES, ROWS, metric_at, weights_of, write

EVALUATED = {"eval_strategy": "epoch", "metric_for_best_model": "loss"}
ARGUMENTS = {
    "cosine": {"lr_scheduler_type": "cosine", "warmup_steps": 4, "num_train_epochs": 6.5},
    "plateau": {
        **EVALUATED,
        "eval_strategy": "steps",
        "eval_steps": 1,
        "lr_scheduler_type": "reduce_lr_on_plateau",
        "lr_scheduler_kwargs": {"factor": 0.5, "patience": 3},
    },
    "accumulation": {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 3},
    "callbacks": {
        **EVALUATED,
        "eval_on_start": True,
        "num_train_epochs": 100,
        "save_strategy": "epoch",
        "load_best_model_at_end": True,
    },
    "stream": {"max_steps": 35},
    "saves": {"save_strategy": "steps", "save_steps": 1, "max_steps": 14},
    "tuned": {"auto_find_batch_size": True, "per_device_train_batch_size": 5},
    "scaler": {"optim": "adamw_torch_fused", "max_grad_norm": 0},
}


class Model(torch.nn.Linear):
    def forward(self, x, return_loss=True):
        if not self.training:
            return {"loss": torch.tensor(metric_at(self.step()))}
        loss = (super().forward(x / 20) - 1).square().mean() * self.see(x)
        return {"loss": loss - loss.detach() + 2}  # so the mean loss is known


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(ROWS)


class Average(TrainerCallback, ExportableState):
    def state(self):
        return {"args": {}, "attributes": {"average": torch.zeros(1000)}}


class Watch(TrainerCallback):
    def __init__(self, stop_at):
        self.stop_at, self.place, self.has_begun = stop_at, None, False

    def on_step_begin(self, args, state, control, model, **_):
        if not self.has_begun:
            write("start", weights=weights_of(model))
        self.has_begun = True

    def on_step_end(self, args, state, control, **_):
        write("step", step=state.global_step - 1, place=state.epoch)
        control.should_training_stop |= state.global_step == self.stop_at


def train(start):
    def see(batch):
        if start.set_up == "tuned" and len(batch) > 4:
            raise RuntimeError("CUDA out of memory.")
        state = [trainer.state.best_metric, stopping.early_stopping_patience_counter]
        start.record(model.step(), [trainer.optimizer], batch, state=state)
        return 1e38 if start.set_up == "scaler" and model.step() in (2, 3) else 1

    model, stopping = Model(4, 4), EarlyStoppingCallback(5)
    model.see, model.step = see, lambda: trainer.state.global_step
    given = {
        "per_device_train_batch_size": 4,
        "num_train_epochs": PASSES,
        "save_strategy": "no",
        **ARGUMENTS.get(start.set_up, {}),
    }
    quiet = {"report_to": "none", "use_cpu": True, "disable_tqdm": True}
    arguments = TrainingArguments(start.folder, learning_rate=start.rate, **given, **quiet)
    others = {"callbacks": [stopping], "average": [Average()]}.get(start.set_up, [])
    trainer = Trainer(
        model,
        arguments,
        train_dataset=Stream() if start.set_up == "stream" else ROWS,
        eval_dataset=ROWS[:1],
        callbacks=[Watch(start.stop_at), *others],
    )
    if start.set_up == "scaler":
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu", 8)  # `fp16` needs a GPU
    if start.config:
        trainer.add_callback(learner := TransformersLearner(trainer, start.config, "a"))
        learner.not_resumed.update(start.not_resumed)
    output = trainer.train(resume_from_checkpoint=start.checkpoint)
    write("end", weights=weights_of(model), loss=output.training_loss)
