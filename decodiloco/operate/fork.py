"""Stores a fork: copies of the parent's state under the new run's keys, then its opening.

The fork needs nothing of its parent afterwards. `decodiloco open` and `up` find the opening in the
store and write its first event.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from decodiloco.config import RunConfig
from decodiloco.config.changes import as_text, with_checked_values, with_chosen_limits
from decodiloco.config.rate_schedule import SCHEDULE_KEYS
from decodiloco.config.resolving import flatten, with_values
from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.learner.blob_copies import checked_parts
from decodiloco.learner.disk import disk_name
from decodiloco.merge.outer_steps.registry import with_chosen_outer
from decodiloco.operate.set_settings import (
    ChangedValues,
    asked_values,
    changed_values,
    with_budget_values,
)
from decodiloco.protocol.fork_point import ForkPoint
from decodiloco.protocol.state import RunState
from decodiloco.protocol.steering import (
    KEEP_MERGES,
    STORED_TEXT_KEYS,
    TEXT_KEYS,
    check_end,
    check_forkable,
    check_pins,
    with_implied_values,
)
from decodiloco.store.backends.local import DiskStore
from decodiloco.store.blobs import BlobStore, LazyParts
from decodiloco.store.formats.codecs import LOSSLESS
from decodiloco.store.keys import checkpoint_key, initial_blobs, opening_key, prefixes_of
from decodiloco.store.run.model_files import ModelFiles
from decodiloco.store.run.opening import (
    Opening,
    Parent,
    ParentCheckpoint,
    ParentLearner,
    encode_opening,
)
from streams.errors import AskedWrongly
from streams.manifest import Manifest

COPY_THREADS = 4


@dataclass(frozen=True, slots=True)
class ForkStores:
    """The parent's store, the fork's, and the folder of the parent's disks on this machine."""

    parent: BlobStore
    fork: BlobStore
    disks: Path


def fork_settings(
    state: RunState, name: str, values: Mapping[str, Any]
) -> tuple[RunConfig, ChangedValues]:
    """The parent's settings at this state with changes, and those. Raises AskedWrongly."""
    old = with_values(state.config, {KEEP_MERGES: state.keep_merges})
    old = with_checked_values(old, {"name": name, "retention.pins": ()})
    check_forkable(values, STORED_TEXT_KEYS if old.model.source else ())
    values = with_budget_values(state, asked_values(old, values))
    values = with_implied_values(old, values, state.step, state.tokens)
    run = with_chosen_limits(with_chosen_outer(with_checked_values(old, values)))
    check_pins(old, run)
    check_end(run, state.step, state.tokens, "give a later end with --set, or `none` for no end")
    return run, changed_values(old, run, values)


def has_other_text(parent: RunConfig, fork: RunConfig) -> bool:
    """Whether the parent's cursors and losses mean nothing in the fork."""
    old, new = flatten(parent.model_dump()), flatten(fork.model_dump())
    return any(old[key] != new[key] for key in (*TEXT_KEYS, "training.shards"))


def store_fork(
    point: ForkPoint,
    run: RunConfig,
    source: str,
    stores: ForkStores,
    report_progress: Callable[[int, int], None],
) -> Opening:
    """Every blob is checked against its digest. The opening is last, so a failure leaves no run."""
    if stores.fork.keys_after(prefixes_of(run.name)["opening"], "", 1):
        raise AskedWrongly(f"{stores.fork.url} has a run {run.name} already; choose another --name")
    state, parent = point.state, _fitted(point.parent(source), point.state, run)
    opening = replace(state.opening, run=run, fragments=state.parameters, stored=b"", parent=parent)
    as_parent = replace(opening, run=state.opening.run)
    pairs = list(zip(initial_blobs(as_parent), initial_blobs(opening), strict=True))

    def copy_blob(pair: tuple[tuple[str, Manifest], tuple[str, Manifest]]) -> None:
        (old_key, manifest), (key, _) = pair
        stores.fork.put(key, LazyParts(checked_parts(stores.parent, old_key, manifest)))

    def copy_checkpoint(learner: ParentLearner) -> ParentLearner:
        return _with_checkpoint(point, run, learner, stores)

    total, learners = len(pairs) + len(parent.learners), []
    with ThreadPoolExecutor(COPY_THREADS) as pool:
        try:
            for done, _ in enumerate(pool.map(copy_blob, pairs), 1):
                report_progress(done, total)
            for learner in pool.map(copy_checkpoint, parent.learners):
                learners.append(learner)
                report_progress(len(pairs) + len(learners), total)
        except BlobMissing as error:
            raise BlobMissing(
                f"{error}; if retention has just deleted merge {state.step}, fork a later one, or "
                f"keep it first with `decodiloco retain --pin {state.step}`"
            ) from None
        finally:
            pool.shutdown(cancel_futures=True)
    ModelFiles(stores.parent, state.opening.run).copy_to(stores.fork, run.name)
    opening = replace(opening, parent=parent.model_copy(update={"learners": tuple(learners)}))
    payload, manifest = encode_opening(opening)
    stores.fork.put(opening_key(run.name, manifest), [payload])
    return opening


def _fitted(parent: Parent, state: RunState, new: RunConfig) -> Parent:
    """With the changes that a loop must follow, and without what the settings have no use for."""
    opened, values = (flatten(each.model_dump()) for each in (state.opening.run, new))
    keys = {key for key in ("training.lr", *SCHEDULE_KEYS) if opened[key] != values[key]}
    keys.update(dict(state.opening.changed))
    update: dict[str, Any] = {"changed": tuple((key, as_text(values[key])) for key in sorted(keys))}
    if new.codecs.fragment == LOSSLESS:
        exact = (each.model_copy(update={"residual": None}) for each in parent.fragments)
        update["fragments"] = tuple(exact)
    if has_other_text(state.config, new):
        anew = (each.model_copy(update={"cursor": b""}) for each in parent.learners)
        update |= {"learners": tuple(anew), "losses": (), "cursors_position": 0}
    return parent.model_copy(update=update)


def _with_checkpoint(
    point: ForkPoint, run: RunConfig, learner: ParentLearner, stores: ForkStores
) -> ParentLearner:
    """Copies the newest checkpoint within reach, and names a newer one on another machine."""
    parent, on_disk = point.state.opening.run, None
    if run.training.optimizer != parent.training.optimizer:
        return learner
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
    keys = [checkpoint_key(parent, learner, found.learner_step, each) for each in found.manifests]
    try:
        for key, manifest in zip(keys, found.manifests, strict=True):
            parts = LazyParts(checked_parts(source, key, manifest))
            to.put(checkpoint_key(run, learner, 0, manifest), parts)
    except (BlobMissing, BlobCorrupt):
        return False
    return True
