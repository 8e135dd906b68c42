"""Gives the learners of a local cluster their GPUs, and a new run a batch that fits their ranks."""

from __future__ import annotations

from collections.abc import Callable
from itertools import cycle, islice

from decodiloco.config import Config
from decodiloco.config.resolving import with_defaults
from decodiloco.config.training import HF_CPU_SEQUENCES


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


def with_batch(config: Config, ranks: int, has_gpus: bool) -> Config:
    """If the batch is left out: each GPU gets the default, and each CPU rank a sequence or more."""
    run, sequences = config.run, config.run.training.batch_sequences
    if ranks <= (1 if has_gpus else HF_CPU_SEQUENCES if run.model.source else sequences):
        return config
    values = {"training.batch_sequences": ranks * (sequences if has_gpus else 1)}
    return config.model_copy(update={"run": with_defaults(run, values)})
