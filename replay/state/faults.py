"""Reads a tape for `decodiloco up --faults`."""

from __future__ import annotations

from contextlib import closing

from decodiloco.config import RunConfig
from decodiloco.launch.faults.recorded import RecordedFaults, read_faults
from decodiloco.process.progress import Notify, ignore_progress
from replay.state.rebuild import opening_event, read_opening
from replay.tape.source import SinglePass, TapeSource, find_source
from streams.errors import Failure
from streams.events import RunOpened


def faults_of(place: str, notify: Notify) -> RecordedFaults:
    """Reads the failures that a recorded run went through, for `up --faults` to repeat.

    If the run's settings can be read, their planned end and learners are passed on. A tape file
    that a killed run left unfinished is accepted, with a note.
    """
    source = find_source(place)
    records = iter(SinglePass(source, ignore_progress, notify))
    first = next(records, None)
    opened = opening_event(first, source)
    run = _planned_run(source, opened)
    if run is None:
        return read_faults(records, None)
    return read_faults(records, run.end, run.learners_expected)


def _planned_run(source: TapeSource, opened: RunOpened) -> RunConfig | None:
    """The run's settings, or None without its store: the tape shows its length nearly as well."""
    try:
        with closing(source.open_store(opened)) as store:
            return read_opening(store, opened).run
    except Failure:
        return None
