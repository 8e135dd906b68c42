"""A torchtitan 0.3 job as one learner. Arguments after the learner's id are torchtitan's:

torchrun --standalone --nproc-per-node 8 examples/torchtitan_trainer.py \\
    examples/torchtitan_trainer.toml a --module llama3 --config llama3_debugmodel

Give each learner its own --dataloader.dataset_path. Leave checkpoints and pipelining off.
Not run on GPUs. It was run with 0.3.0, the debug model and FSDP2 on two CPU ranks, with
--parallelism.spmd_backend partial_dtensor for torch 2.13, and with CPU replacements for
torchtitan's device calls, attention kernel and reduce op. Version 0.4 has another Trainer API.
"""

import sys
from itertools import islice

import torch.distributed as dist
from torchtitan.config import ConfigManager
from torchtitan.tools.logging import init_logger
from torchtitan.trainer import Trainer

import decodiloco


class Learner(Trainer):
    def train_in(self, config, learner):
        [model] = self.model_parts
        decodiloco.open_run(config, model, exist_ok=True)
        with decodiloco.join(config, learner, model, self.optimizers) as self.session:
            self.session.attach(self.optimizers)
            self.step = self.session.cursor or 0
            for _ in range(self.step):
                self.lr_schedulers.step()
            self.train()

    def batch_generator(self, batches):
        trained = self.step * self.gradient_accumulation_steps
        return super().batch_generator(islice(batches, trained, None))

    def forward_backward_step(self, *, labels, **others):
        loss = super().forward_backward_step(labels=labels, **others)
        # This is a fraction of the mean over all micro-batches and ranks. Some ranks share a batch.
        dims = self.parallel_dims
        shares = self.gradient_accumulation_steps * dims.world_size // dims.tp
        self.session.record(labels.numel() // (dims.tp * dims.cp), loss * shares, self.step)
        return loss

    def should_continue_training(self):
        return not self.session.finished and super().should_continue_training()


init_logger()
trainer = Learner(ConfigManager().parse_args(sys.argv[3:]))
try:
    trainer.train_in(*sys.argv[1:3])
finally:
    trainer.close()
dist.destroy_process_group()
