"""Rare branches of a run. A campaign of many seeds fails if it never takes one of them.

Branches are observed from outside: on the tape, at the ports and in the processes' logs. Their
names are keys of `replay simulate --json`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

from decodiloco.config import RunConfig
from replay.invariants import protocol_version
from replay.invariants.tape import OPENING_POSITION
from replay.world.fault_plan import FAULT_KINDS
from streams import events

SEEDS_ENOUGH = 200  # with fewer seeds a branch may be missed by chance
SEEDS_ENOUGH_FOR_KILLS = 2000  # the rarest point is hit once in several hundred seeds

LOGGED_BRANCHES = {
    "all mergers failed; merging locally": "a leader merges what a merger did not",
    "standing down: another syncer leads now": "a leader stands down",
    "merge failed": "a merger fails",
    "a merger does not merge": "a merger is given up",
    "learner waits for the store": "a learner's transfer is tried again",
    "syncer waits for the store": "a syncer's job is tried again",
    "another syncer was faster": "a takeover is lost to another",
    "a batch was refused": "a deposed leader's batch is refused",
}
"""Branches by the line that a process logs when it takes them, or by its role and that line."""

OBSERVED_BRANCHES = (
    "a change comes in the closing pass",
    "a checkpoint is stored within the budget",
    "a closed run is forked",
    "a delta holds residuals",
    "a fork restores a checkpoint of its parent: disk",
    "a fork restores a checkpoint of its parent: store",
    "a fork rolls back",
    "a fork skips data",
    "a horizon follows the bytes of the history",
    "a learner applies a patch",
    "a learner applies several patches",
    "a learner borrows optimizer state",
    "a learner carries its work over",
    "a learner leaves early",
    "a learner refreshes all to close",
    "a learner refreshes all to heal",
    "a learner restarts from a checkpoint on its disk",
    "a learner restarts from a version on its disk",
    "a letter comes twice",
    "a life goes on with residuals",
    "a live run is forked",
    "a merge is abandoned",
    "a merge is made twice",
    "a merger merges",
    "a merger merges what is merged already",
    "a merger stores a version",
    "a process ends of LifeEnded",
    "a process ends of Orphaned",
    "a process ends of Quarantined",
    "a process ends of TapeBehind",
    "a process ends of TapeLost",
    "a running learner downloads a whole version",
    "a store is swept",
    "a stored version is replaced",
    "a syncer begins from a snapshot",
    "a version is stored out of turn",
    "a window does not wait for a learner",
    "an append has no answer",
    "an append is refused",
    "an append without an answer was stored",
    "an offer has no loss",
    "an operator changes the settings",
    "idle tensors begin to work",
    "the answer to a call is lost: append",
    "the answer to a call is lost: call",
    "the answer to a call is lost: put",
    "the answer to a call is lost: say",
    "the answer to a call is lost: transfer",
    "the quorum changes: quarantine",
    "the quorum changes: recovered",
    "the settings change: fewer bytes",
    "the settings change: more bytes",
    "the store answers with an error",
    "two mergers store the same",
)

_MERGE_POINTS = ("delta read", "global stored", "outer stored", "report stored")

POINTS: dict[str, tuple[str, ...]] = {
    "learner": (
        "joined",
        "stepped",
        "global read",
        "delta stored",
        "checkpoint stored",
        *(
            f"{kind} {stage}"
            for kind in ("learner_joined", "delta_offered", "checkpoint_stored", "learner_left")
            for stage in ("composed", "acknowledged", "folded")
        ),
    ),
    "merger": _MERGE_POINTS,
    "syncer": (
        *_MERGE_POINTS,
        "append answered",
        "batch sent",
        "blobs deleted",
        "checkpoint_stored composed",
        "delta_offered composed",
        "delta_refused composed",
        "fragment_merged composed",
        "fragment_merged folded",
        "horizon_raised composed",
        "horizon_raised folded",
        "inbox read",
        "learner_joined composed",
        "round_opened composed",
        "snapshot read",
        "snapshot stored",
        "snapshot_stored composed",
        "store_swept composed",
        "syncer_took_over composed",
        "syncer_took_over folded",
        "window_closed composed",
    ),
}
"""Where a process may be killed: before and after its operations on the ports."""

_PATCH_POINTS = ("residual read", "patch stored", "residual stored")

RULES_3_POINTS: dict[str, tuple[str, ...]] = {
    "learner": (
        "patch read",
        "global written",
        "global erased",
        "checkpoint written",
        "checkpoint erased",
        *(f"checkpoint_written {stage}" for stage in ("composed", "acknowledged", "folded")),
    ),
    "merger": _PATCH_POINTS,
    "syncer": (*_PATCH_POINTS, "checkpoint_written composed", "settings_changed composed"),
}
"""Further points, which older rules never reach. Disks are written and erased."""

_VERSION_POINTS = ("version partly stored", "version stored", "merged delta read")

RULES_6_POINTS: dict[str, tuple[str, ...]] = {
    "learner": ("version_stored folded",),
    "merger": _VERSION_POINTS,
    "syncer": (
        *_VERSION_POINTS,
        "version_stored composed",
        "version_stored folded",
        "archive stored",
        "replaced version partly deleted",
        "replaced version deleted",
    ),
}
"""Those of storing and replacing a version. A rebuild reads deltas that are merged already."""


def points_of(role: str, rules: int = 6) -> tuple[str, ...]:
    """The names of the places in its code at which a fault may kill a process of this role.

    `rules` is the run's protocol version; later versions have more such places.
    """
    points = POINTS[role]
    if rules >= protocol_version.WITH_DISKS_AND_PATCHES:
        points += RULES_3_POINTS[role]
    if rules >= protocol_version.WITH_REBUILT_VERSIONS:
        points += RULES_6_POINTS[role]
    return points


def branches_of(event: events.Event, run: RunConfig) -> Iterator[str]:
    """Yields the names of the rare situations that an event shows, for the coverage report."""
    match event:
        case events.DeltaOffered():
            if math.isnan(event.loss):
                yield "an offer has no loss"
            if event.residuals:
                yield "a delta holds residuals"
            # A residual, the quantization error of an earlier delta, was carried over a restart: an
            # incarnation is the position of its join.
            if any(position < event.incarnation for position in event.residuals):
                yield "a life goes on with residuals"
            if event.adopted and run.adoption.carry:
                yield "a learner carries its work over"
        case events.LearnerJoined() if event.moments.position == OPENING_POSITION:
            yield f"a fork restores a checkpoint of its parent: {event.moments.place}"
        case events.LearnerJoined() if event.moments.source == "borrowed":
            yield "a learner borrows optimizer state"
        case events.LearnerJoined() if event.moments.place == "disk":
            yield "a learner restarts from a checkpoint on its disk"
        case events.LearnerLeft(reason="finished"):
            yield "a learner refreshes all to close"
        case events.MergeAbandoned():
            yield "a merge is abandoned"
        case events.QuorumChanged():
            yield f"the quorum changes: {event.reason}"
        case events.SettingsChanged() if event.said:  # only a sent message has a number
            yield "an operator changes the settings"
        case events.SettingsChanged():
            has_spare_bandwidth = "room" in event.reason
            yield f"the settings change: {'more' if has_spare_bandwidth else 'fewer'} bytes"
        case events.WindowClosed(reason="all awaited answered"):
            yield "a window does not wait for a learner"
        case _:
            yield from _retention_branches(event, run)


def _retention_branches(event: events.Event, run: RunConfig) -> Iterator[str]:
    """Yields the names of the rare situations in storing and deleting that an event shows."""
    match event:
        case events.StoreSwept():
            yield "a store is swept"
        case events.HorizonRaised() if run.retention.history_mb:
            yield "a horizon follows the bytes of the history"
        case events.VersionStored():
            if event.replaces:
                yield "a stored version is replaced"
            # Every n-th version is stored. The offset makes the fragments take turns.
            is_scheduled = (event.version + event.fragment) % run.store_every_versions == 0
            if not is_scheduled:
                yield "a version is stored out of turn"


def required_branches(seeds: int) -> list[str]:
    """The names of the rare situations that must occur when so many seeds are simulated.

    A few seeds may miss them by chance, so more is required the more seeds there are.
    """
    required: list[str] = []
    if seeds >= SEEDS_ENOUGH:
        required += [*LOGGED_BRANCHES.values(), *OBSERVED_BRANCHES]
        required += [f"hardship {kind}" for kind in FAULT_KINDS]
    if seeds >= SEEDS_ENOUGH_FOR_KILLS:
        required += [f"a {role} is killed: {point}" for role in POINTS for point in points_of(role)]
    return required


def missed_branches(taken: Mapping[str, int], seeds: int) -> tuple[str, ...]:
    """The required branches that were never taken."""
    return tuple(branch for branch in required_branches(seeds) if not taken.get(branch))
