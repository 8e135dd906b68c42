"""One pass over a tape, for commands that are also useful on an unfinished recording."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass

from replay.errors import TapeUnsealed
from replay.progress import Notify, ReportProgress
from replay.tape.source import TapeSource
from streams.envelope import Envelope

EVENTS_PER_REPORT = 1024


@dataclass(slots=True)
class SinglePass:
    """Iterates checked records. A file without a seal ends with a note; other damage raises."""

    source: TapeSource
    report_progress: ReportProgress
    notify: Notify
    position: int = 0
    unsealed: bool = False

    def __iter__(self) -> Iterator[Envelope]:
        with closing(self.source.open_reader()) as reader:
            total = 0 if self.source.path else reader.last  # a file would be read twice for it
            try:
                for envelope in reader.read_all():
                    self.position = envelope.position
                    if self.position % EVENTS_PER_REPORT == 0:
                        self.report_progress(self.position, total)
                    yield envelope
            except TapeUnsealed:
                self.unsealed = True
                self.notify(
                    f"{self.source.description} has no seal, so the run may have more than these "
                    f"{self.position} events; `replay record` completes the file"
                )
