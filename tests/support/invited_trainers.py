"""`python -m tests.support.invited_trainers KIND INVITATION MODEL`: trains until the run ends."""

import sys

import torch
from transformers import AutoModelForCausalLM

import decodiloco

LR = 5e-5  # as the others, or the run leaves its deltas out
ROWS = [{"input_ids": ids, "labels": ids} for ids in torch.arange(64).reshape(8, 8) % 7]


def own_loop(invitation, model):
    optimizer = torch.optim.AdamW(model.parameters(), LR)
    decodiloco.open_run(invitation, model, exist_ok=True)
    with decodiloco.join(invitation, None, model, optimizer) as session:
        while not session.finished:
            loss = model(**torch.utils.data.default_collate(ROWS)).loss
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            session.step(tokens=64, loss=loss.detach())


def transformers(invitation, model):
    from transformers import Trainer, TrainingArguments

    from decodiloco.integrations.transformers import TransformersLearner

    quiet = {"report_to": [], "disable_tqdm": True, "save_strategy": "no", "use_cpu": True}
    arguments = TrainingArguments(f"{invitation}.out", max_steps=10**6, **quiet)
    trainer = Trainer(model, arguments, train_dataset=ROWS)
    trainer.add_callback(TransformersLearner(trainer, invitation))
    trainer.train()


def lightning(invitation, model):
    from lightning import LightningModule, Trainer

    from decodiloco.integrations.lightning import LightningLearner

    class Module(LightningModule):
        def training_step(self, batch):
            return self.model(**batch).loss

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), LR)

    module, learner = Module(), LightningLearner(invitation, model=model)
    module.model = model.train()
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = Trainer(callbacks=[learner], max_epochs=-1, **quiet)
    trainer.fit(module, learner.batches(torch.utils.data.DataLoader(ROWS, 4)))


if __name__ == "__main__":
    kind, invitation, folder = sys.argv[1:]
    globals()[kind](invitation, AutoModelForCausalLM.from_pretrained(folder))
