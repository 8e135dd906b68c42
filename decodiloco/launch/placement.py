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

from decodiloco.config import Config, HereConfig
from decodiloco.config.resolving import with_defaults
from decodiloco.config.training import HF_CPU_SEQUENCES
from decodiloco.process.launch import GPU_MARK

VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"
VISIBLE_ROCM_GPUS = "HIP_VISIBLE_DEVICES"  # with this or ROCR's set, torch ignores CUDA's
VISIBLE_XPUS = "ZE_AFFINITY_MASK"
# Every GPU needs one of these: NVIDIA, a Jetson, AMD, Intel, and any GPU under WSL.
GPU_DRIVER_FILES = ("/dev/nvidiactl", "/dev/nvmap", "/dev/kfd", "/dev/dri", "/dev/dxg")
NVIDIA_DRIVER = "/proc/driver/nvidia"  # it creates its device files at their first use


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
    if learners * ranks > len(allowed):
        note(
            f"WARNING: too few GPUs: {learners} learners need {learners * ranks}, and here.device "
            f"{setting!r} has {len(allowed)}, so they share memory and speed; use more GPUs, or "
            f"--learners {len(allowed) // ranks}"
        )
    elif learners * ranks < len(allowed):
        note(
            f"{len(allowed) - learners * ranks} of the GPUs stay idle; raise --learners or --ranks"
        )
    return placed


def script_variables(
    here: HereConfig, learners: int, note: Callable[[str], None]
) -> list[dict[str, str]]:
    """The variables that give each learner of a user's command its GPUs and its threads."""
    threads = {}
    if "threads" in here.model_fields_set or (learners > 1 and "OMP_NUM_THREADS" not in os.environ):
        threads["OMP_NUM_THREADS"] = str(here.threads)  # as torchrun does
    setting = here.device if "device" in here.model_fields_set else "auto"
    is_rocm = VISIBLE_ROCM_GPUS in os.environ or "ROCR_VISIBLE_DEVICES" in os.environ
    names = [VISIBLE_ROCM_GPUS, VISIBLE_GPUS] if is_rocm else [VISIBLE_GPUS]
    if setting == "cpu":
        return [threads | dict.fromkeys(names, "")] * learners
    has_driver = any(Path(each).exists() for each in (*GPU_DRIVER_FILES, NVIDIA_DRIVER))
    if setting == "auto" and (learners == 1 or not has_driver):
        return [threads] * learners
    from decodiloco.learner.device_link import is_gpu  # torch takes seconds to load
    from decodiloco.training.devices import allowed_devices

    if not (gpus := [each for each in allowed_devices(setting) if is_gpu(each)]):
        return [threads] * learners
    names = [VISIBLE_XPUS] if gpus[0].type == "xpu" else names
    visible = os.environ.get(names[0], os.environ.get(names[-1], ""))
    shares = share_gpus([each.index for each in gpus], visible, learners, note)
    return [threads | dict.fromkeys(names, each) for each in shares]


def shares_device(own: Mapping[str, str], placed: Iterable[Mapping[str, str]]) -> bool:
    """Whether another learner of `script_variables` has the same GPUs, or the CPU as well."""
    return sum(_gpus_in(variables) == _gpus_in(own) for variables in placed) > 1


def _gpus_in(variables: Mapping[str, str]) -> str | None:
    return variables.get(VISIBLE_GPUS, variables.get(VISIBLE_XPUS))


class GpuWatch:
    """Compares the GPUs that learners report from inside with those that they were given."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self._note = cache(note)  # each warning once
        self._first_users: dict[str, tuple[str, str | None]] = {}  # by GPU, with their shares

    def look(self, learner: str, variables: Mapping[str, str], stages: Iterable[str]) -> None:
        share = _gpus_in(variables)
        for gpu in (each for each in stages if each.startswith(GPU_MARK)):
            first, their_share = self._first_users.setdefault(gpu, (learner, share))
            if share != "" and (first == learner or (share and share == their_share)):
                continue  # with too few GPUs, `share_gpus` has warned
            whose = "a GPU despite here.device=cpu" if share == "" else f"learner {first}'s GPU"
            self._note(
                f"WARNING: learner {learner} trains on {whose}; check the script's device, and "
                f"that nothing sets {VISIBLE_GPUS}, as `gpu_ids` in Accelerate's config does"
            )


def share_gpus(
    numbers: list[int], visible: str, learners: int, note: Callable[[str], None]
) -> list[str]:
    """Equal shares. `numbers` count the GPUs in `visible`, if that names any."""
    turns = cycle(visible.split(",")[n].strip() if visible else str(n) for n in numbers)
    each, idle = divmod(len(numbers), learners)
    shares = [",".join(islice(turns, max(1, each))) for _ in range(learners)]
    note(
        f"learners get the GPUs {' | '.join(shares)}"
        + (f"; {idle} stay idle" * bool(each and idle))
    )
    if not each:
        note(f"WARNING: {learners} learners share memory and speed; use --learners {len(numbers)}")
    return shares


def with_batch(config: Config, ranks: int, has_gpus: bool) -> Config:
    """If the batch is left out: each GPU gets the default, and each CPU rank a sequence or more."""
    run, sequences = config.run, config.run.training.batch_sequences
    if ranks <= (1 if has_gpus else HF_CPU_SEQUENCES if run.model.source else sequences):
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
