"""A local copy of a run's archive, so that a restore can read it often and download it once."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager
from itertools import islice

from decodiloco.connect.archive import read_archive
from decodiloco.process.progress import ReportProgress
from decodiloco.store.blobs import BlobStore
from streams.chain import Chain
from streams.envelope import Envelope
from streams.errors import TransientError, os_errors_as
from streams.segment import decode_segment, encode_segment
from streams.tape import BATCH_MAX


class FetchedArchive:
    """The records in an unnamed file, as segments of one append each. Any thread may read them."""

    def __init__(self, store: BlobStore, run: str) -> None:
        self.store = store
        self.run = run
        self._extents: list[tuple[int, int]] = []  # size and offset of each segment
        with _disk_errors():
            self._file = tempfile.TemporaryFile()  # noqa: SIM115  # see `close`

    def fetch(self, report_progress: ReportProgress) -> Iterator[Envelope]:
        """Downloads the archive into the local file, and yields its records on the way.

        Raises as `read_archive` does.
        """
        records = read_archive(self.store, self.run, report_progress)
        chain = Chain(self.run)
        while batch := list(islice(records, BATCH_MAX)):
            payload = encode_segment(chain, batch)
            with _disk_errors():
                self._extents.append((len(payload), self._file.tell()))
                self._file.write(payload)
                self._file.flush()
            chain = Chain(self.run, batch[-1].position, batch[-1].digest)
            yield from batch

    def records(self, after: int = 0) -> Iterator[Envelope]:
        """Reads the records after position `after` from the local copy of the archive.

        The copy has segments of BATCH_MAX records, whose sizes and offsets are in `_extents`.
        """
        skipped_segments, skipped_records = divmod(after, BATCH_MAX)
        for size_bytes, offset in self._extents[skipped_segments:]:
            with _disk_errors():
                payload = os.pread(self._file.fileno(), size_bytes, offset)
            segment = decode_segment(payload, "of the archive's local copy")
            yield from segment.records[skipped_records:]
            skipped_records = 0

    def close(self) -> None:
        with _disk_errors():
            self._file.close()


def _disk_errors() -> AbstractContextManager[None]:
    advice = "set TMPDIR to a folder with room for the run's tape"
    return os_errors_as(TransientError, "cannot keep a local copy of the archive", advice)
