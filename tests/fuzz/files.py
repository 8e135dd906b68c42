"""Fuzz targets for files (tapes, keys, rosters, configs) and command-line addresses.

A tape is mutated as bytes, or as one record with the chain and seal repaired. The latter reaches
the fold, the page, tables and traces.
"""

from __future__ import annotations

import base64
import io
import json
import tempfile
from pathlib import Path

from blake3 import blake3

from decodiloco.config import load_config, parse_config
from decodiloco.connect.run_connection import resolve_run
from decodiloco.errors import ConfigInvalid, RulesUnknown
from decodiloco.monitor.track.points import PointFold
from decodiloco.operate.keys import ROSTER_FILE, KeyRequest, make_keys, read_roster
from replay.errors import Differs, PlaceUnknown, TapeCorrupt
from replay.page.history import RunHistory
from replay.page.moments import plain_moment, recorded_status
from replay.tables.events import ColumnWidths, TableBuilder, TableFilter, format_row
from replay.tables.rows import incarnation_rows, merge_rows, offer_rows
from replay.tables.trace import trace_entries
from replay.tape.file import TapeFileHeader, TapeFileScan, encode_header
from replay.tape.source import find_source
from streams.access.key_file import read_key
from streams.address import parse_address
from streams.codec import digest_of, encode_envelope, pack, unpack
from streams.envelope import Envelope, genesis_digest
from streams.errors import BadName, ChainBroken, UsageError
from streams.framing import encode_record, encode_seal
from streams.json_text import to_json
from streams.subjects import check_name
from tests.fuzz.messages import staged_drivers
from tests.fuzz.mutation import TEXTS, Mutator, as_json, as_msgpack, as_toml, mutable_copy

ENOUGH_BYTES = 2**26


class TapeTarget:
    """A tape file, scanned, folded and shown."""

    name = "tapes"
    allowed = (TapeCorrupt, ChainBroken, Differs, RulesUnknown)

    def __init__(self) -> None:
        self._driver = staged_drivers()[-1]
        self._run = self._driver.state.run
        self._records = [encode_envelope(record) for record in self._driver.tape]
        self._whole = self._sealed(self._records)
        self._fold(self._driver.tape)  # otherwise every case would end at the same allowed error

    def read(self, mutator: Mutator) -> str:
        roll = mutator.rng.random()
        if roll < 0.3:
            payload = mutator.bytes(self._whole)
        else:
            payload = self._sealed(self._mutate_records(mutator, len(self._records)))
        scan = TapeFileScan(io.BytesIO(payload), Path("fuzz.tape"))
        table = TableBuilder(TableFilter(clocks=True))
        records = []
        try:
            for record in scan.records():
                records.append(record)
                for line in table.rows([record]):
                    shown = format_row(line, ("a", "b", "c"), ColumnWidths(cut=True))
                    assert shown.isprintable(), shown
            _export(records)
            self._fold(records)
        except self.allowed as error:
            assert str(error).isprintable(), str(error)
            raise
        return f"{scan.ending} tape"

    def _fold(self, records: list[Envelope]) -> None:
        """The checked fold, and what the page and a tracker make of the events that pass it."""
        history, points = RunHistory(self._driver.opening), PointFold(self._driver.opening)
        try:
            for record in records:
                history.apply(record)
                points.apply(record)
        finally:
            if history.position:
                to_json(plain_moment(history.view, recorded_status(history.view)))
                to_json(history.timeline())
                RunHistory(self._driver.opening, history.saved())

    def _mutate_records(self, mutator: Mutator, count: int) -> list[bytes]:
        """Mutate one record and re-chain those after it."""
        at = mutator.rng.randrange(count)
        mutated = list(self._records)
        fields = unpack(mutated[at], ENOUGH_BYTES)
        if mutator.rng.random() < 0.7:
            fields = [*mutable_copy(fields)[:-1], mutator.tree(fields[-1])]
        else:
            fields = mutator.tree(fields)
        mutated[at] = as_msgpack(fields)
        for index in range(at + 1, count):
            fields = mutable_copy(unpack(mutated[index], ENOUGH_BYTES))
            fields[2] = digest_of(mutated[index - 1])
            mutated[index] = pack(fields)
        return mutated

    def _sealed(self, records: list[bytes]) -> bytes:
        body = encode_header(TapeFileHeader(self._run, "memory://trial"))
        body += b"".join(encode_record(record) for record in records if 0 < len(record) < 17_000)
        last = digest_of(records[-1]) if records else genesis_digest(self._run)
        return body + encode_seal(len(records), last, blake3(body))


def _export(records: list[Envelope]) -> None:
    """Tables and traces check only the chain, so they also get events that cannot be folded."""
    to_json([*merge_rows(records), *offer_rows(records, None), *incarnation_rows(records)])
    to_json(list(trace_entries(records)))


class KeyTarget:
    """A key file or a roster."""

    name = "keys"
    allowed = (UsageError, BadName)

    def __init__(self) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="fuzz-")
        folder = Path(self._folder.name)
        config = parse_config({"run": {"name": "trial"}, "here": {"store": "memory://fuzz"}})
        make_keys(config, folder, [KeyRequest("learner", "a")])
        self._key = (folder / "learner-a.nk").read_bytes()
        self._roster = json.loads((folder / ROSTER_FILE).read_text())
        self._path = folder / "mutated.nk"
        self._path.touch(0o600)

    def read(self, mutator: Mutator) -> str:
        try:
            return self._read(mutator)
        except self.allowed as error:
            message, seed = str(error), self._key.decode().split("\n")[-2]
            assert seed not in message and message.isprintable(), message
            raise

    def _read(self, mutator: Mutator) -> str:
        if mutator.rng.random() < 0.5:
            roster = as_json(mutator.tree(self._roster)).encode("utf-8", "surrogatepass")
            roster = mutator.bytes(roster) if mutator.rng.random() < 0.3 else roster
            (self._path.parent / ROSTER_FILE).write_bytes(roster)
            return f"{len(read_roster(self._path.parent, 'trial'))} in the roster"
        lines = self._key.split(b"\n")
        at = mutator.rng.randrange(len(lines))
        if mutator.rng.random() < 0.4:
            lines[at] = lines[at].partition(b": ")[0] + b": " + _some_text(mutator)
        elif mutator.rng.random() < 0.2:
            raw = mutator.bytes(base64.b32decode(lines[-2] + b"======"))
            lines[-2] = base64.b32encode(raw).rstrip(b"=")
        text = b"\n".join(lines)
        self._path.write_bytes(mutator.bytes(text) if mutator.rng.random() < 0.5 else text)
        key = read_key(str(self._path))
        assert key.seed not in repr(key) and key.seed not in str(key)
        check_name(key.identity.run, "run"), check_name(key.identity.id, "id")
        return f"a key of a {key.identity.role}"


def _some_text(mutator: Mutator) -> bytes:
    return mutator.rng.choice(TEXTS).encode("utf-8", "surrogatepass")


class ConfigTarget:
    """A run.toml."""

    name = "configs"
    allowed = (ConfigInvalid,)

    def __init__(self) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="fuzz-")
        self._path = Path(self._folder.name) / "run.toml"
        here = {"store": "file:///blobs", "nats": "nats://127.0.0.1:4222", "nats_key": "a.nk"}
        config = parse_config({"run": {"name": "trial"}, "here": here})
        self._tables = json.loads(config.model_dump_json(exclude_none=True))

    def read(self, mutator: Mutator) -> str:
        encoding = mutator.rng.choice(("utf-8",) * 4 + ("utf-8-sig", "utf-16", "utf-16-be"))
        text = as_toml(mutator.tree(self._tables), mutator.rng).encode(encoding, "surrogatepass")
        if mutator.rng.random() < 0.3:
            text = mutator.bytes(text)
        self._path.write_bytes(text)
        settings = ()
        if mutator.rng.random() < 0.3:
            key = mutator.rng.choice(("here.id", "name", "outer.lr", "\udcff", *TEXTS))
            value = mutator.rng.choice(("\udcff", "9" * 5000, "0x" + "f" * 9000, "[" * 2000, ""))
            settings = (f"{key}={mutator.rng.choice((value, mutator.scalar()))}",)
        try:
            config = load_config(self._path, settings)
        except ConfigInvalid as error:
            assert str(error).replace("\n", "").isprintable(), str(error)
            raise
        check_name(config.run.name, "run")
        return "a config"


class AddressTarget:
    """A RUN or TAPE argument. It must resolve, or raise an error that shows no password."""

    name = "addresses"
    allowed = (UsageError, PlaceUnknown)
    valid = (
        "nats://127.0.0.1:4222/demo?key=keys/viewer.nk&ca=keys/ca.pem",
        "tls://user:s3cret@nats.example:4222/demo",
        "nats://a:1,nats://b:2/demo",
        "ws://[::1]:80/demo/",
        "runs/demo",
    )

    def read(self, mutator: Mutator) -> str:
        text = mutator.rng.choice(self.valid)
        mutated = mutator.bytes(text.encode()).decode("utf-8", "replace")
        parsers = (parse_address, find_source, resolve_run)
        parse = mutator.rng.choice(parsers)
        try:
            parse(mutated)
        except self.allowed as error:
            is_whole = ":s3cret@" in mutated and mutated.count("s3cret") == 1
            assert not is_whole or "s3cret" not in str(error), str(error)
            return f"{parse.__name__}: {type(error).__name__}"
        return f"{parse.__name__}: resolved"
