"""Finds the newest position of a recovered tape from which the store lets a run continue."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from operator import attrgetter
from typing import NamedTuple

from decodiloco.errors import BlobCorrupt, VersionLost
from decodiloco.merge.order import VersionName
from decodiloco.merge.storing import repair_version
from decodiloco.merge.versions import VersionReader, rebuilding_threads
from decodiloco.process.progress import ReportProgress, ignore_progress
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.rounds import version_made_by
from decodiloco.protocol.tape_recipes import TapeRecipes
from decodiloco.store.blobs import BlobStore
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.events import FragmentMerged, RunClosed, VersionStored


class ResumePoint(NamedTuple):
    """`cause` says why it is not the end of the tape, if it is not."""

    position: int
    cause: str = ""


class _Version(NamedTuple):
    position: int  # of the event that made it
    name: VersionName
    is_stored: bool = False  # then learners download it whole


def find_resume_point(
    store: BlobStore,
    opening: Opening,
    read_tape: Callable[[], Iterable[Envelope]],
    report_progress: ReportProgress = ignore_progress,
) -> ResumePoint:
    """Rebuilds the last state, or else earlier ones. Raises if even the initial one is lost."""
    by_fragment, last, closed_at = _read_versions(opening, read_tape())
    point = ResumePoint(last)
    plain = VersionReader(store)
    with_tape = VersionReader(store, plain.cache, recipes=TapeRecipes(opening, read_tape))

    def check(versions: list[_Version]) -> ResumePoint:
        """The point, or one before the merge that cannot be repeated."""
        index = bisect_right(versions, point.position, key=attrgetter("position")) - 1
        name = versions[index].name
        try:
            if 0 < closed_at <= point.position:  # it merges no more, so it needs no momentum
                with_tape.weights(name)
            else:
                _make_resumable(name, plain, with_tape)
                if versions[index].is_stored:
                    repair_version(name, with_tape)
        except (VersionLost, BlobCorrupt) as error:
            if isinstance(error, VersionLost):
                index -= name.version - error.version
            if not index:
                raise
            return ResumePoint(versions[index].position - 1, point.cause or str(error))
        finally:
            plain.cache.drop(name.fragment)
        return point

    with ThreadPoolExecutor(rebuilding_threads()) as pool, closing(plain), closing(with_tape):
        while True:
            found = []
            for each in pool.map(check, by_fragment):
                found.append(each)
                report_progress(len(found), len(by_fragment))
            if min(found) == point:
                return point
            point = min(found)


def _make_resumable(version: VersionName, plain: VersionReader, with_tape: VersionReader) -> None:
    """A syncer takes recipes only from reports, so a version that needs the tape's is stored."""
    try:
        plain.whole(version)
    except VersionLost:
        for key, parts in with_tape.whole(version).parts.items():
            with_tape.store.put(key, parts)


def _read_versions(
    opening: Opening, envelopes: Iterable[Envelope]
) -> tuple[list[list[_Version]], int, int]:
    """All versions by fragment, the last position, and that of RunClosed or 0."""
    records = iter(envelopes)
    first = fold(initial_state(opening), next(records))
    by_fragment = [[_Version(1, first.version_name(x))] for x in range(len(first.fragments))]
    last = 1
    closed_at = 0
    for envelope in records:
        last = envelope.position
        if isinstance(event := envelope.event, FragmentMerged):
            name = first.version_name(event.fragment, version_made_by(event))
            by_fragment[event.fragment].append(_Version(last, name))
        elif isinstance(event, VersionStored):
            versions = by_fragment[event.fragment]
            index = event.version - versions[0].name.version
            versions[index] = _Version(*versions[index][:2], is_stored=True)
        elif isinstance(event, RunClosed):
            closed_at = last
    return by_fragment, last, closed_at
