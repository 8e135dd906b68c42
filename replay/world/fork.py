"""Forks a simulated run into the store and the disks of a new world."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from decodiloco.config.changes import parse_assignments
from decodiloco.learner.disk import disk_name, inherited_keys
from decodiloco.operate.fork import fork_settings
from decodiloco.operate.fork_point import NEWEST, ForkPoint, find_fork_point
from decodiloco.operate.fork_store import ForkStores, store_fork
from decodiloco.process.progress import ignore_progress
from decodiloco.protocol.state import RULES_VERSION
from decodiloco.retention.states import KeptStates
from decodiloco.store.backends.local import DiskStore
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.keys import prefixes_of
from decodiloco.store.run.opening import Opening
from decodiloco.store.run.stored_opening import find_opening
from replay.world.case import ForkPlan, WorldScenario
from replay.world.cluster import WorldCluster
from replay.world.disk import WorldDisk

FORK = "fork"


@dataclass(frozen=True, slots=True)
class StoredFork:
    """What a fork starts from. Its store holds nothing else of the parent."""

    scenario: WorldScenario
    opening: Opening
    blobs: MemoryStore
    disks: dict[str, WorldDisk]


def fork_world(parent: WorldCluster, plan: ForkPlan) -> StoredFork:
    """Forks a simulated run with the code of `decodiloco fork`, and checks what it takes over.

    The fork has the newest rules, and the parent's machines, faults and length.

    It starts from the oldest of the last `plan.merges_back` merges whose state is still stored. Its
    learners continue their data from that merge, or from the newest if the plan skips data.
    """
    checks = parent.checks
    scenario = parent.scenario
    stored_states = KeptStates()
    newest = checks.tape.state.step
    for envelope in checks.records:
        stored_states.add(envelope)
    oldest_wanted = max(0, newest - plan.merges_back)
    step = min(merge for merge in range(oldest_wanted, newest + 1) if stored_states.has(merge))
    data_step = newest if plan.skips_data else step
    point = find_fork_point(
        parent.opening, checks.records, NEWEST if step == newest else step, data_step
    )
    blobs = _store_fork(parent, plan, point)
    opening = find_opening(blobs, FORK)
    assert opening is not None
    checks.forks.check_opening(opening, checks.tape.ledger, step, data_step, checks.position)
    parent.write_log("world", f"forked at merge {step}, with the data of merge {data_step}")
    parent.branches[f"a {'closed' if checks.tape.state.closed else 'live'} run is forked"] += 1
    if step < newest:
        parent.branches["a fork skips data" if plan.skips_data else "a fork rolls back"] += 1
    merges = step + scenario.merges
    scenario = replace(scenario, run=opening.run, rules=RULES_VERSION, merges=merges, fork=None)
    disks = {name: _inherited_disk(opening, name, disk) for name, disk in parent.disks.items()}
    return StoredFork(scenario, opening, blobs, disks)


def _store_fork(parent: WorldCluster, plan: ForkPlan, point: ForkPoint) -> MemoryStore:
    """Writes the fork's first blobs into a new store, and returns that store.

    Its limits on merges and tokens are moved, so that it runs as long as its parent was to run.
    """
    state = point.state
    end = parent.scenario.run.end
    blobs = MemoryStore(FORK)
    ends = (
        f"end.merges={state.step + end.steps if end.steps else 'none'}",
        f"end.tokens={state.tokens + end.tokens if end.tokens else 'none'}",
    )
    run, _ = fork_settings(state, FORK, parse_assignments([*ends, *plan.settings]))
    with TemporaryDirectory(prefix="world-") as folder:  # the command reads disks as files
        for name, disk in list(parent.disks.items())[: plan.local_disks]:
            path = Path(folder) / disk_name(state.run, point.opened_digest, name)
            for key in disk.blobs.keys(prefixes_of(state.run)["checkpoint"]):
                DiskStore(path, durable_prefix="none").put(key, [disk.read(key)])
        stores = ForkStores(parent.checks.blobs, blobs, Path(folder), lambda: parent.checks.records)
        store_fork(point, run, stores.parent.url, stores, ignore_progress)
    return blobs


def _inherited_disk(opening: Opening, learner: str, old: WorldDisk) -> WorldDisk:
    """Creates a learner's disk in a fork, with the files that it inherits from its `old` one.

    A real learner links these files; the simulation copies them.
    """
    disk = WorldDisk(FORK, learner)
    for old_key, key in inherited_keys(opening, learner):
        # A file that the old disk lost excuses a warning in the fork. Having been full does not.
        disk.mishaps |= old.mishaps - {"full"}
        if old.blobs.size(old_key):
            disk.replace(key, old.read(old_key))
    return disk
