"""What libraries do only on a GPU, for the simulated one. Importing it changes the process.

- NCCL exchanges objects on the current device (`_get_object_coll_device` of torch).
- A generator belongs to a device, and `randperm` refuses that of another (`check_generator`).
- bitsandbytes pages large state through managed memory, behind CPU tensors (`get_paged`). Under
  WSL, the host must not touch that while a kernel runs.
"""

import threading

import torch
import torch.distributed as dist

from tests.devices import sim


def _object_device(group=None):
    sim.LOG.contexts.add(sim.module.current_device())
    return "cpu"


class DeviceGenerator(torch.Generator):
    device = None

    def __new__(cls, device="cpu"):
        return super().__new__(cls)

    def __init__(self, device="cpu"):
        self.device = torch.device(device)


def _randperm(count, generator=None, _plain=torch.randperm, **_):
    if generator and generator.device.type != (wanted := torch.get_default_device().type):
        raise RuntimeError(f"Expected a '{wanted}' device type for generator")
    return _plain(count, generator=generator, device="cpu")


def use_device_generators():
    torch.Generator, torch.randperm = DeviceGenerator, _randperm


class PagedMomentum(torch.optim.Optimizer):
    is_paged = True

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})

    def get_state_buffer(self, p, dtype=torch.float32):
        buffer = torch.zeros(p.shape, dtype=dtype)
        buffer.is_paged = buffer.untyped_storage().is_managed = True
        torch.zeros(1, device=p.device)  # a kernel fills it
        return buffer

    @torch.no_grad()
    def step(self):
        for each in self.param_groups[0]["params"]:
            if not (state := self.state[each]):
                state["state1"] = self.get_state_buffer(each)
            state["state1"].mul_(0.5).add_(each.grad.cpu())
            each.sub_(0.01 * state["state1"].to(each.device))


def _guarded(access):
    def guard(tensor, *args, **kwargs):
        if type(tensor) is torch.Tensor and hasattr(tensor.untyped_storage(), "is_managed"):
            is_beside = threading.current_thread() is not threading.main_thread()
            if is_beside or sim.is_busy():
                sim.LOG.faults.append("sim: the host touches managed memory beside a kernel")
        return access(tensor, *args, **kwargs)

    return guard


dist.distributed_c10d._get_object_coll_device = _object_device
torch.Tensor.numpy, torch.Tensor.copy_ = map(_guarded, (torch.Tensor.numpy, torch.Tensor.copy_))
