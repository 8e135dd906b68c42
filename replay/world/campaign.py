"""Plays many seeds on all cores, and reduces a failing one to the faults that it needs."""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from blake3 import blake3

from decodiloco.store.backends.open_store import open_store
from replay.progress import ReportProgress
from replay.tape.file import TapeFileHeader
from replay.tape.file_writer import open_writer
from replay.world.branches import missed_branches
from replay.world.case import RUN
from replay.world.world import MERGES, World, WorldOutcome

SHRINK_TRIES_MAX = 80
SHRUNK_MAX = 3  # failing seeds of a campaign that are shrunk: the first ones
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


def play_seed(seed: int, wanted: Sequence[str] | None = None, merges: int = MERGES) -> WorldOutcome:
    return World(seed, wanted, merges).play()


def run_campaign(
    seeds: range,
    wanted: Sequence[str] | None,
    folder: Path,
    processes: int,
    report: ReportProgress,
    merges: int = MERGES,
) -> Campaign:
    """Plays all seeds, in so many processes, and shrinks the first that fail.

    The branches that must be taken are required only if no faults are named.
    """
    campaign = Campaign()
    hasher = blake3()
    for outcome in _play_seeds(seeds, partial(play_seed, wanted=wanted, merges=merges), processes):
        campaign.seeds += 1
        campaign.events += outcome.events
        campaign.merges += outcome.merges
        fewest = campaign.merges_min
        campaign.merges_min = outcome.merges if fewest is None else min(fewest, outcome.merges)
        campaign.branches.update(outcome.branches)
        campaign.checked.update(outcome.checked)
        hasher.update(outcome.tape_digest)
        if outcome.broken is not None:
            needed = shrink(outcome, merges) if len(campaign.failed) < SHRUNK_MAX else wanted
            campaign.failed.append(_record_failure(outcome.seed, needed, merges, folder))
        report(campaign.seeds, len(seeds))
    campaign.tape_digest = hasher.digest()
    if wanted is None:
        campaign.missed = missed_branches(campaign.branches, len(seeds))
    return campaign


def _play_seeds(
    seeds: range, play: Callable[[int], WorldOutcome], processes: int
) -> Iterable[WorldOutcome]:
    """Outcomes in the order of the seeds."""
    if processes == 1 or len(seeds) == 1:
        yield from map(play, seeds)
        return
    pool = ProcessPoolExecutor(processes, mp_context=get_context("spawn"), initializer=tune_gc)
    try:
        yield from pool.map(play, seeds, chunksize=2)
    finally:
        pool.shutdown(cancel_futures=True)


def tune_gc() -> None:
    """Collects garbage rarely: a world creates many objects and few cycles."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 20, 100)


def _record_failure(
    seed: int, faults: Sequence[str] | None, merges: int, folder: Path
) -> FailedSeed:
    world = World(seed, faults, merges)
    broken = world.play().broken
    assert broken is not None, f"seed {seed} is not deterministic: it failed only once"
    saved = save_record(world, folder / f"seed-{seed}")
    names = None if faults is None else tuple(faults)
    return FailedSeed(seed, broken.invariant, str(broken), names, str(saved), merges)


def shrink(outcome: WorldOutcome, merges: int) -> tuple[str, ...]:
    """Fewer faults with which the same invariant still breaks: halves first, then one by one."""

    def breaks(faults: Sequence[str]) -> bool:
        broken = play_seed(outcome.seed, faults, merges).broken
        return bool(broken and outcome.broken and broken.invariant == outcome.broken.invariant)

    kept = [fault.name for fault in outcome.faults]
    tries = 0
    size = 2 * len(kept)  # halved below: the first try is without any fault
    while size >= 1 and tries < SHRINK_TRIES_MAX:
        size = max(1, size // 2) if size > 1 else 0
        start = 0
        while size and start < len(kept) and tries < SHRINK_TRIES_MAX:
            without = [*kept[:start], *kept[start + size :]]
            tries += 1
            if breaks(without):
                kept = without
            else:
                start += size
    return tuple(kept)


def save_record(world: World, folder: Path) -> Path:
    """Writes a run folder that `replay` reads, and the log of all processes as `world.log`."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "store").mkdir(exist_ok=True)
    store = open_store((folder / "store").resolve().as_uri())
    try:
        for key in world.blobs.keys(f"{RUN}/"):
            store.put(key, [world.blobs.read(key, 0, world.blobs.size(key) or 0)])
    finally:
        store.close()
    path = folder / "run.tape"
    path.unlink(missing_ok=True)
    writer = open_writer(path, TapeFileHeader(RUN, store.url))
    writer.append(world.checks.records)
    writer.seal()
    (folder / "world.log").write_text("\n".join([*world.cluster.log, ""]), encoding="utf-8")
    return folder
