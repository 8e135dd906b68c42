"""Fits learners and their ranks to this machine: GPUs, threads, the network interface, the batch.

Also what the ranks that a command starts on this machine have in common.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple

from decodiloco.config import Config, HereConfig
from decodiloco.config.resolving import with_defaults
from decodiloco.config.training import HF_CPU_SEQUENCES
from decodiloco.process.launch import GPU_MARK, NVIDIA_DRIVER, VISIBLE_GPUS

VISIBLE_ROCM_GPUS = "HIP_VISIBLE_DEVICES"  # with this or ROCR's set, torch ignores CUDA's
VISIBLE_XPUS = "ZE_AFFINITY_MASK"
# Every GPU needs one of these: NVIDIA, a Jetson, AMD, Intel, and any GPU under WSL.
GPU_DRIVER_FILES = ("/dev/nvidiactl", "/dev/nvmap", "/dev/kfd", "/dev/dri", "/dev/dxg")


def place_learners(
    setting: str, learners: int, ranks: int, note: Callable[[str], None]
) -> list[str]:
    """`here.device` for each learner; empty without GPUs. Raises ConfigInvalid.

    The numbers count the visible GPUs, so CUDA_VISIBLE_DEVICES holds.
    """
    if setting == "cpu" or not learners:
        return []
    from decodiloco.learner.device_link import is_gpu  # torch takes seconds to load
    from decodiloco.training import devices

    allowed = devices.allowed_devices(setting)
    if not is_gpu(allowed[0]):
        found = devices.usable_device(setting)
        why = ", since torch finds no GPU" if setting == "auto" else ""
        note(f"learners train on {found}{why}")
        return []
    devices.check_enough(setting, len(allowed), ranks)
    turns = cycle(map(str, allowed))
    placed = [",".join(islice(turns, ranks)) for _ in range(learners)]
    note(f"learners train on {' | '.join(placed)}; the evaluator on the CPU")
    needed = learners * ranks
    if needed > len(allowed):
        note(
            f"WARNING: too few GPUs: {learners} learners need {needed}, and here.device "
            f"{setting!r} has {len(allowed)}, so they share memory and speed; use more GPUs, or "
            f"--learners {len(allowed) // ranks}"
        )
    elif needed < len(allowed):
        note(f"{len(allowed) - needed} of the GPUs stay idle; raise --learners or --ranks")
    return placed


def script_variables(
    here: HereConfig, learners: int, note: Callable[[str], None]
) -> list[dict[str, str]]:
    """The variables that give each learner of a user's command its GPUs and its threads."""
    threads = {}
    would_compete = learners > 1 and "OMP_NUM_THREADS" not in os.environ  # each takes all cores
    if "threads" in here.model_fields_set or would_compete:
        threads["OMP_NUM_THREADS"] = str(here.threads)  # as torchrun does
    setting = here.device if "device" in here.model_fields_set else "auto"
    if setting == "cpu":
        return [threads | first_gpus(0)] * learners
    if setting == "auto" and (learners == 1 or not _may_have_gpus()):
        return [threads] * learners
    gpus = _find_gpus(setting)
    if not gpus.ids:
        return [threads] * learners
    shares = share_gpus(gpus.ids, learners, note)
    return [threads | dict.fromkeys(gpus.variables, share) for share in shares]


def first_gpus(count: int) -> dict[str, str]:
    """The variables that let a command see only so many of the GPUs that this process sees."""
    if not count:
        return dict.fromkeys(_cuda_variables(), "")
    gpus = _find_gpus("auto")
    return dict.fromkeys(gpus.variables, ",".join(gpus.ids[:count]))


class _Gpus(NamedTuple):
    """Some GPUs of this machine."""

    variables: list[str]  # those that select them for a new process
    ids: list[str]  # as these variables name them


def _find_gpus(setting: str) -> _Gpus:
    """The GPUs of `here.device`, among those that are visible. Raises ConfigInvalid."""
    from decodiloco.learner.device_link import is_gpu  # torch takes seconds to load
    from decodiloco.training.devices import allowed_devices

    devices = [device for device in allowed_devices(setting) if is_gpu(device)]
    if not devices:
        return _Gpus([], [])
    variables = [VISIBLE_XPUS] if devices[0].type == "xpu" else _cuda_variables()
    # torch numbers only the visible GPUs, so its numbers index this list, if one is set.
    visible = os.environ.get(variables[0], os.environ.get(variables[-1], ""))
    if not visible:
        return _Gpus(variables, [str(device.index) for device in devices])
    return _Gpus(variables, [visible.split(",")[device.index].strip() for device in devices])


def _cuda_variables() -> list[str]:
    """The variables that select the GPUs of NVIDIA or AMD; the one that counts most is first."""
    is_rocm = VISIBLE_ROCM_GPUS in os.environ or "ROCR_VISIBLE_DEVICES" in os.environ
    return [VISIBLE_ROCM_GPUS, VISIBLE_GPUS] if is_rocm else [VISIBLE_GPUS]


def _may_have_gpus() -> bool:
    """Whether any GPU's driver is loaded, which can be told without loading torch."""
    return any(Path(path).exists() for path in (*GPU_DRIVER_FILES, NVIDIA_DRIVER))


def shares_device(own: Mapping[str, str], placed: Iterable[Mapping[str, str]]) -> bool:
    """Whether another learner of `script_variables` has the same GPUs, or the CPU as well."""
    return sum(_gpus_in(variables) == _gpus_in(own) for variables in placed) > 1


def _gpus_in(variables: Mapping[str, str]) -> str | None:
    return variables.get(VISIBLE_GPUS, variables.get(VISIBLE_XPUS))


class GpuWatch:
    """Compares the GPUs that learners report from inside with those that they were given."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self._note = cache(note)  # each warning once
        # By GPU, the first learner that was seen on it, and the GPUs that this one was given.
        self._first_users: dict[str, tuple[str, str | None]] = {}

    def check(self, learner: str, variables: Mapping[str, str], stages: Iterable[str]) -> None:
        """Warns if a learner trains on another learner's GPU, or on any GPU despite "cpu".

        `variables` are the environment that assigns its GPUs. `stages` are the words that its
        script has reported, among which each rank names the GPU that it really uses.
        """
        given = _gpus_in(variables)
        is_for_cpu = given == ""
        for gpu in (word for word in stages if word.startswith(GPU_MARK)):
            first, given_to_first = self._first_users.setdefault(gpu, (learner, given))
            # With too few GPUs the launcher gives two learners the same, and has warned of that.
            is_shared_on_purpose = bool(given) and given == given_to_first
            if not is_for_cpu and (first == learner or is_shared_on_purpose):
                continue
            whose = "a GPU despite here.device=cpu" if is_for_cpu else f"learner {first}'s GPU"
            self._note(
                f"WARNING: learner {learner} trains on {whose}; check the script's device, and "
                f"that nothing sets {VISIBLE_GPUS}, as `gpu_ids` in Accelerate's config does"
            )


def share_gpus(ids: list[str], learners: int, note: Callable[[str], None]) -> list[str]:
    """Divides these GPUs equally, and returns each learner's as a list with commas."""
    turns = cycle(ids)
    per_learner, idle = divmod(len(ids), learners)
    shares = [",".join(islice(turns, max(1, per_learner))) for _ in range(learners)]
    idle_text = f"; {idle} stay idle" if per_learner and idle else ""
    note(f"learners get the GPUs {' | '.join(shares)}{idle_text}")
    if not per_learner:
        note(f"WARNING: {learners} learners share memory and speed; use --learners {len(ids)}")
    return shares


def with_batch(config: Config, ranks: int, has_gpus: bool) -> Config:
    """The config with a default batch that is large enough for the ranks of a learner.

    Each GPU gets the default batch, and each CPU rank a sequence or more. A given batch stays.
    """
    run = config.run
    sequences = config.run.training.batch_sequences
    cpu_sequences = HF_CPU_SEQUENCES if run.model.source else sequences
    ranks_that_fit = 1 if has_gpus else cpu_sequences
    if ranks <= ranks_that_fit:
        return config
    values = {"training.batch_sequences": ranks * (sequences if has_gpus else 1)}
    return config.model_copy(update={"run": with_defaults(run, values)})


def loopback_interface() -> str:
    """`lo0` on macOS, `lo` on Linux."""
    return "lo0" if any(name == "lo0" for _, name in socket.if_nameindex()) else "lo"


def stay_on_loopback() -> None:
    """Makes gloo and NCCL listen nowhere else, here and in later child processes."""
    name = loopback_interface()
    os.environ.update(GLOO_SOCKET_IFNAME=name, NCCL_SOCKET_IFNAME=name)
