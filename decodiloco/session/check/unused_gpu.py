"""Warns a script that trains on the CPU of a machine that has a GPU."""

from __future__ import annotations

from pathlib import Path

import torch

from decodiloco.config import HereConfig
from decodiloco.errors import warn
from decodiloco.learner.device_link import compute_device
from decodiloco.process.launch import NVIDIA_DRIVER, are_gpus_hidden

# The driver of AMD's integrated graphics looks the same, so it counts only for a ROCm build.
AMD_DRIVER = "/dev/kfd"


def warn_of_unused_gpu(here: HereConfig, model: torch.nn.Module) -> None:
    """Names the likely cause, unless the user has chosen the CPU."""
    is_on_cpu = all(compute_device(parameter).type == "cpu" for parameter in model.parameters())
    wants_cpu = "device" in here.model_fields_set and here.device == "cpu"
    if not is_on_cpu or wants_cpu or are_gpus_hidden():
        return
    if Path(AMD_DRIVER if torch.version.hip else NVIDIA_DRIVER).exists():
        warn(
            f"this machine has a GPU's driver, but the model trains on the CPU: {_cause()}. "
            "If that is intended, add --set here.device=cpu"
        )


def _cause() -> str:
    torch_name = f"torch {torch.__version__}"
    if torch.cuda.is_available():
        return "move it to the GPU before it joins"
    if torch.version.cuda:
        return (
            f"{torch_name} finds no GPU. Compare its CUDA {torch.version.cuda} with the version "
            "that `nvidia-smi` shows, and if that is lower, update the driver or install a torch "
            "for that version"
        )
    return f"{torch_name} finds no GPU; install a build for yours"
