"""Runs the GPT-2 examples unchanged, and logs what their model and optimizer do.

They are forks of one process, because importing the libraries takes longer than the training.
"""

import gc
import importlib
import json
import multiprocessing
import os
import runpy
import sys

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook

from tests.tidy.repository import ROOT

LIBRARIES = (
    "transformers.models.gpt2.modeling_gpt2",
    "streams.nats.provision",
    "trl.trainer.dpo_trainer",
    "trl.trainer.grpo_trainer",
    "tests.trainers.lightning_set_ups",
    "tests.trainers.transformers_set_ups",
)


class Example:
    """The ranks of one incarnation. `pipe` leads to `serve`."""

    def __init__(self, pipe, folder, ranks, *argv):
        folder.mkdir()
        self._pipe, self._folder = pipe, folder
        self.pids = [self._call("start", folder, rank, ranks, argv) for rank in range(ranks)]

    def wait(self, code=0, seconds=120):
        """Code None asserts that it is still running."""
        codes = {self._call("wait", pid, seconds) for pid in self.pids}
        assert codes == {code}, (self._folder / "output").read_text()[-4000:]

    def steps(self):
        """For each optimizer step: its rate, and samples and losses of all ranks."""
        logs = [path.read_text().split("\n")[:-1] for path in sorted(self._folder.glob("*.jsonl"))]
        steps = [list(map(json.loads, lines)) for lines in zip(*logs, strict=False)]
        return [{key: [x for r in ranks for x in r[key]] for key in ranks[0]} for ranks in steps]

    def _call(self, *request):
        self._pipe.send(request)
        return self._pipe.recv()


def serve(pipe):
    os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1", CUDA_VISIBLE_DEVICES="")
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"  # or a CUDA build could not fork afterwards
    torch.set_num_threads(1)
    gc.disable()
    for name in LIBRARIES:
        importlib.import_module(name)
    gc.freeze()
    gc.enable()
    children = {}
    try:
        for verb, *arguments in iter(pipe.recv, None):
            if verb == "start":
                child = multiprocessing.get_context("fork").Process(target=_main, args=arguments)
                child.start()
                children[child.pid] = child
                pipe.send(child.pid)
            elif verb == "kill":
                while children:
                    children.popitem()[1].kill()
            else:
                pid, seconds = arguments
                children[pid].join(seconds)
                pipe.send(children[pid].exitcode)
    finally:
        for child in children.values():
            child.kill()


def _main(folder, rank, ranks, argv):
    os.chdir(folder)
    torch.seed()
    with (folder / "output").open("ab") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    if ranks > 1:
        os.environ.update(dict.fromkeys(("RANK", "LOCAL_RANK"), str(rank)))
        os.environ.update(dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(ranks)))
        os.environ.update(GLOO_SOCKET_IFNAME="lo", MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
        dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=ranks)
    _observe(folder / f"{rank}.jsonl")
    sys.path.insert(0, str(ROOT / "examples"))
    sys.argv = list(argv)
    runpy.run_path(str(ROOT / "examples" / argv[0]))


def _observe(path):
    samples, losses = [], []

    def after_forward(module, args, kwargs, output):
        if type(module).__name__ == "GPT2LMHeadModel":
            text, logits = kwargs["input_ids"], output.logits.detach()
            samples.extend(text[:, 0].tolist())
            losses.append(float(torch.nn.functional.cross_entropy(logits[:, :-1].mT, text[:, 1:])))

    def after_step(optimizer, *_):
        step = {"samples": samples, "losses": losses, "rate": [optimizer.param_groups[0]["lr"]]}
        with path.open("a") as log:
            log.write(json.dumps(step) + "\n")
        samples.clear()
        losses.clear()

    def before_step(optimizer, *_):
        """Puts `after_step` before the session's hook, so that the log is never behind the tape."""
        if not path.exists():
            optimizer.register_step_post_hook(after_step)

    torch.nn.modules.module.register_module_forward_hook(after_forward, with_kwargs=True)
    register_optimizer_step_pre_hook(before_step)
