"""The scripts of the stored runs. They use only the public API, and must not be changed.

Each takes a `Witness` and its learner's folder. Some use the API badly on purpose: what release 0.6
made of that is part of its runs.
"""

import torch
from torch.optim.lr_scheduler import LambdaLR, StepLR
from torch.utils.data import DataLoader

import decodiloco
from tests.golden.journals.witness import STEP_SIZE, Rows, Stream, draws

BATCH = 24  # rows of an optimizer step, in every script
STEPS = 160
EPOCHS = 4
EPOCH_STEPS = STEPS // EPOCHS


def falling(optimizer):
    return LambdaLR(optimizer, lambda step: 1 - step / (2 * STEPS))


def drawn_rows(count):
    return torch.randint(2**16, (count,))


def backward(model, labels):
    loss = model(labels)["loss"]
    loss.backward()
    return loss


def end_step(session, model, optimizer, loss, scheduler=None):
    model.see(session.progress, session.lr_factor, optimizer.param_groups[0]["lr"])
    optimizer.step()
    optimizer.zero_grad()
    if scheduler:
        scheduler.step()
    session.step(loss=loss)
    model.see(session.global_step, session.progress)


def evaluate(session, model):
    session.evaluate(model, None)


def evaluate_if_due(session, model):
    model.see(session.every(3), session.every(10))
    if session.every(17):
        evaluate(session, model)


def epochs_split(model, folder):
    """Its scheduler steps with the optimizer, which it does not declare."""
    optimizer = model.optimizer(momentum=0.5)
    scheduler = falling(optimizer)
    data = DataLoader(Rows(BATCH * EPOCH_STEPS - 5), BATCH, shuffle=True)
    given = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "data": data}
    session = decodiloco.join(**given, epochs=EPOCHS, split_batches=True)
    for epoch, loader in session.epochs():
        for index, batch in enumerate(loader):
            model.see(epoch, index, len(loader))
            end_step(session, model, optimizer, backward(model, **batch), scheduler)
            evaluate_if_due(session, model)


def epochs_accumulated(model, folder):
    """It skips a batch, and steps on each epoch's leftovers. A worker draws the rows' numbers."""
    optimizer = model.optimizer(torch.optim.AdamW, betas=(0.5, 0.75))
    scheduler = StepLR(optimizer, 1, 0.5)
    rows = Rows(BATCH * EPOCH_STEPS - BATCH // 3)
    data = DataLoader(rows, BATCH // 3, shuffle=True, num_workers=1, persistent_workers=True)
    given = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "data": data}
    session = decodiloco.join(**given, epochs=EPOCHS, split_batches=True, accumulation_steps=3)
    for epoch, loader in session.epochs():
        for index, batch in enumerate(loader):
            model.see(epoch, index, len(loader), epoch * len(loader))
            if index == 7:
                continue
            loss = backward(model, **batch)
            if (index + 1) % 3 == 0 or index + 1 == len(loader):
                end_step(session, model, optimizer, loss)
                evaluate_if_due(session, model)
        scheduler.step()


def epochs_divided(model, folder):
    """It declares its scheduler's interval, and leaves its second epoch early."""
    optimizer = model.optimizer()
    scheduler = falling(optimizer)
    data = DataLoader(Rows(BATCH * EPOCH_STEPS), BATCH, shuffle=True)
    given = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "data": data}
    session = decodiloco.join(**given, epochs=EPOCHS, scheduler_interval="step")
    for epoch, loader in session.epochs():
        for index, batch in enumerate(loader):
            model.see(epoch, index, len(loader))
            end_step(session, model, optimizer, backward(model, **batch), scheduler)
            evaluate_if_due(session, model)
            if (epoch, index) == (1, 5):
                break
        evaluate(session, model)


def stream_divided(model, folder):
    """Its steps take more than one pass over the stream."""
    optimizer = model.optimizer()
    scheduler = falling(optimizer)
    data = DataLoader(Stream(BATCH * EPOCH_STEPS), BATCH)
    given = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "data": data}
    session = decodiloco.join(**given, steps=STEPS)
    for epoch, loader in session.epochs():
        for index, batch in enumerate(loader):
            model.see(epoch, index)
            end_step(session, model, optimizer, backward(model, **batch), scheduler)
            evaluate_if_due(session, model)


def steps_stretched(model, folder):
    """It computes its learning rate from `global_step`."""
    optimizer = model.optimizer(momentum=0.5)
    given = {"model": model, "optimizer": optimizer, "split_batches": True}
    session = decodiloco.join(**given, steps=STEPS, tokens_per_step=BATCH)
    for step in session.steps():
        model.see(step)
        optimizer.param_groups[0]["lr"] = STEP_SIZE * (1 - session.global_step / (2 * STEPS))
        loss = backward(model, drawn_rows(session.batch_size(BATCH)))
        end_step(session, model, optimizer, loss)
        evaluate_if_due(session, model)


def steps_accumulated(model, folder):
    """It declares an accumulation that takes place within each number."""
    optimizer = model.optimizer(torch.optim.Adam, betas=(0.5, 0.75))
    scheduler = falling(optimizer)
    given = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "split_batches": True}
    stepping = {"accumulation_steps": 4, "scheduler_interval": "step"}
    session = decodiloco.join(**given, **stepping, steps=STEPS, tokens_per_step=BATCH)
    for step in session.steps():
        model.see(step)
        for _ in range(4):
            loss = backward(model, drawn_rows(session.batch_size(BATCH // 4)))
        end_step(session, model, optimizer, loss, scheduler)
        evaluate_if_due(session, model)


def steps_divided(model, folder):
    """It goes by round numbers instead of `every`, and skips one number."""
    optimizer = model.optimizer()
    session = decodiloco.join(model=model, optimizer=optimizer, steps=STEPS, tokens_per_step=BATCH)
    for step in session.steps():
        model.see(step)
        if step == 49:
            continue
        end_step(session, model, optimizer, backward(model, drawn_rows(BATCH)))
        if step % 50 == 0:
            evaluate(session, model)


def transformers_stretched(model, folder):
    train_transformers(model, folder, accumulated=3, split_batches=True)


def transformers_divided(model, folder):
    train_transformers(model, folder, accumulated=1, split_batches=False)


def train_transformers(model, folder, accumulated, split_batches):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from decodiloco.integrations.transformers import TransformersLearner

    def watch(event):
        def see(self, args, state, control, **given):
            model.see(event, state.global_step, state.max_steps, float(state.epoch or 0), draws())

        return see

    class Watch(TrainerCallback):
        on_epoch_begin = watch("epoch")
        on_step_begin = watch("begin")
        on_step_end = watch("end")
        on_log = watch("log")
        on_evaluate = watch("evaluate")
        on_save = watch("save")

    arguments = TrainingArguments(
        folder,
        per_device_train_batch_size=BATCH // accumulated,
        gradient_accumulation_steps=accumulated,
        num_train_epochs=EPOCHS,
        learning_rate=STEP_SIZE,
        warmup_steps=10,
        max_grad_norm=0,  # a norm depends on the CPU
        eval_strategy="steps",
        eval_steps=17,
        save_steps=50,
        save_only_model=True,
        logging_steps=7,
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    data = {"train_dataset": Rows(BATCH * EPOCH_STEPS - 9), "eval_dataset": Rows(1)}
    optimizers = model.optimizer(momentum=0.5), None
    trainer = Trainer(model, arguments, optimizers=optimizers, callbacks=[Watch()], **data)
    trainer.add_callback(TransformersLearner(trainer, split_batches=split_batches))
    trainer.train()


def lightning_stretched(model, folder):
    train_lightning(model, folder, accumulated=3, split_batches=True, interval="step")


def lightning_divided(model, folder):
    train_lightning(model, folder, accumulated=1, split_batches=False, interval="epoch")


def train_lightning(model, folder, accumulated, split_batches, interval):
    from lightning import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    from decodiloco.integrations.lightning import LightningLearner

    class Module(LightningModule):
        def training_step(self, batch, batch_idx):
            model.see(batch_idx, self.global_step, self.current_epoch, self.trainer.is_last_batch)
            return self.model(**batch)

        def validation_step(self, batch):
            model.see("validation", self.global_step, self.current_epoch)
            self.log("val_loss", self.model(**batch)["loss"])

        def on_save_checkpoint(self, checkpoint):
            model.see("save", self.global_step, self.current_epoch)

        def configure_optimizers(self):
            optimizer = model.optimizer(momentum=0.5)
            return [optimizer], [{"scheduler": falling(optimizer), "interval": interval}]

    module = Module()
    module.model = model
    saving = ModelCheckpoint(folder, every_n_train_steps=50, save_weights_only=True)
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=EPOCHS,
        accumulate_grad_batches=accumulated,
        val_check_interval=17 * accumulated,
        num_sanity_val_steps=0,
        callbacks=[saving, LightningLearner(split_batches=split_batches)],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    data = DataLoader(Rows(BATCH * EPOCH_STEPS - 9), BATCH // accumulated, shuffle=True)
    trainer.fit(module, data, DataLoader(Rows(1)))
