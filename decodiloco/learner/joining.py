"""The steps of joining a run: check the config, then restore the optimizer's state."""

from __future__ import annotations

import platform
from collections.abc import Callable
from pathlib import Path

import torch

from decodiloco.config import Config, RunConfig, load_config
from decodiloco.config.resolving import first_difference
from decodiloco.connect.backends import Backends
from decodiloco.errors import (
    BlobCorrupt,
    BlobMissing,
    ConfigDiffers,
    StoreDenied,
)
from decodiloco.learner.checkpoint.inner_state import LoadedState
from decodiloco.learner.core import LearnerCore
from decodiloco.learner.jobs import FetchCheckpointJob
from decodiloco.learner.machine.state import CheckpointRecord, LearnerState
from decodiloco.learner.tensors.model import Handle
from decodiloco.store.blobs import BlobStore
from decodiloco.store.run import stored_opening
from decodiloco.store.run.opening import Opening
from streams.errors import AskedWrongly, Corrupt
from streams.event_parts import Moments, PassedOver
from streams.events import RunOpened

RunJob = Callable[[FetchCheckpointJob], Handle[LoadedState]]

FINGERPRINT_LENGTH_MAX = 400
PASSED_OVER_MAX = 8  # unusable checkpoints to try before starting with fresh optimizer state
LEARNER_RULES = 1
"""Version of the learner's behaviour that the tape does not record: clock, order of adoptions,
built-in trainer. Retraining a tape is bit-exact only under the same version."""


def as_config(config: Path | str | Config) -> Config:
    """The config itself, read from its file if a path was given."""
    return config if isinstance(config, Config) else load_config(config)


async def read_run_opened(backends: Backends) -> RunOpened | None:
    """The event that opened this run; None on an empty tape."""
    records = await backends.tape.read(0, 1)
    if not records:
        return None
    event = records[0].event
    if not isinstance(event, RunOpened):
        raise Corrupt(f"run {backends.tape.run}: its tape begins with {event.kind}")
    return event


def read_opening(store: BlobStore, run: RunConfig, opened: RunOpened | None) -> Opening:
    """Reads the run's opening and checks this config against it.

    Raises AskedWrongly if the run is not open, ConfigDiffers with the first differing setting, and
    BlobCorrupt if the stored settings do not match `opened`.
    """
    if opened is None:
        raise AskedWrongly(
            f"run {run.name} is not open; open it with decodiloco.open_run or `decodiloco open`"
        )
    opening = stored_opening.read_opening(store, opened)
    difference = first_difference(run, opening.run)
    if difference is not None:
        raise ConfigDiffers(f"run {run.name}: {difference}")
    return opening


def checkpoint_candidates(state: LearnerState) -> list[tuple[CheckpointRecord, Moments]]:
    """Checkpoints to restore moments from, best first.

    The learner's own, then those of others that are at most H merges old, by age and then id.
    """
    own = state.checkpoints.get(state.learner)
    found: list[tuple[CheckpointRecord, Moments]] = []
    if own is not None:
        age_steps = max(0, state.step - own.step)
        found.append((own, Moments(source="own", age_steps=age_steps)))
    others = [state.checkpoints[name] for name in sorted(state.checkpoints)]
    for stored in sorted(others, key=lambda stored: -stored.step):
        age_steps = max(0, state.step - stored.step)
        if stored.learner != state.learner and age_steps <= state.opening.run.inner_steps:
            found.append((stored, Moments(source="borrowed", age_steps=age_steps)))
    return found


def load_moments(core: LearnerCore, run_job: RunJob) -> Moments:
    """Restores the best usable checkpoint and returns its description for `LearnerJoined`.

    Skips checkpoints that are missing, corrupt, denied or of another optimizer or model. After
    `PASSED_OVER_MAX` of them the optimizer starts with fresh state.
    """
    passed: list[PassedOver] = []
    for stored, found in checkpoint_candidates(core.state)[:PASSED_OVER_MAX]:
        why = _try_restore(
            core, FetchCheckpointJob(core.tensors, stored, found.source == "own"), run_job
        )
        if not why:
            return found.model_copy(update={"passed_over": tuple(passed)})
        passed.append(
            PassedOver(learner=stored.learner, learner_step=stored.learner_step, reason=why[:200])
        )
    core.restore_residuals({})
    return Moments(source="zero", age_steps=0, passed_over=tuple(passed))


def _try_restore(core: LearnerCore, job: FetchCheckpointJob, run_job: RunJob) -> str:
    """Returns "" on success. Otherwise returns the reason and leaves the optimizer unchanged."""
    try:
        loaded = run_job(job)
        found = core.read_residuals(job.checkpoint, loaded.value.extra) if job.is_own else {}
        core.tensors.restore(loaded)
    except (BlobMissing, BlobCorrupt, StoreDenied) as error:
        return str(error)
    core.restore_residuals(found)
    return ""


def fingerprint(device: torch.device, ranks: int = 1) -> str:
    """Describes the environment in which training is bit-reproducible, in comma-separated fields.

    Includes the processor model because libraries choose kernels and block sizes by it.
    """
    parts = (
        platform.machine(),
        platform.system(),
        f"python {platform.python_version()}",
        f"torch {torch.__version__}",
        f"cpu {torch.backends.cpu.get_cpu_capability()}",
        f"threads {torch.get_num_threads()}",
        f"processor {_processor()}",
        f"device {_device(device)}",
        f"rules {LEARNER_RULES}",
        *([f"ranks {ranks}"] if ranks > 1 else []),
    )
    return ", ".join(part.replace(",", "")[:80] for part in parts)[:FINGERPRINT_LENGTH_MAX]


def _processor() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        lines = []
    named = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return (named[0] if named else platform.processor()) or "unknown"


def _device(device: torch.device) -> str:
    return torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
