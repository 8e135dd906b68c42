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
from decodiloco.protocol.inputs_from_tape import InputsFromTape
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.rounds import version_made_by
from decodiloco.store.blobs import BlobStore
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.events import FragmentMerged, RunClosed, VersionStored


class ResumePoint(NamedTuple):
    """A position to continue from. If it is not the tape's end, `cause` says why."""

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
    """The newest position at which every fragment's version can be rebuilt from the store.

    It tries the end of the tape, and goes back past each lost version. Raises VersionLost or
    BlobCorrupt if even the initial state is lost.
    """
    by_fragment, last, closed_at = _read_versions(opening, read_tape())
    point = ResumePoint(last)
    # The first reader has only the store, as a syncer. The second also finds inputs on the tape.
    plain = VersionReader(store)
    with_tape = VersionReader(store, plain.cache, find_inputs=InputsFromTape(opening, read_tape))

    def check(versions: list[_Version]) -> ResumePoint:
        """`point` if this fragment can be rebuilt there; else the point before its lost version."""
        # The fragment's newest version at that point.
        index = bisect_right(versions, point.position, key=attrgetter("position")) - 1
        name = versions[index].name
        try:
            is_closed = bool(closed_at) and closed_at <= point.position
            if is_closed:  # the run merges no more, so it needs no momentum
                with_tape.weights(name)
            else:
                _make_resumable(name, plain, with_tape)
                if versions[index].is_stored:
                    repair_version(name, with_tape)
        except (VersionLost, BlobCorrupt) as error:
            if isinstance(error, VersionLost):
                index -= name.version - error.version  # an older one may be the lost one
            if index == 0:  # the initial version is lost
                raise
            return ResumePoint(versions[index].position - 1, point.cause or str(error))
        finally:
            plain.cache.drop(name.fragment)
        return point

    with ThreadPoolExecutor(rebuilding_threads()) as pool, closing(plain), closing(with_tape):
        while True:
            found = []
            for fragment_point in pool.map(check, by_fragment):
                found.append(fragment_point)
                report_progress(len(found), len(by_fragment))
            if min(found) == point:
                return point
            point = min(found)


def _make_resumable(version: VersionName, plain: VersionReader, with_tape: VersionReader) -> None:
    """Rebuilds a version as a syncer would, from reports. If it needs the tape, it is stored."""
    try:
        plain.whole(version)
    except VersionLost:
        for key, parts in with_tape.whole(version).parts.items():
            with_tape.store.put(key, parts)


def _read_versions(
    opening: Opening, envelopes: Iterable[Envelope]
) -> tuple[list[list[_Version]], int, int]:
    """Lists the versions of each fragment that a tape has made, oldest first.

    Also returns the tape's last position, and that of RunClosed, or 0 for an open run.
    """
    records = iter(envelopes)
    first = fold(initial_state(opening), next(records))
    fragments = range(len(first.fragments))
    by_fragment = [[_Version(1, first.version_name(fragment))] for fragment in fragments]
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
            versions[index] = versions[index]._replace(is_stored=True)
        elif isinstance(event, RunClosed):
            closed_at = last
    return by_fragment, last, closed_at
