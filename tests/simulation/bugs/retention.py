"""Bugs in which blobs are deleted, and when."""

from decodiloco.protocol import horizon
from decodiloco.retention import checkpoints, jobs, plan
from decodiloco.retention.deletion import Deletion
from decodiloco.retention.inventory import Inventory
from decodiloco.retention.read_back import ReadBack
from tests.simulation.bugs.registry import after, around, bug, constant, given

NEEDED, BELOW = "horizon keeps what is needed", "only below the horizon"


def keeps_not(forgotten):
    """`forgotten(inventory)` are the positions that a horizon overlooks."""

    def wrong(in_use, inventory):
        return in_use(inventory) - set(forgotten(inventory))

    return around(plan, "positions_in_use", wrong)


@bug(NEEDED)
def open_offers_go():
    """A horizon does not keep the offers that were open at its position."""
    yield given(plan, "positions_in_use", "pending_deltas", lambda _: ())


@bug(NEEDED)
def base_version_goes():
    """A horizon keeps the newest versions, but not those that later merges start from."""

    def older(inventory):
        merges = inventory.merges.values()
        newest = {merge.fragment: merge.version for merge in merges}
        return [merge.position for merge in merges if merge.version < newest[merge.fragment] - 1]

    yield keeps_not(older)


@bug(NEEDED)
def checkpoints_go():
    """A horizon keeps no checkpoint below it."""
    yield keeps_not(lambda inventory: inventory.checkpoints)


@bug("states can be rebuilt", faults=("version-lost",), rules_min=6)
def no_read_back():
    """Deltas are deleted without a look at the stored version that replaces them."""
    yield constant(ReadBack, "find_break", None)


@bug(NEEDED)
def horizon_too_early():
    """A snapshot becomes the horizon as soon as it is stored."""
    yield constant(horizon, "can_raise_horizon", True)


@bug(BELOW)
def swept_above():
    """A sweep goes ten events beyond the horizon."""
    yield given(Inventory, "_unneeded", "horizon", lambda position: position + 10)


@bug(BELOW)
def swept_before_the_event():
    """Blobs are deleted before the horizon is on the tape."""

    async def wrong(raise_horizon, self, state):
        event = await raise_horizon(self, state)
        release = (await self.inventory_at(state)).release_by(event.position, event.kept)
        await self.deleter.delete(state, Deletion(release.keys, state.position))
        return event

    yield around(jobs.RetentionJobs, "raise_horizon", wrong)


@bug(BELOW)
def newest_delta_swept():
    """A sweep takes every incarnation for ended, and deletes deltas whose offer is under way."""
    yield after(jobs, "ended_incarnations", lambda ended: dict.fromkeys(ended, 2**53))


@bug(BELOW)
def one_checkpoint_too_few():
    """Only a learner's newest checkpoint is kept, where two were asked for."""
    yield after(checkpoints, "checkpoints_to_keep", lambda keep: min(keep, 1))
