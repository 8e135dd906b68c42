"""Bugs in patches, learners' disks, split tensors and the count of bytes."""

from dataclasses import replace
from functools import partial
from itertools import count

from decodiloco.learner import joining
from decodiloco.learner.machine import checkpoints, rounds, traffic
from decodiloco.learner.tensors import model
from decodiloco.learner.tensors.version_part import VersionPart
from decodiloco.merge import fragment
from decodiloco.merge.patch import PatchedTensor
from decodiloco.merge.version_cache import HeldBlobs
from decodiloco.protocol import admission
from decodiloco.store.formats.blob_builder import BlobBuilder
from tests.simulation.bugs.merges import WRONG_RESULT
from tests.simulation.bugs.registry import after, around, bug, constant, updated

SPARED = "patches spare downloads"

newest_bug = partial(bug, rules_min=3)


def patches_with(wrong):
    return around(VersionPart, "patch", lambda patch, *given: patch(*given[:-1], wrong(given[-1])))


@newest_bug(SPARED)
def patch_applied_twice():
    """A learner adds the newest patch twice."""
    yield patches_with(lambda patches: patches + patches[-1:])


@newest_bug(SPARED, faults=("pause-learner",))
def patch_skipped():
    """A learner that is behind adds only the newest patch."""
    yield patches_with(lambda patches: patches[-1:])


@newest_bug(SPARED, faults=("pause-learner",))
def patches_forgotten():
    """A learner that is behind downloads the whole version."""
    yield after(rounds, "_useful_patches", lambda patches: patches[-1:])


@newest_bug(WRONG_RESULT)
def residual_lost_in_a_takeover():
    """A leader that keeps versions in memory takes the residual only from there."""

    def wrong(open_previous, order, store):
        is_lost = not isinstance(store, HeldBlobs)
        return open_previous(replace(order, residual=None) if is_lost else order, store)

    yield around(fragment, "_open_previous", wrong)


@newest_bug(WRONG_RESULT)
def residual_not_added():
    """A patch codes the outer step alone."""
    yield around(PatchedTensor, "stepping_from", lambda step, self, old, _: step(self, old, None))


@newest_bug("same bytes from all", faults=("store-unknown",))
def residual_by_chance():
    """A repeated merge gives the same version and another residual."""
    calls = count()

    def wrong(write, builder, name, start, coded):
        if name.startswith("embedding") and builder._codec == "bf16":
            coded[-1] = next(calls) % 2**13
        return write(builder, name, start, coded)

    yield around(BlobBuilder, "write", wrong)


@newest_bug("finished with the model")
def piece_in_the_wrong_rows():
    """A learner takes every piece of a split tensor for its first rows."""

    def wrong(local_piece, tensor, piece):
        return local_piece(tensor, updated(piece, first_row=0))

    yield around(model, "local_piece", wrong)


@newest_bug("checkpoints within budget")
def checkpoint_budget_ignored():
    """Every checkpoint on a disk is uploaded."""
    yield checkpoints, "DELTA_BYTES_PER_CHECKPOINT_BYTE", 0


@newest_bug(SPARED)
def recorded_checkpoint_pruned():
    """A disk keeps only the newest checkpoint, even while the tape names an older one."""
    yield around(
        checkpoints,
        "_needed",
        lambda needed, state: needed(replace(state, disk=replace(state.disk, recorded=None))),
    )


def restores_with(wrong):
    return after(joining, "checkpoint_candidates", lambda found: [wrong(*each) for each in found])


@newest_bug("checkpoint on the tape")
def checkpoint_unnamed():
    """A joining learner does not say which checkpoint it restored."""
    yield restores_with(lambda record, moments: (record, updated(moments, position=0)))


@newest_bug("restored as named")
def other_checkpoint_restored():
    """A joining learner names a checkpoint, and keeps its fresh optimizer."""

    def wrong(restore, core):
        core.restore_residuals({})

    yield around(joining, "_try_restore", wrong)


@newest_bug("traffic counted")
def bytes_counted_twice():
    """A learner counts the bytes of this incarnation twice."""
    yield around(
        traffic, "total", lambda total, state: traffic.plus(total(state), **dict(state.moved))
    )


@bug("old rules stay")
def traffic_under_old_rules():
    """Learners report their traffic under all rules, and it is admitted."""
    yield traffic, "to_report", traffic.total
    yield constant(admission, "_needs_rules_3", False)
