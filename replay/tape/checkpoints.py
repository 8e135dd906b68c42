"""Distinguishes a checkpoint or stored version that retention deleted from one that was lost."""

from __future__ import annotations

import threading

from decodiloco.config import RunConfig
from decodiloco.protocol.stored_versions import LASTING_EVERY
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import prefixes_of
from decodiloco.store.run.named_blobs import blobs_named_by
from replay.errors import BeyondHorizon
from streams.envelope import Envelope
from streams.events import CheckpointStored, Event, RunClosed, VersionStored


class DeletedCheckpoints:
    """Judges and counts the missing checkpoints of a run; `accept` may be called in any thread."""

    def __init__(self) -> None:
        self.count = 0
        self._positions: dict[str, list[int]] = {}  # by learner
        self._is_closed = False
        self._lock = threading.Lock()

    def observe(self, envelope: Envelope) -> None:
        """Notes a learner's checkpoint, or the run's close, during a first pass over the tape."""
        event = envelope.event
        if type(event) is CheckpointStored:
            self._positions.setdefault(event.learner, []).append(envelope.position)
        if type(event) is RunClosed:
            self._is_closed = True

    def accept(
        self, store: BlobStore, run: RunConfig, event: CheckpointStored, position: int
    ) -> bool:
        """Whether a checkpoint is missing because retention deleted it; if so, it is counted.

        Retention keeps each learner's last few. An open run may have stored more than the tape that
        was read shows, so its store is asked too.
        """
        keep = run.retention.checkpoints_kept
        positions = self._positions.get(event.learner, [])
        has_too_many = keep > 0 and len(positions) > keep  # 0 keeps all
        is_deleted = has_too_many and position < positions[-keep]
        if not is_deleted and not self._is_closed:
            is_deleted = is_superseded_in(store, run, event)
        if is_deleted:
            with self._lock:
                self.count += 1
        return is_deleted


def is_superseded_in(store: BlobStore, run: RunConfig, event: Event) -> bool:
    """Whether the run deletes old checkpoints, and the store has a later one than this event's."""
    if not isinstance(event, CheckpointStored) or not run.retention.checkpoints_kept:
        return False
    prefix = f"{prefixes_of(run.name)['checkpoint']}{event.learner}/"
    steps = (key.removeprefix(prefix).partition("-")[0] for key in store.keys(prefix))
    return any(step.isdecimal() and int(step) > event.learner_step for step in steps)


def may_be_replaced(store: BlobStore, run: RunConfig, event: VersionStored) -> bool:
    """Whether retention may have deleted a stored version because a later one replaced it.

    Every LASTING_EVERY-th stored version is kept for good, with the fragments taking turns. Any
    other may be gone if the store has a later one; keys begin with the version's number.
    """
    lasting_period = LASTING_EVERY * run.store_every_versions
    is_kept_for_good = (event.version + event.fragment) % lasting_period == 0
    if is_kept_for_good:
        return False
    prefix = f"{prefixes_of(run.name)['outer']}f{event.fragment}/"
    versions = (key.removeprefix(prefix).partition("-")[0] for key in store.keys(prefix))
    return any(version.isdecimal() and int(version) > event.version for version in versions)


def is_deleted_from(store: BlobStore, run: RunConfig, event: Event) -> bool:
    """Whether this is a superseded checkpoint of which the store lacks a blob."""
    return is_superseded_in(store, run, event) and any(
        store.size(key) is None for key, _ in blobs_named_by(run.name, event)
    )


def describe_deleted(count: int) -> str:
    """The note of all commands on the checkpoints that they could not read."""
    return f"{count:,} old checkpoints were deleted (run.retention.keep_checkpoints) and not read"


def deleted_checkpoint_error(run: RunConfig, event: CheckpointStored) -> BeyondHorizon:
    """The error for a request that needs a deleted checkpoint."""
    return BeyondHorizon(
        f"run {run.name}: a learner started from the checkpoint of {event.learner} at its step "
        f"{event.learner_step}, which was deleted (run.retention.keep_checkpoints) and cannot be "
        "recomputed here. Stop before it with --until, or name a store that has it with --store"
    )
