"""Bugs in which blobs are deleted, and when."""

from dataclasses import replace

from decodiloco.protocol import horizon
from decodiloco.store.run.inventory import Inventory
from decodiloco.syncer import checkpoint_pruner, retention_jobs
from tests.simulation.bugs.registry import after, around, bug, constant, given

NEEDED, BELOW = "horizon keeps what is needed", "only below the horizon"


def keeps(wrong):
    return around(retention_jobs, "positions_kept", wrong)


@bug(NEEDED)
def open_offers_go():
    """A horizon does not keep the offers that were open at its position."""
    yield keeps(lambda kept, events, at, needs: kept(events, at, replace(needs, open_offers=())))


@bug(NEEDED)
def base_version_goes():
    """A horizon keeps the newest versions, but not those that later merges start from."""
    yield keeps(
        lambda kept, events, at, needs: kept(events, at, replace(needs, at_horizon=needs.newest))
    )


@bug(NEEDED)
def checkpoints_go():
    """A horizon keeps no checkpoint below it."""

    def wrong(kept, events):
        return kept([each for each in events if each.event.kind != "checkpoint_stored"])

    yield keeps(wrong)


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

    async def wrong(raise_horizon, jobs, state, command):
        draft, inventory = await raise_horizon(jobs, state, command), jobs._inventory
        unneeded = inventory._unneeded(command.position, draft.decide(state).kept)
        await jobs._delete([key for key, _ in inventory._blobs_at(unneeded)])
        return draft

    yield around(retention_jobs.RetentionJobs, "raise_horizon", wrong)


@bug(BELOW)
def newest_delta_swept():
    """A sweep takes every incarnation for ended, and deletes deltas whose offer is under way."""
    yield given(retention_jobs, "abandoned_deltas", "ended", lambda old: dict.fromkeys(old, 2**53))


@bug(BELOW)
def one_checkpoint_too_few():
    """Only a learner's newest checkpoint is kept, where two were asked for."""
    yield after(checkpoint_pruner, "checkpoints_to_keep", lambda keep: min(keep, 1))
