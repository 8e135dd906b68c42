"""Plays many seeds on all cores, and reduces a failing one to the faults that it needs."""

from __future__ import annotations

import gc
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from blake3 import blake3

from decodiloco.process.progress import ReportProgress
from decodiloco.store.backends.open_store import open_store
from replay.tape.file import TapeFileHeader
from replay.tape.file_writer import open_writer
from replay.world.branches import missed_branches
from replay.world.case import MERGES, WorldScenario, draw_scenario
from replay.world.world import TIME_LIMIT, World, WorldOutcome

SHRINK_TRIES_MAX = 80
SHRINK_EVENTS_MAX = 10_000  # of all tries together: as many as five runs of the default length
SHRINK_LATER_SECONDS = 30.0  # a try ends so long after the virtual time of the failure
SHRUNK_MAX = 3  # failing seeds of a campaign that are shrunk: the first ones
GC_THRESHOLDS = 50_000, 20, 100
NONE = "none"


@dataclass(frozen=True, slots=True)
class FailedSeed:
    """A seed that broke an invariant, and the faults needed for it; None means all it draws."""

    seed: int
    invariant: str
    what: str
    faults: tuple[str, ...] | None
    folder: str
    merges: int = MERGES

    @property
    def command(self) -> str:
        """The command that reproduces the failure."""
        merges = "" if self.merges == MERGES else f" --merges {self.merges}"
        faults = "" if self.faults is None else f" --faults {','.join(self.faults) or NONE}"
        return f"replay simulate --seed {self.seed}{merges}{faults}"


@dataclass(slots=True)
class Campaign:
    """The results of many seeds."""

    seeds: int = 0
    events: int = 0
    merges: int = 0
    merges_min: int | None = None
    failed: list[FailedSeed] = field(default_factory=list)
    branches: Counter[str] = field(default_factory=Counter)
    checked: Counter[str] = field(default_factory=Counter)
    missed: tuple[str, ...] = ()
    tape_digest: bytes = b""

    @property
    def ok(self) -> bool:
        """Nothing broke, and every rare branch was taken that had to be."""
        return not self.failed and not self.missed


def play_seed(
    seed: int, wanted: Sequence[str] | None = None, merges: int = MERGES, folder: Path | None = None
) -> WorldOutcome:
    """Simulates the run that a seed draws, with the `wanted` faults or else all of its own.

    If an invariant breaks and a folder is given, the run is saved there.
    """
    world = World(draw_scenario(seed, wanted, merges))
    outcome = world.play()
    if outcome.broken and folder:
        save_record(world, folder / f"seed-{seed}")
    return outcome


def run_campaign(
    seeds: range,
    wanted: Sequence[str] | None,
    folder: Path,
    processes: int,
    report: ReportProgress,
    merges: int = MERGES,
) -> Campaign:
    """Simulates a run for each seed in so many processes, and sums up the outcomes.

    The first failing seeds are reduced to the faults that they need. Unless particular faults are
    `wanted`, it also lists the rare situations (`branches`) that should have occurred and did not.
    """
    campaign = Campaign()
    hasher = blake3()
    play = partial(play_seed, wanted=wanted, merges=merges, folder=folder)
    for outcome in _play_seeds(seeds, play, processes):
        campaign.seeds += 1
        campaign.events += outcome.events
        campaign.merges += outcome.merges
        fewest = campaign.merges_min
        campaign.merges_min = outcome.merges if fewest is None else min(fewest, outcome.merges)
        campaign.branches.update(outcome.branches)
        campaign.checked.update(outcome.checked)
        hasher.update(outcome.tape_digest)
        if outcome.broken is not None:
            print(f"seed {outcome.seed} fails: {outcome.broken}", file=sys.stderr, flush=True)
            may_shrink = len(campaign.failed) < SHRUNK_MAX
            campaign.failed.append(_failed_seed(outcome, wanted, merges, folder, may_shrink))
        report(campaign.seeds, len(seeds))
    campaign.tape_digest = hasher.digest()
    if wanted is None:
        campaign.missed = missed_branches(campaign.branches, len(seeds))
    return campaign


def _play_seeds(
    seeds: range, play: Callable[[int], WorldOutcome], processes: int
) -> Iterable[WorldOutcome]:
    """Plays the seeds, here or in a pool of processes, and yields the outcomes in their order."""
    if processes == 1 or len(seeds) == 1:
        # A simulation is faster if garbage is collected rarely.
        thresholds = gc.get_threshold()
        gc.set_threshold(*GC_THRESHOLDS)
        try:
            yield from map(play, seeds)
        finally:
            gc.set_threshold(*thresholds)
        return
    pool = ProcessPoolExecutor(processes, mp_context=get_context("spawn"), initializer=tune_gc)
    try:
        yield from pool.map(play, seeds)
    finally:
        pool.shutdown(cancel_futures=True)


def tune_gc() -> None:
    """Collects garbage rarely: a world creates many objects and few cycles."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)


def _failed_seed(
    outcome: WorldOutcome, faults: Sequence[str] | None, merges: int, folder: Path, may_shrink: bool
) -> FailedSeed:
    """Builds the report of a seed that broke an invariant, with the faults to reproduce it.

    If `may_shrink`, it first searches for fewer faults that break the same one, and saves that run.
    """
    seed = outcome.seed
    broken = outcome.broken
    assert broken is not None
    if may_shrink and broken.invariant != TIME_LIMIT:
        print(f"seed {seed}: looking for the faults that it needs", file=sys.stderr, flush=True)
        shrunk = shrink(draw_scenario(seed, faults, merges), outcome)
        faults = [fault.name for fault in shrunk.faults]
        broken = play_seed(seed, faults, merges, folder).broken
        assert broken is not None, f"seed {seed} is not deterministic: it failed only once"
    names = None if faults is None else tuple(faults)
    saved = folder / f"seed-{seed}"
    return FailedSeed(seed, broken.invariant, str(broken), names, str(saved), merges)


def shrink(scenario: WorldScenario, outcome: WorldOutcome) -> WorldScenario:
    """The scenario with fewer faults that still break the same invariant.

    It tries to drop all faults, then each half, each quarter, and so on down to single ones.
    """
    assert outcome.broken is not None
    needed = tuple(fault for fault in scenario.faults if fault.at_seconds <= outcome.seconds)
    tries = 0
    events = 0
    drop_count = len(needed)
    drop_start = 0
    while drop_count and needed:
        if tries >= SHRINK_TRIES_MAX or events >= SHRINK_EVENTS_MAX:
            break
        without = (*needed[:drop_start], *needed[drop_start + drop_count :])
        world = World(replace(scenario, faults=without))
        tried = world.play(outcome.seconds + SHRINK_LATER_SECONDS)
        tries += 1
        events += tried.events
        invariant = tried.broken.invariant if tried.broken else None
        if invariant == TIME_LIMIT:
            break
        if invariant == outcome.broken.invariant:
            needed = without
        else:
            drop_start += drop_count
        if drop_start >= len(needed):
            drop_count //= 2
            drop_start = 0
    return replace(scenario, faults=needed)


def save_record(world: World, folder: Path) -> Path:
    """Writes a run folder that `replay` reads, and the log of all processes as `world.log`."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "store").mkdir(exist_ok=True)
    with closing(open_store((folder / "store").resolve().as_uri())) as store:
        for key in world.blobs.keys(f"{world.opening.run.name}/"):
            store.put(key, [world.blobs.read(key, 0, world.blobs.size(key) or 0)])
    path = folder / "run.tape"
    path.unlink(missing_ok=True)
    writer = open_writer(path, TapeFileHeader(world.opening.run.name, store.url))
    writer.append(world.checks.records)
    writer.seal()
    (folder / "world.log").write_text("\n".join([*world.cluster.log, ""]), encoding="utf-8")
    if world.fork is not None:
        save_record(world.fork, folder / "fork")
    return folder
