"""What `here.device` means on this machine, and what the built-in trainer uses of a device."""

from __future__ import annotations

from typing import Any

import torch

from decodiloco.errors import ConfigInvalid
from decodiloco.learner.device_link import first_line, is_gpu


def device_name(setting: str) -> str:
    """The setting, with the kind of this machine's GPUs or `cpu` in place of `auto`."""
    if setting != "auto":
        return setting
    found = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    return found.type if found is not None and is_gpu(found) else "cpu"


def allowed_devices(setting: str) -> list[torch.device]:
    """The devices of a setting; `cuda` means all visible GPUs. Creates no context on any.

    Raises ConfigInvalid for an unknown name or a GPU that is not visible.
    """
    try:
        names = dict.fromkeys(name.strip() for name in device_name(setting).split(","))
        devices = [torch.device(name) for name in names]
    except RuntimeError:
        raise _unusable(setting, "torch knows no device of this name") from None
    if len(devices) == 1 and not is_gpu(devices[0]):
        return devices
    kind = devices[0].type
    module = torch.get_device_module(kind) if is_gpu(devices[0]) else None
    count = module.device_count() if module and module.is_available() else 0
    visible = [torch.device(kind, index) for index in range(count)]
    if visible and devices == [torch.device(kind)]:
        return visible
    if not set(devices) <= set(visible):
        seen = ", ".join(map(str, visible)) or "no such GPU"
        raise _unusable(setting, f"torch {torch.__version__} sees {seen}")
    return devices


def usable_device(setting: str, local_rank: int = 0) -> torch.device:
    """A rank's device, made current and tested with a small operation. Raises ConfigInvalid.

    Torch raises RuntimeError for a missing driver, AssertionError or ImportError for a build
    without the backend, and NotImplementedError for a missing operation.
    """
    devices = allowed_devices(setting)
    if is_gpu(devices[0]) and setting != str(devices[0]):  # all ranks may share a numbered one
        check_enough(setting, len(devices), local_rank + 1)
    device = devices[local_rank % len(devices)]
    try:
        if is_gpu(device):  # or streams and libraries would create a context on GPU 0
            torch.get_device_module(device.type).set_device(device)
        torch.zeros(1, device=device).add_(1).cpu()
    except (RuntimeError, AssertionError, ImportError, NotImplementedError) as error:
        raise _unusable(setting, first_line(error), build_advice(error, device)) from None
    return device


def build_advice(error: BaseException, device: torch.device) -> str | None:
    """Which torch to install, if the error says that this one has no kernels for the GPU."""
    module: Any = getattr(torch, device.type, None)
    if "no kernel image" not in str(error) or not hasattr(module, "get_arch_list"):
        return None
    (major, minor), built = module.get_device_capability(device), module.get_arch_list()
    build = "a build that lists it"
    if device.type == "cuda" and not torch.version.hip and (5, 0) <= (major, minor) < (7, 5):
        build = "a torch that is built for CUDA 12, from source if need be"  # 13 begins with Turing
    return (
        f"{module.get_device_name(device)} has compute capability {major}.{minor}, and torch "
        f"{torch.__version__} has kernels only for {', '.join(built)}; install {build}"
    )


def check_enough(setting: str, gpus: int, ranks: int) -> None:
    """Raises ConfigInvalid if ranks would share a GPU, which NCCL refuses."""
    if ranks > gpus:
        raise ConfigInvalid(
            f"{ranks} ranks need a GPU each, but here.device {setting!r} has {gpus} on this "
            "machine; start fewer ranks, give them more GPUs, or set here.device=cpu"
        )


def choose_precision(setting: str, device: torch.device, with_tf32: bool = True) -> str:
    """`training.precision` without `auto`. With bf16 on a GPU, float32 products may use TF32."""
    if not is_gpu(device):
        return "fp32" if setting == "auto" else setting
    if setting == "auto":
        supported = getattr(torch.get_device_module(device.type), "is_bf16_supported", None)
        native = {"including_emulation": False} if device.type == "cuda" else {}
        setting = "bf16" if supported and supported(**native) else "fp32"
    if setting == "bf16" and with_tf32:
        torch.set_float32_matmul_precision("high")
    return setting


def check_compiler(device: torch.device) -> None:
    """Compiles a small function, so that a missing tool is found before the learner joins."""
    try:
        torch.compile(lambda values: values.sin() + 1)(torch.ones(8, device=device))
    except RuntimeError as error:
        reason = first_line(getattr(error, "inner_exception", error))
        raise ConfigInvalid(
            f"training.compile does not work on {device} of this machine ({reason}); install g++ "
            "and Python's headers, which our default image lacks, or create a run without it"
        ) from None


def _unusable(setting: str, reason: str, advice: str | None = None) -> ConfigInvalid:
    others = (
        "use 'auto', 'cpu', or GPUs that `decodiloco doctor --device` lists, as in 'cuda:0,cuda:1'"
    )
    return ConfigInvalid(
        f"here.device {setting!r} cannot be used on this machine ({reason}); {advice or others}"
    )
