"""Describes what the bits of a learner's training depend on, so that a replay can match it."""

from __future__ import annotations

import platform
from pathlib import Path

import torch

from decodiloco.learner.device_link import is_gpu

FINGERPRINT_LENGTH_MAX = 400  # the limit of the field in `LearnerJoined`
LEARNER_RULES = 1
"""Version of the learner's behaviour that the tape does not record: how it counts, the order in
which it applies versions, the built-in trainer. Retraining is bit-exact only under the same."""


def fingerprint(device: torch.device, ranks: int = 1) -> str:
    """Describes the environment in which training is bit-reproducible, in comma-separated fields.

    Includes the processor model because libraries choose kernels and block sizes by it.
    """
    parts = [
        platform.machine(),
        platform.system(),
        f"python {platform.python_version()}",
        f"torch {torch.__version__}",
        f"cpu {torch.backends.cpu.get_cpu_capability()}",
        f"threads {torch.get_num_threads()}",
        f"processor {_processor_name()}",
        f"device {_device_name(device)}",
        f"rules {LEARNER_RULES}",
    ]
    if is_gpu(device):  # trainers multiply their batch by the GPUs that they see
        parts.append(f"gpus {torch.get_device_module(device).device_count()}")
    if has_deterministic_kernels():
        parts.append("kernels deterministic")
    if ranks > 1:
        parts.append(f"ranks {ranks}")
    return ", ".join(part.replace(",", "")[:80] for part in parts)[:FINGERPRINT_LENGTH_MAX]


def use_deterministic_kernels() -> None:
    """Makes torch add in the same order every time, and refuse an operation that cannot."""
    torch.use_deterministic_algorithms(True)
    torch.backends.cudnn.benchmark = False  # it chooses convolutions by timing them


def has_deterministic_kernels() -> bool:
    """Whether torch is set as by `use_deterministic_kernels`, by us or by the script."""
    only_warns = torch.is_deterministic_algorithms_warn_only_enabled()
    is_enforced = torch.are_deterministic_algorithms_enabled() and not only_warns
    return is_enforced and not torch.backends.cudnn.benchmark


def _processor_name() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        lines = []
    named = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return (named[0] if named else platform.processor()) or "unknown"


def _device_name(device: torch.device) -> str:
    return torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
