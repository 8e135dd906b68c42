"""How time and bytes grow: measured at several sizes, fitted, and put into a page.

    python -m benchmarks.sizing.growth           measure, write growth.json, fill the page
    python -m benchmarks.sizing.growth --page    fill the page from the growth.json that is there

Times are the CPU time of this process, the minimum of several interleaved repeats, which other load
affects least. Bytes are counted, and the same on any machine.
"""

from __future__ import annotations

import argparse
import gc
import json
import math
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from pathlib import Path

from benchmarks.figures import seconds_of
from benchmarks.machine import machine
from benchmarks.markdown import write_page
from benchmarks.sizing.growth_laws import Point
from benchmarks.sizing.growth_page import tables_of
from benchmarks.sizing.merge_in_memory import MILLION, MergeInputs
from benchmarks.sizing.stored_deltas import order_of, put_all
from benchmarks.traffic import blobs
from benchmarks.turns import ROOT
from decodiloco.merge.order import StoredMerge
from decodiloco.merge.storing import merge_and_store
from decodiloco.merge.tensor_compiled import TileExecutor
from decodiloco.protocol import draft_events
from decodiloco.protocol.draft_events import EventDraft, TapeWriter, compose_batch
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.snapshot import encode_state, state_digest
from decodiloco.protocol.state import RunState
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.opening import Opening
from replay.goodput.synthetic_cluster import SyntheticCluster
from replay.goodput.synthetic_tape import synthetic_records
from streams.codec import decode_envelope, encode_envelope, encode_event
from streams.envelope import Envelope
from streams.events import DeltaOffered, Event, FragmentMerged, learner_of
from streams.inbox import InboxMessage
from tests.support.syncer_driver import opening_of

PAGE = ROOT / "docs" / "explanation" / "sizing.md"
RESULTS = PAGE.with_suffix("") / "growth.json"

ADDED = ((1, 4), (2, 4), (4, 2), (4, 4), (4, 8), (4, 16), (16, 4))  # M of elements, deltas
STORED = ((8, 4), (32, 2), (32, 4), (32, 8), (32, 16), (128, 4))  # MB, deltas
RUNS = tuple((learners, fragments) for learners in (2, 8, 32) for fragments in (4, 8, 24))
LENGTHS = (50, 200, 800)  # merges
REPEATS = 5
OFFERS_MAX = 400


@dataclass(slots=True)
class GrowthCase:
    """One point, and the functions to time for it, each with its number of operations."""

    point: Point
    works: dict[str, tuple[Callable[[], object], int]] = field(default_factory=dict)


def measured() -> dict[str, list[Point]]:
    with tempfile.TemporaryDirectory() as folder:
        merges = {
            "added": [_added(*each) for each in ADDED],
            "stored": [_stored(Path(folder), *each) for each in STORED],
        }
        results = _timed(merges)
    records = {
        "record": [_recorded(*each, merges=max(48, 3 * each[1])) for each in RUNS],
        "events": [_recorded(4, 8, merges) for merges in LENGTHS],
    }
    return {**results, "moved": [_moved(learners) for learners in (2, 4, 8)], **_timed(records)}


def _timed(suites: Mapping[str, Sequence[GrowthCase]]) -> dict[str, list[Point]]:
    """Adds the minimum times to the points; interleaved, so that load affects all sizes alike."""
    works = [
        (case.point, name, work, count)
        for cases in suites.values()
        for case in cases
        for name, (work, count) in case.works.items()
    ]
    gc.collect()
    gc.freeze()  # so that the collector does not scan the other cases' objects
    for repeat in range(REPEATS + 1):  # the first fills the caches
        for point, name, work, count in works:
            seconds = seconds_of(work, time.process_time) / count
            if repeat:
                point[name] = min(seconds, point.get(name, math.inf))
    gc.unfreeze()
    return {suite: [case.point for case in cases] for suite, cases in suites.items()}


def _added(millions: int, learners: int) -> GrowthCase:
    """Merge and outer step of one tensor of bf16 deltas in memory."""
    merge = MergeInputs.drawn("bf16", learners, millions * MILLION).merging(
        "radial", TileExecutor()
    )
    point: Point = {"parameters": millions * MILLION, "learners": learners}
    return GrowthCase(point, {"seconds": (merge, 1)})


def _stored(folder: Path, megabytes: int, learners: int) -> GrowthCase:
    """A whole merge from files: read, check, merge, step, digest, code the patch, store."""
    store = open_store((folder / f"{megabytes}-{learners}").as_uri())
    order = order_of(put_all(store, learners, megabytes, "q4"))

    def merge() -> None:
        assert isinstance(merge_and_store(order, store), StoredMerge)

    parameters = sum(tensor.elements for tensor in order.tensors)
    return GrowthCase({"parameters": parameters, "learners": learners}, {"seconds": (merge, 1)})


def _moved(learners: int) -> Point:
    """The bytes that a learner transfers while it trains a small model, including headers."""
    counted = blobs.counted("q4", learners)
    return {
        "learners": learners,
        "sent_bytes": counted.deltas,
        "fetched_bytes": counted.fragments,
        "checkpoint_bytes": counted.checkpoints,
    }


def _recorded(learners: int, fragments: int, merges: int) -> GrowthCase:
    """A synthetic run of the real state machines, without tensors."""
    opening = opening_of(
        fragments, inner_steps=fragments, learners_min=learners, end={"steps": merges},
        merge={"tokens_per_step_max": 2**24},
    )  # fmt: skip
    tape = synthetic_records(opening, SyntheticCluster((1.0,) * learners), seed=0)
    payloads = [encode_envelope(envelope) for envelope in tape]
    states = _states(opening, tape)
    merging = _before(FragmentMerged, tape, states)
    filtered = [
        len(payload)
        for envelope, payload in zip(tape, payloads, strict=True)
        if learner_of(envelope.event) in (None, "l00")
    ]
    point: Point = {
        "learners": learners,
        "fragments": fragments,
        "events": len(tape),
        "merges": len(merging),
        "tape_bytes": sum(map(len, payloads)) / len(merging),
        "heard_bytes": sum(filtered) / len(merging),
    }
    merging = merging[fragments:]  # each fragment has a version by then
    point["snapshot_bytes"] = sum(len(encode_state(state)) for state in merging) / len(merging)
    return GrowthCase(
        point,
        {
            "decode_seconds": (lambda: [*map(decode_envelope, payloads)], len(tape)),
            "fold_seconds": (lambda: reduce(fold, tape, initial_state(opening)), len(tape)),
            "digest_seconds": (lambda: [*map(state_digest, merging)], len(merging)),
            "admit_seconds": _admission(tape, states),
        },
    )


def _states(opening: Opening, tape: list[Envelope]) -> list[RunState]:
    """The state before each record, and after the last."""
    states = [initial_state(opening)]
    for envelope in tape:
        states.append(fold(states[-1], envelope))
    return states


def _before(kind: type[Event], tape: list[Envelope], states: list[RunState]) -> list[RunState]:
    pairs = zip(states, tape, strict=False)
    return [state for state, envelope in pairs if isinstance(envelope.event, kind)]


def _admission(tape: list[Envelope], states: list[RunState]) -> tuple[Callable[[], object], int]:
    """Admits the last offers as a leader does: from inbox message to folded record."""
    work: list[tuple[RunState, EventDraft, TapeWriter, Envelope]] = []
    for envelope, state in zip(tape, states, strict=False):
        if isinstance(envelope.event, DeltaOffered) and envelope.source is not None:
            message = envelope.event
            received = InboxMessage(
                envelope.source, message.learner, message.kind, encode_event(message)
            )
            draft = draft_events.from_message(received, lambda *_: None)
            work.append((state, draft, TapeWriter(envelope.writer, envelope.fence), envelope))
    work = work[-OFFERS_MAX:]

    def admit() -> None:
        for state, draft, writer, envelope in work:
            assert compose_batch(state, [draft], writer, envelope.time_seconds) == [envelope]

    return admit, len(work)


def main() -> None:
    """Measures, unless only the page is wanted, and fills the page."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.sizing.growth")
    parser.add_argument("--page", action="store_true", help="only fill the page again")
    if not parser.parse_args().page:
        results = {"machine": machine(), **measured()}
        RESULTS.parent.mkdir(exist_ok=True)
        RESULTS.write_text(json.dumps(results, indent=1) + "\n", encoding="utf-8")
    write_page(PAGE, RESULTS, tables_of)


if __name__ == "__main__":
    main()
