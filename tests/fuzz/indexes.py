"""The fuzz target for what `replay watch` parses: its index, and a tape file that grows."""

from __future__ import annotations

import tempfile
import zlib
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from decodiloco.connect.cache_file import encode_saved, with_checksum
from replay.errors import TapeCorrupt
from replay.page.history import RunHistory
from replay.page.indexed_run import decode_index
from replay.tape.growing_reader import GrowingFileReader
from streams.errors import ChainBroken, Unreadable
from tests.fuzz.mutation import Mutator
from tests.support.forged_tapes import saved_run, tape_path


class IndexTarget:
    """The checksum of an index is repaired, so that a mutation reaches the decoders."""

    name = "indexes"
    allowed = (Unreadable, TapeCorrupt, ChainBroken)

    def __init__(self) -> None:
        self._folder = tempfile.TemporaryDirectory()
        run = saved_run(Path(self._folder.name))
        history = RunHistory(run.opening)
        for record in run.tape[:40]:
            history.apply(record)
        self._opening, self._saved = run.opening, history.saved()
        self._path = tape_path(run)
        self._tape = self._path.read_bytes()

    def read(self, mutator: Mutator) -> str:
        roll, saved = mutator.rng.random(), self._saved
        if roll < 0.3:
            self._path.write_bytes(mutator.bytes(self._tape))
            with closing(GrowingFileReader(self._path)) as reader:
                reader.refresh()
                assert len(list(reader.read(0))) == reader.last
                assert not reader.is_sealed or self._path.read_bytes() == self._tape
            return "tape"
        if roll < 0.6:
            body = mutator.bytes(encode_saved(saved))
        else:
            view = zlib.compress(mutator.bytes(zlib.decompress(saved.view)))
            body = encode_saved(replace(saved, view=view))
        decode_index(self._opening, with_checksum(body))
        return "index"
