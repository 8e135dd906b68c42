"""Ids become paths, subjects and keys, so every entry point must reject unsafe ones."""

import json
from collections.abc import Callable
from io import BytesIO
from pathlib import Path

import pytest

from decodiloco.config import load_config, parse_config
from decodiloco.operate.keys import ROSTER_FILE, KeyRequest, read_roster
from decodiloco.store import keys
from decodiloco.store.backends.memory import MemoryStore
from replay.tape.file import MAGIC, VERSION, TapeFileScan
from streams import subjects
from streams.access.permissions import Identity
from streams.address import parse_run_address
from streams.codec import decode_message, pack
from streams.errors import Failure
from streams.events import EvaluationReported
from streams.framing import SEAL_BYTES, encode_file_header
from streams.segment import MAGIC as SEGMENT_MAGIC
from streams.segment import decode_segment
from tests.support.builders import closing, joined, manifest

UNSAFE_NAMES = (
    "..", "../b", "/etc/passwd", "a/b", "a\\b", "a.b", "a b", "*", ">", "$JS", "a*", "a\n", "\na",
    "a\x00", "A", "ä", "а", "-a", "_a", "a_b", "a%2fb", "~", "a;rm", "`a`", "$(a)", "a\r\nPUB x 1",
    "nul\u200b", "a" * 49, "",
)  # fmt: skip
BLOB = manifest("a blob", codec="bf16")


def tables(**run: object) -> dict[str, object]:
    return {"run": {"name": "trial", **run}, "here": {"store": "memory://x"}}


def here(**fields: object) -> dict[str, object]:
    return {"run": {"name": "trial"}, "here": {"store": "memory://x", **fields}}


def raw(message: object, **fields: object) -> object:
    return decode_message(pack([1, message.kind, {**message.model_dump(), **fields}]))


def rostered(name: str, folder: Path) -> object:
    each = {"public": "U", "role": "learner", "id": name, "regions": ["home"]}
    (folder / ROSTER_FILE).write_text(json.dumps({"run": "trial", "keys": [each]}))
    return read_roster(folder, "trial")


def overridden(name: str, folder: Path) -> object:
    path = folder / "run.toml"
    path.write_text('[run]\nname = "trial"\n[here]\nstore = "memory://x"\n')
    return load_config(path, [f"here.id={json.dumps(name)}"])


EntryPoint = Callable[[str, Path], object]
ENTRY_POINTS: dict[str, EntryPoint] = {
    "a run's name": lambda name, _: parse_config(tables(name=name)),
    "a region": lambda name, _: parse_config(tables(regions=["home", name])),
    "an id in a config": lambda name, _: parse_config(here(id=name)),
    "an id that is set": overridden,
    "a learner of a message": lambda name, _: raw(joined(), learner=name),
    "a region of a message": lambda name, _: raw(joined(), region=name),
    "a sender of a message": lambda name, _: raw(closing(), speaker=name),
    "a tape": lambda name, _: subjects.tape_stream(name),
    "an inbox": lambda name, _: subjects.inbox_stream("trial", name),
    "a sender's subject": lambda name, _: subjects.inbox_subject("trial", "home", name,
                                                                   EvaluationReported),
    "a follower": lambda name, _: subjects.tape_filters("trial", name),
    "a heartbeat": lambda name, _: subjects.heartbeat_subject("trial", "learner", name),
    "a run's opening": lambda name, _: keys.opening_key(name, BLOB),
    "a delta": lambda name, _: keys.delta_key("trial", name, 3, 0, 4, BLOB),
    "a checkpoint": lambda name, _: keys.checkpoint_key("trial", name, 4, BLOB),
    "a fragment": lambda name, _: keys.global_key(name, 0, 1, BLOB),
    "a blob": lambda name, _: MemoryStore("x").put(f"trial/{name}", [b""]),
    "an address": lambda name, _: parse_run_address(f"nats://127.0.0.1:1/{name}"),
    "a key request": lambda name, _: KeyRequest("learner", name).identity(
        parse_config(tables())),
    "an identity": lambda name, _: Identity("trial", "learner", name, ("home",)),
    "a roster": rostered,
    "a tape file": lambda name, folder: TapeFileScan(
        BytesIO(encode_file_header(MAGIC, VERSION, pack([name, "memory://x"]))), folder / "x.tape"),
    "a segment": lambda name, _: decode_segment(
        encode_file_header(SEGMENT_MAGIC, 1, pack([name, 0, bytes(32)])) + bytes(SEAL_BYTES), "1"),
}  # fmt: skip


@pytest.mark.parametrize("entry", ENTRY_POINTS)
def test_every_entry_point_rejects_unsafe_names(entry, tmp_path):
    for name in UNSAFE_NAMES:
        if (entry, name) in ALLOWED:
            continue
        with pytest.raises(Failure):
            print(f"{name!r} was taken: {ENTRY_POINTS[entry](name, tmp_path)!r}")
    assert {path.name for path in tmp_path.iterdir()} <= {ROSTER_FILE, "run.toml"}


ALLOWED = {
    # These are valid at this entry point, with another meaning.
    *(("a blob", name) for name in ("a/b", "a_b", "a" * 49)),
    ("an address", "a/b"),
}
