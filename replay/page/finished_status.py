"""`decodiloco status` of a finished run whose server is stopped, from its recorded tape."""

from __future__ import annotations

from decodiloco.monitor.status.report import StatusReport, status_report
from decodiloco.monitor.status.rollback import ForkSource
from decodiloco.monitor.status.run_view import empty_view
from decodiloco.store.run.retention import KeptStates
from replay.page.indexed_run import shell_arguments
from replay.state.rebuild import read_run
from replay.tape.source import find_source


def finished_status(place: str, store_endpoint: str | None = None) -> StatusReport | None:
    """None if the run is not closed: that its server is stopped is then the news."""
    with read_run(find_source(place, None, store_endpoint)) as (opening, _, envelopes):
        view, kept = empty_view(opening), KeptStates(opening.step)
        for envelope in envelopes:
            view.apply(envelope)
            kept.add(envelope)
    fork = ForkSource(shell_arguments(place, None, store_endpoint), kept.ranges())
    return status_report(view, {}, view.time_seconds, source=fork) if view.state.closed else None
