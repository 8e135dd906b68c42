"""The steps of joining a run: check the config, then restore the optimizer's state.

A learner takes that state from its own checkpoint, or else from another learner's. `Moments`
describes the choice in `LearnerJoined`.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Literal

from decodiloco.config import Config, RunConfig, load_config
from decodiloco.config.resolving import first_difference
from decodiloco.connect.backends import Backends
from decodiloco.connect.guest import await_host
from decodiloco.errors import BlobCorrupt, BlobMissing, ConfigDiffers, StoreDenied
from decodiloco.learner.checkpoint.inner_state import LoadedState
from decodiloco.learner.core import LearnerCore
from decodiloco.learner.jobs import FetchCheckpointJob
from decodiloco.learner.machine.checkpoints import uses_disk
from decodiloco.learner.machine.local_events import Downloaded
from decodiloco.learner.machine.state import CheckpointRecord, LearnerState
from decodiloco.learner.tensors.model import Handle
from decodiloco.store.blobs import BlobStore
from decodiloco.store.run import stored_opening
from decodiloco.store.run.opening import Opening
from streams.errors import Corrupt, Failure, UsageError
from streams.event_parts import Moments, PassedOver
from streams.events import RunOpened

RunJob = Callable[[FetchCheckpointJob], Handle[LoadedState]]

# After this many unusable checkpoints the optimizer starts fresh. Each one may cost a download, and
# `LearnerJoined` lists them all.
PASSED_OVER_MAX = 8


def as_config(config: Path | str | Config) -> Config:
    """The config itself, read from its file if a path was given. A guest waits for its host."""
    return config if isinstance(config, Config) else await_host(load_config(config))


async def read_run_opened(backends: Backends) -> tuple[RunOpened | None, bytes]:
    """The event that created this run and the digest of its record; None on an empty tape."""
    records = await backends.tape.read(0, 1)
    if not records:
        return None, b""
    event = records[0].event
    if not isinstance(event, RunOpened):
        raise Corrupt(f"run {backends.tape.run}: its tape begins with {event.kind}")
    return event, records[0].digest


def read_opening(store: BlobStore, run: RunConfig, opened: RunOpened | None) -> Opening:
    """Reads the run's manifest and checks this config against it.

    Raises UsageError if the run does not exist, ConfigDiffers with the first differing setting,
    RulesUnknown for a run of a later release, and BlobCorrupt if `opened` names another manifest.
    """
    if opened is None:
        raise UsageError(
            f"run {run.name} does not exist; use decodiloco.open_run or `decodiloco open`"
        )
    opening = stored_opening.read_opening(store, opened)
    difference = first_difference(run, opening.run)
    if difference is not None:
        raise ConfigDiffers(f"run {run.name}: {difference}")
    return opening


def checkpoint_candidates(state: LearnerState) -> list[tuple[CheckpointRecord, Moments]]:
    """Checkpoints to restore the optimizer's state from, best first.

    The learner's own, then those of others, by age and then id. Of its own, the one on its disk is
    first unless the store has a newer one. Where every checkpoint goes to the store, those of
    others must be at most H merges old.
    """

    def describe(record: CheckpointRecord, place: Literal["disk", "store"]) -> Moments:
        """Where the checkpoint is from, and how many merges old it is."""
        merge = record.step
        inherited = state.opening.inherited.get(record.learner)
        is_from_parent = record.position == 1  # the fork's first event names it
        if inherited and is_from_parent and uses_disk(state):
            original = inherited.on_disk if place == "disk" else inherited.stored
            merge = min(merge, original.step) if original else merge
        return Moments(
            source="own" if record.learner == state.learner else "borrowed",
            age_steps=max(0, state.step - merge),
            position=record.position if uses_disk(state) else 0,
            place=place if uses_disk(state) else None,
        )

    stored = [state.checkpoints[name] for name in sorted(state.checkpoints)]
    candidates = [(record, describe(record, "store")) for record in stored]
    if state.disk.recorded is not None:
        candidates.insert(0, (state.disk.recorded, describe(state.disk.recorded, "disk")))
    own = [entry for entry in candidates if entry[1].source == "own"]
    # With disks, uploads to the store are rare, so an age limit would leave nothing to borrow.
    age_max = state.step if uses_disk(state) else state.opening.run.inner_steps
    others = [entry for entry in candidates if entry not in own and entry[1].age_steps <= age_max]
    own.sort(key=lambda entry: (-entry[0].step, -entry[0].learner_step))
    return own + sorted(others, key=lambda entry: -entry[0].step)


def load_optimizer_state(core: LearnerCore, run_job: RunJob) -> Moments:
    """Restores the best usable checkpoint and returns its description for `LearnerJoined`.

    Skips checkpoints that are missing, corrupt, denied or of another optimizer or model. After
    `PASSED_OVER_MAX` of them in the store, the optimizer starts with fresh state.
    """
    passed: list[PassedOver] = []
    tries_max = PASSED_OVER_MAX + (core.state.disk.recorded is not None)
    for record, moments in checkpoint_candidates(core.state)[:tries_max]:
        disk = core.disk if moments.place == "disk" else None
        job = FetchCheckpointJob(core.tensors, record, moments.source == "own", disk)
        error = _try_restore(core, job, run_job)
        if error is None:
            return moments.model_copy(update={"passed_over": tuple(passed)})
        if disk is not None:
            disk.report_loss(error)
        reason = str(error)[:200]
        passed.append(
            PassedOver(learner=record.learner, learner_step=record.learner_step, reason=reason)
        )
    core.restore_residuals({})
    parent = core.state.opening.parent
    if parent and parent.is_rollback:
        core.tensors.reset_optimizers()  # a script may have loaded its own checkpoint, a later one
    return Moments(source="zero", age_steps=0, passed_over=tuple(passed[-PASSED_OVER_MAX:]))


def _try_restore(core: LearnerCore, job: FetchCheckpointJob, run_job: RunJob) -> Failure | None:
    """Loads and installs one checkpoint; returns None on success.

    Otherwise it returns the error, and leaves the optimizer unchanged.
    """
    try:
        loaded = run_job(job)
        if job.disk is None:
            core.fold(Downloaded(checkpoint_bytes=job.checkpoint.bytes))
        residuals = core.read_residuals(job.checkpoint, loaded.value.extra) if job.is_own else {}
        core.tensors.restore(loaded)
    except (BlobMissing, BlobCorrupt, StoreDenied) as error:
        return error.with_traceback(None)  # its frames hold the tensors
    core.restore_residuals(residuals)
    return None
