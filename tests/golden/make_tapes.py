"""Writes the golden tapes: `python -m tests.golden.make_tapes [live-N] [world-N]`, for rules N.

`live` runs real processes on a real nats-server with a model of 3,000 parameters: a learner is
killed and restarted, and the leading syncer is killed. `world` is a simulated run with many faults.
Each has a tape, a zip file of its blobs, and expected numbers in `tapes.json`. They prove that old
tapes still replay, so a new version of the rules gets new ones: those without a suffix have rules
1. Those of released rules cannot be made again. `verdicts-2` has the verdicts that rules 2 added.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import sys
import tempfile
import zipfile
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from typing import Any

from blake3 import blake3

from decodiloco.connect.close import close_run
from decodiloco.connect.run_connection import resolve_run
from decodiloco.merger.request import encode_order
from decodiloco.process.progress import ignore_progress
from decodiloco.protocol.merge_input import merge_order
from decodiloco.protocol.snapshot import encode_state
from decodiloco.protocol.state import RULES_VERSION
from replay.state.checked_fold import fold_checked
from replay.state.rebuild import opening_event, read_opening, state_at
from replay.tape.source import TapeSource, find_source
from replay.verify.verification import verify_run
from replay.world.campaign import save_record
from replay.world.case import draw_scenario
from replay.world.world import World
from streams.envelope import Envelope
from streams.events import (
    FragmentMerged,
    LearnerJoined,
    SyncerTookOver,
    WindowClosed,
)
from tests.support.process_cluster import ProcessCluster, until

FOLDER = Path(__file__).with_name("tapes")
NUMBERS = FOLDER / "tapes.json"
LIVE, WORLD = "live", "world"
TEXT = "text.txt"  # what the live run trains on; kept with its blobs, for `retrain --data`
RELEASED = (
    LIVE,
    WORLD,
    "live-2",
    "world-2",
    "verdicts-2",
    "live-3",
    "world-3",
    "live-4",
    "world-4",
    "live-5",
    "world-5",
    "live-6",
    "world-6",
    "live-7",
    "world-7",
)
SEED, MERGES = 73, 15
VOCABULARY = (
    "a",
    "learner",
    "offers",
    "its",
    "delta",
    "and",
    "the",
    "syncer",
    "merges",
    "what",
    "came",
)
ZIP_TIME = (1980, 1, 1, 0, 0, 0)


def make_live(folder: Path) -> None:
    """Runs real processes and leaves their tape and store in `folder`."""
    random = Random(0)
    text = " ".join(random.choice(VOCABULARY) for _ in range(8000))
    (folder / TEXT).write_text(text, encoding="utf-8")
    settings = {
        "name": "golden",
        "fragments": 3,
        "inner_steps": 600,
        "learners_min": 2,
        "store_every_versions": 2,
        "retention": {"keep_merges": 0},
        "model": {"layers": 1, "width": 8, "heads": 2, "context": 16},
        "training": {"data": str(folder / TEXT), "batch_sequences": 2},
    }
    with ProcessCluster(folder, **settings) as cluster:
        asyncio.run(_run_scenario(cluster))


async def _run_scenario(cluster: ProcessCluster) -> None:
    for syncer in ("one", "two"):
        cluster.start("syncer", syncer)
    for learner in ("a", "b"):
        cluster.start("learner", learner)
    await _until_recorded(cluster, FragmentMerged, 3)
    cluster.processes["a"].send_signal(signal.SIGKILL)
    cluster.start("learner", "a", "a-again")
    await _until_recorded(cluster, LearnerJoined, 3)
    await _until_merges_more(cluster, 2)
    leader = _recorded(cluster, SyncerTookOver)[-1].writer
    cluster.processes[leader].send_signal(signal.SIGKILL)
    await _until_recorded(cluster, SyncerTookOver, 2)
    await _until_merges_more(cluster, 2)
    print(await close_run(resolve_run(str(cluster.folder / "run.toml"), None)))
    for process in ("a-again", "b", "one" if leader == "two" else "two"):
        code = await cluster.ended(process)
        assert code == 0, cluster.log(process)
    done = await asyncio.to_thread(
        cluster.replay, "record", str(cluster.folder), "-o", str(cluster.folder / "run.tape")
    )
    assert done.returncode == 0, done.stderr


def make_world(folder: Path) -> None:
    """Simulates a run with many faults."""
    world = World(draw_scenario(SEED, merges=MERGES))
    assert world.scenario.rules == RULES_VERSION, "choose another seed"
    outcome = world.play()
    assert outcome.broken is None, outcome.broken
    save_record(world, folder)


def keep_golden(name: str, folder: Path) -> None:
    """Saves a run's tape, blobs and numbers as golden files.

    The run must verify. If a simulated store lost a blob, choose another seed.
    """
    result = verify_run(find_source(folder / "run.tape"), 1, ignore_progress)
    assert result.ok, f"{name}: {result.first_difference}"
    FOLDER.mkdir(exist_ok=True)
    shutil.copy(folder / "run.tape", FOLDER / f"{name}.tape")
    with zipfile.ZipFile(FOLDER / f"{name}.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        for path in (*sorted((folder / "store").rglob("*")), folder / TEXT):
            if path.is_file():
                entry = zipfile.ZipInfo(str(path.relative_to(folder)), ZIP_TIME)
                archive.writestr(entry, path.read_bytes(), zipfile.ZIP_LZMA)
    numbers = json.loads(NUMBERS.read_text(encoding="utf-8")) if NUMBERS.exists() else {}
    numbers[name] = numbers_of(find_source(folder / "run.tape"))
    NUMBERS.write_text(json.dumps(numbers, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def numbers_of(source: TapeSource) -> dict[str, Any]:
    """A tape's length, its last digest, and digests of states along it."""
    records = list(source.envelopes())
    last = len(records)
    positions = sorted({*range(1, last, max(1, last // 8)), last})
    merges = sum(isinstance(each.event, FragmentMerged) for each in records)
    states = {}
    for position in positions:
        state = state_at(str(source.path), position)
        states[str(position)] = state.digest
        state.close()
    closed = state_at(str(source.path))
    model = closed.model_digest()
    closed.close()
    return {
        "facts": last,
        "merges": merges,
        "last_digest": records[-1].digest.hex(),
        "model_digest": model,
        "states": states,
        "snapshots_and_requests": _digest_of_shared_bytes(source, records),
    }


def _digest_of_shared_bytes(source: TapeSource, records: Sequence[Envelope]) -> str:
    """Of every state's snapshot and every merge request, which other builds must read."""
    hasher, opened = blake3(), opening_event(records[0], source)
    for folded in fold_checked(records, read_opening(source.open_store(opened), opened)):
        hasher.update(encode_state(folded.after))
        if isinstance(event := folded.envelope.event, WindowClosed):
            hasher.update(encode_order(merge_order(folded.after, event.round)))
    return hasher.hexdigest()


def _recorded(cluster: ProcessCluster, kind: type) -> list[Envelope]:
    source = TapeSource(cluster.config.run.name, url=cluster.server.url)
    return [each for each in source.envelopes() if isinstance(each.event, kind)]


async def _until_recorded(cluster: ProcessCluster, kind: type, count: int) -> None:
    await until(lambda: len(_recorded(cluster, kind)) >= count, f"{count} {kind.__name__}", 240)


async def _until_merges_more(cluster: ProcessCluster, more: int) -> None:
    await _until_recorded(cluster, FragmentMerged, len(_recorded(cluster, FragmentMerged)) + more)


MAKERS: dict[str, Callable[[Path], None]] = {
    f"{name}-{RULES_VERSION}": make for name, make in ((LIVE, make_live), (WORLD, make_world))
}


def main(names: Sequence[str]) -> None:
    """Makes the tapes that are named, or all."""
    for name in names or MAKERS:
        if name in RELEASED:
            sys.exit(f"{name} was written by a release and must stay as it is")
        folder = Path(tempfile.mkdtemp(prefix="golden-"))
        try:
            MAKERS[name](folder)
            keep_golden(name, folder)
        finally:
            shutil.rmtree(folder)
        sizes = [(FOLDER / f"{name}.{ending}").stat().st_size for ending in ("tape", "zip")]
        print(f"{name}: tape {sizes[0]} bytes, blobs {sizes[1]} bytes")


if __name__ == "__main__":
    main(sys.argv[1:])
