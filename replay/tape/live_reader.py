"""Reads a live run's tape from its server, from synchronous code."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack

from decodiloco.connect.run_connection import check_reader_key
from decodiloco.process.network_thread import NetworkThread
from streams.address import redacted_address
from streams.chain import Chain
from streams.envelope import Envelope
from streams.errors import ChainBroken, StreamMissing, TransientError
from streams.nats.connection import connect
from streams.tape import BATCH_MAX, Tape

CLIENT = "replay"


class LoopThread(NetworkThread):
    """An event loop in its own thread, so that it also works under a running loop (notebooks)."""

    def stop(self) -> None:
        if self.can_wait():
            super().stop()
        else:
            self.loop.call_soon_threadsafe(self.loop.stop)

    def can_wait(self) -> bool:
        """Whether `call` would return.

        The garbage collector closes an abandoned iterator in any thread, also in this loop's, and
        at exit, when daemon threads no longer run.
        """
        return not sys.is_finalizing() and threading.current_thread() is not self._thread


class LiveReader:
    """A `TapeReader` of a live run, up to its last record when it is opened.

    Raises ServerUnreachable, PermissionDenied or StreamMissing when the tape cannot be read.
    """

    def __init__(self, url: str, run: str) -> None:
        """Connects to a run's server from a thread of its own, and reads the tape's extent."""
        with ExitStack() as stack:
            self._loop = LoopThread(CLIENT)
            stack.callback(self._loop.stop)
            connection = self._loop.call(connect(url, CLIENT))

            def disconnect() -> None:
                if self._loop.can_wait():
                    self._loop.call(connection.close())

            stack.callback(disconnect)
            # Checked only once a server answers. Without one, the caller reads the tape file, for
            # which the key does not matter.
            check_reader_key(url)
            self._tape: Tape = connection.tape(run)
            records = self._loop.call(self._tape.read(0, 1))
            if not records:
                raise StreamMissing(
                    f"run {run}: the server at {redacted_address(url)} has no record of it"
                )
            self.first = records[0]
            self.last = self._loop.call(self._tape.last())
            self._open = stack.pop_all()

    def read_all(self) -> Iterator[Envelope]:
        chain = Chain(self._tape.run)
        for envelope in self.read(0):
            chain = chain.extend(envelope)
            yield envelope

    def read(self, after: int) -> Iterator[Envelope]:
        while after < self.last:
            for envelope in self._batch(after, BATCH_MAX):
                yield envelope
                after = envelope.position

    def read_backwards(self, kind: str, upto: int) -> Iterator[Envelope]:
        """The events of one kind from position `upto` back to the first."""
        stop = min(upto, self.last)
        while stop > 0:
            start = max(0, stop - BATCH_MAX)
            batch = self._batch(start, stop - start)
            yield from (record for record in reversed(batch) if record.event.kind == kind)
            stop = start

    def close(self) -> None:
        self._open.close()

    def _batch(self, after: int, limit: int) -> list[Envelope]:
        """Fetches 1 to `limit` records that follow `after`, in order, none beyond `last`."""
        records = self._loop.call(self._tape.read(after, min(limit, self.last - after)))
        if not records:
            raise TransientError(
                f"run {self._tape.run}: the server returned nothing after position {after}, though "
                f"the tape ends at {self.last}; is the stream being deleted?"
            )
        for position, envelope in enumerate(records, after + 1):
            if envelope.position != position:
                raise ChainBroken(position, f"the record there has position {envelope.position}")
        return records
