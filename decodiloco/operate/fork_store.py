"""Stores copies of a parent's state under a fork's keys, and then the fork's opening.

The fork needs nothing of its parent afterwards. `decodiloco open` and `up` find the opening in the
store and write its first event.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from decodiloco.config import RunConfig
from decodiloco.config.changes import (
    as_text,
)
from decodiloco.config.rate_schedule import SCHEDULE_KEYS
from decodiloco.config.resolving import flatten
from decodiloco.errors import BlobCorrupt, BlobMissing, VersionLost
from decodiloco.learner.disk import checked_parts, disk_name
from decodiloco.merge.versions import VersionReader, rebuilding_threads
from decodiloco.operate.fork_point import ForkPoint
from decodiloco.protocol.inputs_from_tape import InputsFromTape
from decodiloco.protocol.state import RunState
from decodiloco.protocol.steering import (
    TEXT_KEYS,
)
from decodiloco.retention.lost_states import describe_lost_states
from decodiloco.retention.states import KeptStates
from decodiloco.store.backends.local import DiskStore
from decodiloco.store.blobs import BlobReader, BlobStore, LazyParts
from decodiloco.store.formats.codecs import LOSSLESS
from decodiloco.store.keys import checkpoint_key, opening_key, prefixes_of
from decodiloco.store.run.model_files import ModelFiles
from decodiloco.store.run.named_blobs import initial_blobs
from decodiloco.store.run.opening import (
    Opening,
    Parent,
    ParentCheckpoint,
    ParentLearner,
    encode_opening,
)
from streams.envelope import Envelope
from streams.errors import UsageError

COPY_THREADS = 4


@dataclass(frozen=True, slots=True)
class ForkStores:
    """The parent's store, the fork's, and the folder of the parent's disks on this machine."""

    parent: BlobStore
    fork: BlobStore
    disks: Path
    read_tape: Callable[[], Iterable[Envelope]]  # the parent's; read only if blobs are missing


def has_other_text(parent: RunConfig, fork: RunConfig) -> bool:
    """Whether the parent's cursors and losses mean nothing in the fork."""
    old = flatten(parent.model_dump())
    new = flatten(fork.model_dump())
    return any(old[key] != new[key] for key in (*TEXT_KEYS, "training.shards"))


def store_fork(
    point: ForkPoint,
    run: RunConfig,
    source: str,
    stores: ForkStores,
    report_progress: Callable[[int, int], None],
) -> Opening:
    """Copies the parent's state at `point` to the fork's store, and returns the fork's opening.

    The opening is the blob that describes a run's initial state and settings. It is written last,
    so a failure leaves no run. Every blob is checked against its digest.
    """
    if stores.fork.keys_after(prefixes_of(run.name)["opening"], "", 1):
        raise UsageError(f"{stores.fork.url} has a run {run.name} already; choose another --name")
    state = point.state
    parent = _adapted_to_settings(point.parent(source), point.state, run)
    opening = replace(state.opening, run=run, fragments=state.parameters, stored=b"", parent=parent)
    # The same blobs under the parent's name give the keys to copy from.
    as_parent = replace(opening, run=state.opening.run)
    pairs = zip(initial_blobs(as_parent), initial_blobs(opening), strict=True)
    uncopied = {old_key: blob for (old_key, _), blob in pairs}
    versions = VersionReader(
        stores.parent, find_inputs=InputsFromTape(state.opening, stores.read_tape)
    )

    def copy_blob(source: BlobReader, old_key: str) -> None:
        key, manifest = uncopied.pop(old_key)
        stores.fork.put(key, LazyParts(checked_parts(source, old_key, manifest)))

    def copy_fragment(fragment: int) -> None:
        version = state.version_name(fragment)
        source = versions.whole(version)
        for old_key, _ in version.state_blobs:
            if old_key in uncopied:  # a fork with lossless downloads needs no residual
                copy_blob(source, old_key)
        versions.cache.drop(fragment)

    def copy_checkpoint(learner: ParentLearner) -> ParentLearner:
        return _with_checkpoint(point, run, learner, stores)

    fragments = len(state.fragments)
    total = fragments + len(parent.learners)
    learners = []
    with ThreadPoolExecutor(max(COPY_THREADS, rebuilding_threads())) as pool:
        try:
            for done, _ in enumerate(pool.map(copy_fragment, range(fragments)), 1):
                report_progress(done, total)
            for old_key in list(uncopied):
                copy_blob(stores.parent, old_key)
            for learner in pool.map(copy_checkpoint, parent.learners):
                learners.append(learner)
                report_progress(fragments + len(learners), total)
        except BlobMissing as error:
            raise _with_advice(error, state, stores) from None
        finally:
            versions.close()
            pool.shutdown(cancel_futures=True)
    ModelFiles(stores.parent, state.opening.run).copy_to(stores.fork, run.name)
    opening = replace(opening, parent=parent.model_copy(update={"learners": tuple(learners)}))
    payload, manifest = encode_opening(opening)
    stores.fork.put(opening_key(run.name, manifest), [payload])
    return opening


def _with_advice(error: BlobMissing, state: RunState, stores: ForkStores) -> BlobMissing:
    """Adds the cause and a remedy to the error for a blob of the parent that is missing.

    A parent that still runs may have just deleted the state, which its tape then shows.
    """
    kept = KeptStates(state.opening.step)
    for envelope in stores.read_tape():
        kept.add(envelope)
    if not kept.has(state.step):
        return BlobMissing(
            f"{error}; retention has just deleted merge {state.step}. Fork a later one, and keep "
            "it first with `decodiloco retain RUN --pin MERGE`"
        )
    text = str(error)
    if isinstance(error, VersionLost):
        lost = error.fragment, error.version
        text += f". {describe_lost_states(stores.parent, state.run, stores.read_tape(), *lost)}"
    return BlobMissing(f"{text}; copy the blob back, or fork another merge")


def _adapted_to_settings(parent: Parent, state: RunState, new: RunConfig) -> Parent:
    """Adapts what a fork takes over from its `parent` to its own settings, `new`.

    It lists the changes to the learning rate and its schedule, which a training loop must follow.
    It drops the residuals of compression if the fork's downloads are lossless, and data positions
    and losses if its training text differs.
    """
    opened = flatten(state.opening.run.model_dump())
    values = flatten(new.model_dump())
    keys = {key for key in ("training.lr", *SCHEDULE_KEYS) if opened[key] != values[key]}
    keys.update(dict(state.opening.changed))  # what the parent has changed as a fork itself
    update: dict[str, Any] = {"changed": tuple((key, as_text(values[key])) for key in sorted(keys))}
    if new.codecs.fragment == LOSSLESS:
        exact = (fragment.model_copy(update={"residual": None}) for fragment in parent.fragments)
        update["fragments"] = tuple(exact)
    if has_other_text(state.config, new):
        anew = (learner.model_copy(update={"cursor": b""}) for learner in parent.learners)
        update |= {"learners": tuple(anew), "losses": (), "cursors_position": 0}
    return parent.model_copy(update=update)


def _with_checkpoint(
    point: ForkPoint, run: RunConfig, learner: ParentLearner, stores: ForkStores
) -> ParentLearner:
    """Copies a learner's newest readable optimizer checkpoint to the fork, and notes it.

    The copy becomes the learner's `stored`. A newer checkpoint that is only on another machine's
    disk is noted as `on_disk`, so that the learner can still use it there.
    """
    parent = point.state.opening.run
    on_disk = None
    if run.training.optimizer != parent.training.optimizer:
        return learner  # another optimizer cannot use the state
    disk = DiskStore(stores.disks / disk_name(parent.name, point.opened_digest, learner.id), "")
    for checkpoint, is_on_disk in point.past_checkpoints(learner.id):
        source = disk if is_on_disk else stores.parent
        if _copy_checkpoint(source, parent.name, learner.id, checkpoint, stores.fork, run.name):
            return learner.model_copy(update={"stored": checkpoint, "on_disk": on_disk})
        if is_on_disk and run.training.checkpoint_steps is None:
            on_disk = checkpoint
    return learner.model_copy(update={"on_disk": on_disk})


def _copy_checkpoint(
    source: BlobStore, parent: str, learner: str, found: ParentCheckpoint, to: BlobStore, run: str
) -> bool:
    """Copies a checkpoint of run `parent` to `run`; False if a part is missing or damaged."""
    keys = [checkpoint_key(parent, learner, found.learner_step, part) for part in found.manifests]
    try:
        for key, manifest in zip(keys, found.manifests, strict=True):
            parts = LazyParts(checked_parts(source, key, manifest))
            to.put(checkpoint_key(run, learner, 0, manifest), parts)  # it is step 0 in the fork
    except BlobMissing, BlobCorrupt:
        return False
    return True
