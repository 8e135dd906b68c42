"""`trl_script.py OPTIONS`: DPO or GRPO as a launched learner. It records each trained batch."""

import json
import os
import random
import signal
import sys
import warnings

import torch
import trl
from datasets import Dataset
from peft import LoraConfig
from transformers import LlamaForCausalLM

import replay
from decodiloco.integrations.transformers import TransformersLearner
from streams.events import DeltaOffered
from tests.scripts.sorting import draw_rows
from tests.trainers.incarnation import weights_of, write

ROWS, BATCH, COMPLETION_MAX = 48, 4, 6


def reward(completions, **_):
    return [each.count("1") - 2.0 for each in completions]


def build(method, base, lora, is_stream, arguments):
    names = ("prompt", "chosen", "rejected")
    rows = [dict(zip(names, each, strict=True)) for each in draw_rows(ROWS, random.Random(0))]
    rows = Dataset.from_list(rows)
    given = {
        "train_dataset": rows.to_iterable_dataset() if is_stream else rows,
        "eval_dataset": rows.take(4),
        "peft_config": LoraConfig(target_modules="all-linear") if lora else None,
    }
    arguments = {
        "per_device_train_batch_size": BATCH,
        "learning_rate": 1e-3,
        "eval_strategy": "epoch",
        "save_strategy": "no",
        "gradient_checkpointing": False,
        "disable_tqdm": True,
        "use_cpu": True,
        "bf16": False,
    } | arguments
    if method == "dpo":
        return trl.DPOTrainer(base, args=trl.DPOConfig("out", **arguments), **given)
    if method == "distillation":
        config = trl.DistillationConfig("out", max_completion_length=COMPLETION_MAX, **arguments)
        return trl.DistillationTrainer(base, teacher_model=base, args=config, **given)
    sizes = {"num_generations": 2, "max_completion_length": COMPLETION_MAX}
    return trl.GRPOTrainer(base, reward, trl.GRPOConfig("out", **sizes, **arguments), **given)


def watch(trainer, config, learner, base, kill_from):
    compute_loss, initial = trainer.compute_loss, LlamaForCausalLM.from_pretrained(base)

    def watched(model, inputs, *args, **kwargs):
        if model.training:
            ids = inputs.get("prompt_ids", inputs.get("input_ids"))
            write(
                "batch",
                step=trainer.state.global_step,
                rows=[[token for token in row if token] for row in ids.tolist()],
                tokens=ids.numel(),
                completion_tokens=int(inputs["completion_mask"].sum()),
                seed=torch.initial_seed(),
                entropy=getattr(trainer, "entropy_coef", None),
                is_initial_reference=weights_of(getattr(trainer, "ref_model", None) or initial)
                == weights_of(initial),
            )
        if kill_from is not None and trainer.state.global_step >= kill_from:
            offers = [x.event for x in replay.open_tape(config) if type(x.event) is DeltaOffered]
            if any(each.learner == learner for each in offers):
                os.kill(os.getpid(), signal.SIGKILL)
        return compute_loss(model, inputs, *args, **kwargs)

    trainer.compute_loss = watched


def main(method, config, learner, base, arguments, **options):
    def show(message, *_):
        if str(message).startswith("decodiloco"):
            write("warning", text=str(message))

    warnings.showwarning = show
    os.environ.update(DECODILOCO_RUN=config, DECODILOCO_LEARNER=learner)
    trainer = build(method, base, options.get("lora"), options.get("is_stream"), arguments)
    watch(trainer, config, learner, base, options.get("kill_from"))
    own = (config, learner) if options.get("has_config") else ()
    trainer.add_callback(TransformersLearner(trainer, *own))
    trainer.train()
    write("end", logs=trainer.state.log_history)


if __name__ == "<run_path>":  # `observed.Example` runs it
    main(**json.loads(sys.argv[1]))
