"""Appends to a tape file, and continues one after a crash.

The writer holds an exclusive lock. Readers need none: they trust only a sealed file.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import BinaryIO

from blake3 import blake3

from replay.errors import TapeFileBusy, Unwritable
from replay.tape.file import TapeFileHeader, TapeFileScan, encode_header
from streams.atomic_file import write_atomically
from streams.chain import Chain
from streams.codec import encode_envelope
from streams.envelope import Envelope
from streams.errors import os_errors_as
from streams.file_lock import try_lock
from streams.framing import encode_record, encode_seal


class TapeFileWriter:
    """A tape file open for appending. Create it with `open_writer`. Not thread-safe.

    `chain` is the last complete record, `torn_bytes` the size of an incomplete one after it. The
    first write removes a seal or a torn tail, so opening alone never changes the file.
    """

    def __init__(self, file: BinaryIO, path: Path, scan: TapeFileScan) -> None:
        """Continues a tape file after the last complete record that `scan` has read.

        `torn_bytes` are those of an incomplete record after it. They, or the closing checksum
        (seal), stay in the file until the first write.
        """
        self.path = path
        self.header = scan.header
        self.chain: Chain = scan.chain
        tail_bytes = os.fstat(file.fileno()).st_size - scan.offset
        self.torn_bytes = tail_bytes if scan.ending == "torn" else 0
        self._file = file
        self._offset = scan.offset
        self._hasher: blake3 = scan.hasher
        self._is_sealed = scan.ending == "sealed"
        self._is_at_end = False

    def append(self, envelopes: Sequence[Envelope]) -> None:
        """Writes records that follow the last one, or raises ChainBroken before any is written."""
        chain = self.chain
        pieces = []
        for envelope in envelopes:
            chain = chain.extend(envelope)
            pieces.append(encode_record(encode_envelope(envelope)))
        self._write(b"".join(pieces))
        self.chain = chain

    def sync(self) -> None:
        """Makes all appended records durable, also against a power loss."""
        with _errors_as_unwritable(self.path):
            self._file.flush()
            os.fsync(self._file.fileno())

    def seal(self) -> None:
        """Writes the seal, syncs and closes. Only a sealed file can be read."""
        if not self._is_sealed:
            self._write(encode_seal(self.chain.position, self.chain.tip, self._hasher))
            self.sync()
        self.close()

    def close(self) -> None:
        """Closes the file. Without a seal it can be continued, but not read."""
        with _errors_as_unwritable(self.path):  # it writes what a full disk has left in the buffer
            self._file.close()

    def _write(self, data: bytes) -> None:
        """Appends bytes. The first call cuts off an old closing checksum or a partial record."""
        with _errors_as_unwritable(self.path):
            if not self._is_at_end:
                self._file.truncate(self._offset)
                self._file.seek(self._offset)
                self._is_at_end = True
                self._is_sealed = False
            self._file.write(data)
        self._hasher.update(data)


def open_writer(path: Path, header: TapeFileHeader) -> TapeFileWriter:
    """Opens a tape file for appending, and creates it if needed.

    An existing file is checked completely; the torn tail of a killed recorder is accepted. Raises
    TapeCorrupt or ChainBroken for any other damage, TapeFileBusy while another process records into
    it, and Unwritable for I/O errors.
    """
    with _errors_as_unwritable(path), ExitStack() as on_failure:
        if not path.exists():
            write_atomically(path, encode_header(header))  # so that a header is never torn
        if not path.is_file():
            raise Unwritable(f"tape file {path}: not a regular file; name another one with -o")
        file = on_failure.enter_context(path.open("r+b"))
        _lock(file, path)
        scan = TapeFileScan(file, path)
        scan.skip_to_end()
        writer = TapeFileWriter(file, path, scan)
        on_failure.pop_all()
        return writer


def _lock(file: BinaryIO, path: Path) -> None:
    if not try_lock(file):
        raise TapeFileBusy(
            f"tape file {path}: another process is recording into it; stop that one, or name "
            "another file with -o"
        )


@contextmanager
def _errors_as_unwritable(path: Path) -> Iterator[None]:
    with os_errors_as(Unwritable, f"tape file {path}"):
        yield
