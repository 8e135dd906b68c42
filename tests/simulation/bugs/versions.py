"""Bugs in storing versions, and in keeping what rebuilds the others."""

from functools import partial

from decodiloco.connect.archiver import ArchiveGuard
from decodiloco.protocol import commands, stored_versions
from decodiloco.retention import inventory
from decodiloco.retention.inventory import Inventory
from decodiloco.retention.read_back import ReadBack
from decodiloco.syncer import command_runner
from tests.simulation.bugs.registry import after, bug, constant

REBUILT = "states can be rebuilt"

rules_6_bug = partial(bug, rules_min=6, faults=())


@rules_6_bug(REBUILT)
def deltas_of_a_kept_version_go():
    """A horizon keeps the stored version and the patches that lead to a kept one, but no delta."""
    yield after(
        Inventory, "_merges_to_rebuild", lambda chain: [each._replace(deltas=()) for each in chain]
    )
    yield constant(ReadBack, "find_break", None)  # or it would store the version instead


@rules_6_bug(REBUILT)
def reports_go():
    """A sweep deletes the reports of merges too, and with them their inputs."""
    yield constant(inventory, "prefixes_of", {"report": "none"})


@rules_6_bug(REBUILT)
def stored_base_goes():
    """A horizon keeps the merges since a stored version, but not that version."""
    yield after(
        Inventory,
        "_merges_to_rebuild",
        lambda chain: [each for each in chain if not each.stored_at],
    )


@rules_6_bug("bytes before words")
def version_not_stored():
    """A version is recorded as stored while only the leader's memory has it."""
    yield constant(command_runner, "store_version", None)


@rules_6_bug("stored in turn")
def no_version_lasts():
    """Every stored version is replaced by the next."""
    yield stored_versions, "LASTING_EVERY", 1000


@rules_6_bug("stored in turn", faults=("slow-syncer", "store-errors"))
def rounds_outrun_storing():
    """Rounds go on however long it takes to store a version."""
    yield constant(commands, "holds_up_next_round", False)


@rules_6_bug("archived before deleted")
def archive_lags():
    """The leader deletes without archiving the tape first."""

    async def wrong(*_):
        pass

    yield ArchiveGuard, "cover", wrong
