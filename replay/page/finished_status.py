"""`decodiloco status` of a finished run whose server is stopped, from its recorded tape."""

from __future__ import annotations

from contextlib import closing

from decodiloco.connect.cache_file import print_note
from decodiloco.monitor.status.report import StatusReport, status_report
from decodiloco.monitor.status.rollback import ForkSource
from decodiloco.monitor.status.snapshot import FoldedTape, StatusSnapshot
from replay.page.indexed_run import shell_arguments
from replay.state.rebuild import opening_event, read_opening
from replay.tape.source import TapeSource, find_source


def finished_status(place: str, store_endpoint: str | None = None) -> StatusReport | None:
    """The status from the tape. None if the run is not closed: its stopped server is the news."""
    folded = _fold(find_source(place, None, store_endpoint))
    view = folded.view
    fork = ForkSource(shell_arguments(place, None, store_endpoint), folded.kept.ranges())
    return status_report(view, {}, view.time_seconds, source=fork) if view.state.closed else None


def _fold(source: TapeSource) -> FoldedTape:
    """Replays a recorded tape to its end, to get the run's final status.

    It resumes from the status that an earlier call has cached beside the tape, and caches its own.
    """
    with closing(source.open_reader()) as reader:
        first = next(reader.read(0), None)
        opened = opening_event(first, source)
        assert first is not None
        with closing(source.open_store(opened)) as store:
            opening = read_opening(store, opened)
        folder = source.path.parent if source.path else None
        snapshot = StatusSnapshot(folder, opening, first, print_note)
        folded = snapshot.resume_from(lambda position: next(reader.read(position - 1), None))
        for envelope in reader.read(folded.position):
            folded.apply(envelope)
    snapshot.save_if_due(folded)
    return folded
