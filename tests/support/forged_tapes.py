"""Saves a SampleRun in a folder, forges its tape, and damages its blobs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from decodiloco.process.progress import ignore_progress
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.keys import blobs_made_by
from decodiloco.store.run.named_blobs import blobs_named_by
from replay.tape.file import TapeFileHeader
from replay.tape.file_writer import open_writer
from replay.tape.source import find_source
from replay.verify.verification import VerificationResult, verify_run
from streams.codec import make_envelope
from streams.envelope import Envelope
from streams.events import Event, FragmentMerged
from tests.support.sample_run import SampleRun

Forgery = Callable[[Envelope], Event]


def saved_run(folder: Path, kind: type[SampleRun] = SampleRun, **options: int) -> SampleRun:
    """Plays a run into `folder/store` and `folder/run.tape`."""
    run = kind(open_store((folder / "store").as_uri()), **options).play()
    run.save_tape(folder / "run.tape")
    return run


def store_path(run: SampleRun) -> Path:
    return Path(run.store.url.removeprefix("file://"))


def tape_path(run: SampleRun) -> Path:
    return store_path(run).with_name("run.tape")


def records_of(run: SampleRun, kind: type[Event]) -> list[Envelope]:
    return [each for each in run.tape if isinstance(each.event, kind)]


def blob_key(run: SampleRun, position: int, index: int = 0) -> str:
    """The key of a blob that an event names. A merge names parameters, momentum and report."""
    event = run.tape[position - 1].event
    if isinstance(event, FragmentMerged):
        return [*blobs_made_by(run.name, event).values()][index][0]
    return blobs_named_by(run.name, event)[index][0]


def flip_byte(path: Path, offset: int = -1, mask: int = 1) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= mask
    path.write_bytes(data)


def write_tape(path: Path, tape: Sequence[Envelope]) -> Path:
    writer = open_writer(path, TapeFileHeader(tape[0].event.run, tape[0].event.store))
    writer.append(tape)
    writer.seal()
    return path


def verified(path: Path, threads: int = 1) -> VerificationResult:
    return verify_run(find_source(path), threads, ignore_progress)


def chained(run: SampleRun, change: Forgery) -> list[Envelope]:
    """The tape with changed events and a valid chain."""
    tape, previous = [], run.tape[0].previous
    for old in run.tape:
        origin = old.fence, old.writer, old.source, old.time_seconds
        tape.append(make_envelope(old.position, previous, *origin, change(old)))
        previous = tape[-1].digest
    return tape


def rewritten(run: SampleRun, path: Path, change: Forgery) -> Path:
    """A sealed tape file with changed events and a valid chain."""
    writer = open_writer(path, TapeFileHeader(run.name, run.store.url))
    writer.append(chained(run, change))
    writer.seal()
    return path


def with_fields(kind: type[Event], **fields: object) -> Forgery:
    """Changes these fields in the first event of a kind. Works for one tape only."""
    done: list[int] = []

    def change(envelope: Envelope) -> Event:
        if not isinstance(envelope.event, kind) or done:
            return envelope.event
        done.append(envelope.position)
        return envelope.event.model_copy(update=fields)

    return change


def with_event(position: int, event: Event) -> Forgery:
    return lambda each: event if each.position == position else each.event
