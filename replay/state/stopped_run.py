"""What `decodiloco retain` needs of a run that has a tape file and no running server."""

from __future__ import annotations

from os.path import isfile
from pathlib import Path

from decodiloco.operate.retain import StoredRun
from decodiloco.process.progress import Notify
from replay.state.rebuild import read_run
from replay.tape.source import TAPE_NAME, find_source


def read_stopped_run(place: str, store_endpoint: str | None, notify: Notify) -> StoredRun | None:
    """Reads a stopped run from its tape file. None if it has none, or if its server has the run."""
    path = Path(place)
    folder = path.parent if path.suffix == ".toml" else path
    tape = path if path.suffix == ".tape" else folder / TAPE_NAME
    if not isfile(tape):  # noqa: PTH113 - `Path.is_file` raises for a name that is too long
        return None
    source = find_source(place, None, store_endpoint)
    if source.path is None:
        return None
    if source.note:  # the file may be behind a server that does not answer
        notify(source.note)
    with read_run(source.as_far_as_recorded(notify)) as (opening, _, envelopes):
        return StoredRun.of(opening, envelopes)
