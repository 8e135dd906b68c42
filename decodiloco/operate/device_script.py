"""The processes of `decodiloco doctor --device`, the only ones that use a GPU.

    python -m decodiloco.operate.device_script FOLDER CHECK DEVICE

Each leaves a file in the folder: its `.result`, or its `.error`; if it hangs, its `.stack`.
"""

from __future__ import annotations

import faulthandler
import json
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decodiloco.config import AdoptionConfig
from decodiloco.config.times import DEVICE_CHECK_SECONDS_MAX
from decodiloco.errors import DeviceFailed, Disagreement
from decodiloco.fragments.part import local_tensor
from decodiloco.learner.checkpoint.inner_state import fingerprint
from decodiloco.learner.device_link import PINNING_ADVICE, DeviceLink, first_line, synchronize
from decodiloco.learner.pinned import PinnedPool
from decodiloco.learner.ranks.sharding import SHARD_ELEMENTS_MIN
from decodiloco.learner.tensors.anchors import Anchors
from decodiloco.process.launch import Launch
from decodiloco.session.join import join
from decodiloco.training.devices import build_advice, choose_precision, usable_device
from decodiloco.training.ranks import Ranks

DEVICE_STEP_SECONDS = 0.03  # for merges to keep up in `doctor --device`; then: the next step
DEVICE_KILL_PAUSE_SECONDS = 1.0  # for a checkpoint in `doctor --device`; then: the kill
COPIED_ELEMENTS = 2**24
ADOPTIONS = 4
QUEUED_KERNELS = 16  # before each copy, so that the device lags behind the host
LAYERS = 4
WIDTH = 64
BATCH = 64
LEARNER_STEPS = 120
KILLED_STEP = 48
LOSS_SHARE_MAX = 0.01  # of the initial loss: so far may a run end above plain training


def check_copies(device: torch.device) -> str:
    """Checks that copies between a busy device and the host are exact, and measures their rate.

    As a learner does, it copies a tensor to the host and applies a merged one (`adopt`), while
    kernels are still queued. The only tensor has the name "". Returns a line for the report, and
    raises Disagreement if a copy differs.
    """
    link = DeviceLink(device)
    for dtype in (torch.bfloat16, torch.float32):
        # Values below 127 stay exact in bfloat16 through all additions.
        first = (torch.arange(COPIED_ELEMENTS, dtype=torch.int32) % 127).to(dtype)
        anchors = Anchors(AdoptionConfig(carry=True), link)
        live = {"": first.to(device, copy=True)}
        anchors.load(live, 0, link.to_host(live))
        copies = []
        for step in range(ADOPTIONS):
            for _ in range(QUEUED_KERNELS):
                live[""].add_(1)
            copies.append(anchors.copy(live, 0, step))
            anchors.adopt(live, 0, link.to_host({"": live[""] + 1}), step)
        for step, copy in enumerate(copies, 1):
            _, copied = copy.flat("")
            # Each step has added 1 for each kernel and 1 by its merge, which follows the copy.
            if not torch.equal(copied, first + (QUEUED_KERNELS + 1) * step - 1):
                raise Disagreement(f"a copy in {dtype} has other values than on the CPU")
    host = copies[0].live

    def gigabytes_per_second(move: Callable[[], object]) -> float:
        synchronize(device)
        begun_seconds = time.perf_counter()
        move()
        synchronize(device)
        return first.nbytes / 1e9 / (time.perf_counter() - begun_seconds)

    to_host = gigabytes_per_second(lambda: link.fill(host, live))
    back = gigabytes_per_second(lambda: live[""].copy_(link.to_device(host)[""]))
    name = ""
    properties_of = getattr(torch.get_device_module(device), "get_device_properties", None)
    if properties_of:
        properties = properties_of(device)
        name = f"{properties.name}, {properties.total_memory / 1e9:.0f} GB; "
    how = "in the background" if link.is_async else "on the training thread"
    return f"{name}exact; {to_host:.1f} GB/s to the host and {back:.1f} GB/s back, {how}"


def check_pinning(needs: dict[str, list[int]]) -> str:
    """Pins host memory of all these sizes at once. Raises DeviceFailed if that is refused."""
    pool = PinnedPool()
    held = []
    texts = []
    for purpose, sizes in needs.items():
        texts.append(f"{sum(sizes) / 1e9:.2f} GB for {purpose}")
        try:
            held.append(pool.allocate(sizes))
        except RuntimeError as error:
            raise DeviceFailed(
                f"cannot pin {' and '.join(texts)} ({first_line(error)}). Training works, but "
                f"pauses for copies; for full speed, {PINNING_ADVICE}"
            ) from None
    return " and ".join(texts)


class _Regression(nn.Module):
    """Each output learns the sum of the inputs, but never sees the first. Returns the loss."""

    def __init__(self, ranks: int) -> None:
        super().__init__()
        rows = ranks * SHARD_ELEMENTS_MIN // WIDTH + 1  # replicas divide it, and a row is left over
        self.layers = nn.ModuleList(nn.Linear(WIDTH, rows) for _ in range(LAYERS))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        outputs = torch.stack([layer(inputs[:, 1:]) for layer in self.layers]).sum(0)
        return (outputs - inputs.sum(1, keepdim=True)).float().square().mean()


class _Training:
    """A small model with its optimizer and schedule, as a user's script would build them."""

    def __init__(self, ranks: Ranks, parallel: str, steps: int) -> None:
        # Only the DDP check trains in bfloat16, and only on a device that supports it.
        is_narrow = parallel == "ddp" and choose_precision("auto", ranks.device) == "bf16"
        self._ranks = ranks
        self.dtype = torch.bfloat16 if is_narrow else torch.float32
        torch.manual_seed(0)
        model = _Regression(ranks.count).to(ranks.device, self.dtype)
        ddp = DistributedDataParallel
        self.model = ddp(model) if parallel == "ddp" else ranks.distribute(model, "fsdp")
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.02)
        self.schedule = torch.optim.lr_scheduler.LinearLR(
            self.optimizer, start_factor=1.0, end_factor=0.0, total_iters=steps
        )
        self._validation_batch = torch.randn(BATCH, 1 + WIDTH).to(ranks.device, self.dtype)

    def step(self) -> torch.Tensor:
        """One optimizer step on a random batch; returns the loss."""
        batch = torch.randn(self._ranks.count * BATCH, 1 + WIDTH, dtype=self.dtype)
        loss: torch.Tensor = self.model(self._ranks.share_of(batch))
        self.optimizer.zero_grad()
        torch.autograd.backward(loss)
        self.optimizer.step()
        self.schedule.step()
        return loss

    @torch.no_grad()
    def validation_loss(self) -> float:
        return float(self.model(self._validation_batch))

    def moments(self) -> list[torch.Tensor]:
        """Copies of the optimizer's first moments.

        They stay on the device: a wait for it would hide a checkpoint that is copied too early.
        """
        return [local_tensor(state["exp_avg"]).clone() for state in self.optimizer.state.values()]


def check_training(device: torch.device, parallel: str, folder: Path) -> dict[str, str]:
    """Trains as a user's script that is killed once, then compares the loss with plain training.

    Before it kills itself, it writes digests of its optimizer's moments at each step to a `.killed`
    file. Raises Disagreement if the restart restores none of those states, or the loss is too high.
    """
    launch = Launch.read()
    ranks = Ranks(device)
    if parallel != "plain":
        backends = f"cpu:gloo,{device.type}:{dist.get_default_backend_for_device(device)}"
        ranks = Ranks(device, dist.get_node_local_rank(), torch.accelerator.device_count())
        meeting = f"file://{folder}/ranks-{os.getppid()}"  # a port would be open to the network
        dist.init_process_group(backends, meeting, rank=ranks.rank, world_size=ranks.count)
    steps = LEARNER_STEPS * int(launch.learners)
    own = _Training(ranks, parallel, steps)
    length: dict[str, Any] = {"steps": steps, "tokens_per_step": BATCH}
    session = join(model=own.model, optimizer=own.optimizer, scheduler=own.schedule, **length)
    killed = folder / f"{launch.learner}-{ranks.rank}.killed"
    states = []
    pauses = [0.0]
    is_restored = killed.exists() and not session.finished
    if is_restored and _digest(own.moments()) not in killed.read_text().split():
        raise Disagreement("the optimizer's state after a restart is not one from before it")
    for _ in session.steps():
        time.sleep(DEVICE_STEP_SECONDS)
        loss = own.step()
        begun_seconds = time.perf_counter()
        session.step(loss=loss)
        pauses.append(time.perf_counter() - begun_seconds)
        if not is_restored:
            states.append(own.moments())
        if len(states) == KILLED_STEP:
            killed.write_text(" ".join(map(_digest, states)))
            time.sleep(DEVICE_KILL_PAUSE_SECONDS)
            signal.raise_signal(signal.SIGKILL)
    final = session.evaluate(own.validation_loss)
    plain = _Training(ranks, parallel, steps)
    result = {"weights": "" if parallel == "fsdp" else _digest([*own.model.parameters()])}
    if launch.role == "sibling":  # only the first learner compares with plain training
        return result
    initial = plain.validation_loss()
    for _ in range(steps):
        plain.step()
    alone = plain.validation_loss()
    text = f"the loss falls from {initial:.3g} to {final:.3g}, in plain training to {alone:.3g}"
    if not final - alone < LOSS_SHARE_MAX * initial:  # written so that NaN fails too
        raise Disagreement(text)
    return result | {"text": f"{own.dtype}; {text}; `session.step` {1e3 * median(pauses):.1f} ms"}


def _digest(tensors: list[torch.Tensor]) -> str:
    return "".join(fingerprint(tensor)[1].hex() for tensor in tensors)


def main(folder: Path, check: str, setting: str) -> None:
    """Runs one check and leaves its result or error in the folder. `setting` is `here.device`."""
    own = folder / str(os.getpid())
    device = torch.device("cpu")
    try:
        device = usable_device(setting, dist.get_node_local_rank(0))
        if check == "copies":
            result = {"text": check_copies(device)}
        elif check == "pinning":
            result = {"text": check_pinning(json.loads((folder / "needs.json").read_text()))}
        else:
            result = check_training(device, check, folder)
        own.with_suffix(".result").write_text(json.dumps(result))
    except Exception as error:  # whatever torch raises is the finding
        own.write_text(f"{type(error).__name__}: {build_advice(error, device) or error}")
        own.rename(own.with_suffix(".error"))  # the doctor ends all processes once it is there
        raise


if __name__ == "__main__":
    with Path(sys.argv[1], f"{os.getpid()}.stack").open("w") as stack:
        faulthandler.dump_traceback_later(DEVICE_CHECK_SECONDS_MAX / 2, file=stack)
        main(Path(sys.argv[1]), *sys.argv[2:])
