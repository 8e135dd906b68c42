"""Lists the blobs that a run's creation, or any one event, declares to be in the store.

Retention, inventory, forks and verification all go by these lists. `keys` computes each key.
"""

from __future__ import annotations

from collections.abc import Iterator

from decodiloco.store.keys import (
    blobs_made_by,
    checkpoint_key,
    key_of_buffers,
    key_of_offer,
    opening_key,
    snapshot_key,
    state_blobs,
    stored_names,
)
from decodiloco.store.run.opening import Opening
from streams.events import (
    BuffersStored,
    CheckpointStored,
    DeltaOffered,
    Event,
    FragmentMerged,
    RunOpened,
    SnapshotStored,
    VersionStored,
)
from streams.manifest import Manifest


def initial_blobs(opening: Opening) -> Iterator[tuple[str, Manifest]]:
    """Yields key and manifest of each blob of tensors that a run begins with.

    These are each fragment's weights and outer optimizer state. A fork also has the checkpoints
    that it inherits from its parent's learners, as their step 0, and the model's buffers.
    """
    run = opening.run.name
    fragments = zip(opening.fragments, opening.outer_states, strict=True)
    for index, (parameters, outer) in enumerate(fragments):
        manifests = parameters, outer.momentum, outer.residual
        yield from state_blobs(run, index, outer.version, manifests)
    for name, learner in opening.inherited.items():
        for manifest in learner.stored.manifests if learner.stored else ():
            yield checkpoint_key(run, name, 0, manifest), manifest
    if opening.buffers:
        yield key_of_buffers(run, opening.buffers), opening.buffers.manifest


def blobs_named_by(
    run: str, event: Event, opening: Opening | None = None
) -> tuple[tuple[str, Manifest], ...]:
    """Key and manifest of each blob that an event declares stored.

    `RunOpened` names only the blob with the run's settings. Pass that blob's content as `opening`
    to get the initial tensors too.
    """
    match event:
        case RunOpened():
            initial = initial_blobs(opening) if opening else ()
            return (opening_key(run, event.opening), event.opening), *initial
        case DeltaOffered():
            return ((key_of_offer(run, event), event.manifest),)
        case FragmentMerged():
            # A merge does not always store all blobs that it has computed.
            is_whole = event.stored == "whole"
            names = stored_names(is_whole, has_patch=event.patch is not None)
            return tuple(blob for name, blob in blobs_made_by(run, event).items() if name in names)
        case VersionStored():
            state = event.parameters, event.momentum, event.residual
            return state_blobs(run, event.fragment, event.version, state)
        case CheckpointStored(learner=learner, learner_step=step):
            manifests = (event.manifest, *event.parts)
            return tuple((checkpoint_key(run, learner, step, part), part) for part in manifests)
        case BuffersStored():
            return ((key_of_buffers(run, event), event.manifest),)
        case SnapshotStored():
            return ((snapshot_key(run, event.position, event.manifest), event.manifest),)
        case _:
            return ()
