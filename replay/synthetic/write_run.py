"""Writes a synthetic run: `run.tape`, and a `store/` with the opening and initial fragments."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from decodiloco.config import RunConfig
from decodiloco.errors import ConfigInvalid
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.open_run import store_opening
from decodiloco.store.open_store import open_store
from decodiloco.training.gpt import build_gpt
from replay.errors import Unwritable
from replay.synthetic.cluster import SyntheticCluster, check_run_fits
from replay.synthetic.records import STORE_URL, synthetic_records
from replay.tape.file import TapeFileHeader
from replay.tape.file_writer import open_writer
from replay.tape.source import STORE_NAME, TAPE_NAME
from streams.envelope import Envelope
from streams.events import FragmentMerged, LearnerJoined, RunClosed


@dataclass(frozen=True, slots=True)
class WrittenRun:
    """Summary of a synthetic tape. The field names are keys of `replay goodput --tape --json`.

    `lives` counts incarnations. `run_seconds` is the simulated time until the run closed. `goodput`
    is relative to the base learners without failures, so extra learners can raise it above 1.
    """

    tape: Path
    events: int
    merges: int
    lives: int
    tokens: int
    run_seconds: float
    goodput: float
    digest: str


def write_synthetic(
    folder: Path, run: RunConfig, cluster: SyntheticCluster, seed: int
) -> WrittenRun:
    """Writes the tape and the blobs that `replay retrain` needs.

    The initial parameters come from the seed of `run.model`. Raises ConfigInvalid if the run does
    not fit the cluster or the tape exists, and Unwritable if the folder cannot be written.
    """
    check_run_fits(run, cluster)
    tape = folder / TAPE_NAME
    if tape.exists():
        raise ConfigInvalid(f"{tape} already exists; choose another folder")
    try:
        (folder / STORE_NAME).mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise Unwritable(f"{folder}: {error.strerror or error}") from None
    store = open_store((folder / STORE_NAME).resolve().as_uri())
    try:
        opening = store_opening(run, trained_tensors(build_gpt(run.model)), store)
    finally:
        store.close()
    records = synthetic_records(opening, cluster, seed)
    writer = open_writer(tape, TapeFileHeader(run.name, STORE_URL))
    writer.append(records)
    writer.seal()
    return _summarize(tape, run, cluster, records)


def _summarize(
    tape: Path, run: RunConfig, cluster: SyntheticCluster, records: list[Envelope]
) -> WrittenRun:
    for envelope in reversed(records):
        if isinstance(envelope.event, RunClosed):
            break
    else:
        raise AssertionError("a synthetic tape must contain RunClosed")
    seconds = envelope.time_seconds - records[0].time_seconds
    step_tokens = run.training.batch_sequences * run.model.context
    ideal_tokens = sum(step_tokens * seconds / step for step in cluster.step_seconds)
    return WrittenRun(
        tape=tape,
        events=len(records),
        merges=sum(isinstance(e.event, FragmentMerged) for e in records),
        lives=sum(isinstance(e.event, LearnerJoined) for e in records),
        tokens=envelope.event.tokens,
        run_seconds=seconds,
        goodput=envelope.event.tokens / ideal_tokens,
        digest=records[-1].digest.hex(),
    )
