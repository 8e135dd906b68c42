"""Every size limit, as the source of both docs/reference/config.md and its test.

`reach(n)` submits an input of size n. It must succeed at the limit and raise a Failure above it.
"""

from __future__ import annotations

import io
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from blake3 import blake3

from decodiloco.config import CONFIG_BYTES_MAX, TrainingConfig, load_config, parse_config
from decodiloco.errors import BlobMissing
from decodiloco.gateway import s3 as gateway_s3
from decodiloco.gateway import server
from decodiloco.launch import plan
from decodiloco.launch.invitations import GUESTS_MAX
from decodiloco.learner.checkpoint.format import NESTING_MAX, NOTES_BYTES_MAX
from decodiloco.learner.ranks import wire
from decodiloco.learner.ranks.wire import MESSAGE_BYTES_MAX
from decodiloco.operate.keys import KeyRequest, make_keys
from decodiloco.protocol import delta_checks
from decodiloco.protocol.admission import LEARNERS_MAX, SENDERS_MAX, Admitted, InvalidMessage
from decodiloco.protocol.invalid_messages import INVALID_MESSAGES_SECONDS, SUBJECTS_MAX
from decodiloco.session.data.data_order import STATE_BYTES_MAX
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.blobs import KEY_BYTES_MAX, SMALL_BYTES_MAX, checked_key, read_small
from decodiloco.store.formats.header import (
    DIMENSIONS_MAX,
    HEADER_BYTES_MAX,
    LENGTH_BYTES,
    TENSORS_MAX,
    BlobHeader,
    lay_out,
    parse_header,
    render_header,
)
from decodiloco.store.formats.tensors import open_tensors
from decodiloco.training.text import corpus, documents
from decodiloco.training.text.documents import TITLE_LINES_MAX
from decodiloco.training.text.files import FILES_MAX, find_files
from decodiloco.training.text.sample import FITTED_CONTEXT_MAX
from replay.errors import TapeCorrupt
from replay.tape.file import HEADER_BYTES_MAX as TAPE_HEADER_BYTES_MAX
from replay.tape.file import MAGIC, VERSION, TapeFileScan, encode_header
from replay.tape.file import TapeFileHeader as TapeHeader
from streams import errors
from streams.access import invitation
from streams.access.key_file import KEY_BYTES_MAX as KEY_FILE_BYTES_MAX
from streams.access.key_file import read_key
from streams.codec import (
    DEPTH_MAX,
    ENVELOPE_BYTES_MAX,
    EVENT_BYTES_MAX,
    decode_message,
    pack,
    unpack,
)
from streams.event_parts import CURSOR_BYTES_MAX, FRAGMENTS_MAX
from streams.events import DeltaRefused, LearnerMessage
from streams.framing import LENGTH, encode_file_header
from streams.heartbeats import HEARTBEAT_BYTES_MAX, decode_heartbeat
from streams.manifest import Manifest
from streams.subjects import check_name
from streams.value import replace
from tests.support.builders import adopted, closing, fault_injected, joined, offered
from tests.support.syncer_driver import ELEMENTS, SyncerDriver

KEY = "trial/delta/b/3/f0-24-0011223344556677"


@dataclass(frozen=True, slots=True)
class Limit:
    """A limit of `most` units, defined by `source`. `error` matches the message above it."""

    what: str
    most: int
    unit: str
    source: str
    error: str
    reach: Callable[[int], object]
    step: int = 1


class TooMuch(errors.UsageError):
    """Raised where the product returns a refusal instead of raising an error."""


def _decode_with(message: LearnerMessage, **fields: Any) -> LearnerMessage:
    """Encode the message with changed fields, and decode it."""
    return decode_message(pack([1, message.kind, {**message.model_dump(), **fields}]))


def _heartbeat(size: int) -> None:
    payload = b"\x81\xa1w\xda" + (size - 6).to_bytes(2, "big") + b"x" * (size - 6)
    if decode_heartbeat("learner", "a", payload) is None:
        raise TooMuch(f"a heartbeat of {size} bytes is ignored")


def _offer_bytes(more: int) -> None:
    driver = _open_run()
    named = Manifest(bytes=2 * ELEMENTS + more, digest=bytes(32), codec="bf16")
    driver.train("a")
    verdict = driver.send(driver.offer("a", 1, manifest=named))
    assert isinstance(verdict, Admitted)
    if isinstance(verdict.event, DeltaRefused):
        raise TooMuch(verdict.event.reason)


def _joins(count: int) -> None:
    driver = _open_run()
    learner = driver.state.learners["a"]
    driver.state = replace(driver.state, learners={f"x{n}": learner for n in range(count - 1)})
    _verdict(driver, joined("new", layout_digest=driver.opening.layout.digest, seen=3))


def _senders(count: int) -> None:
    driver = _open_run()
    driver.state = replace(driver.state, speakers={f"x{n}": (1, 1) for n in range(count - 1)})
    _verdict(driver, closing(speaker="new"))


def _verdict(driver: SyncerDriver, message: LearnerMessage) -> None:
    verdict = driver.send(message)
    if isinstance(verdict, InvalidMessage):
        raise TooMuch(verdict.reason)


def _open_run() -> SyncerDriver:
    driver = SyncerDriver()
    driver.join("a"), driver.open_round()
    return driver


def header_of(*tensors: tuple[str, tuple[int, ...]]) -> bytes:
    """The header of a blob of these tensors, without their data."""
    named = [(name, "U8", shape) for name, shape in tensors]
    return render_header(BlobHeader(lay_out(named), (), None))


def _header_bytes(size: int) -> None:
    start = header_of(("n" * (size - len(header_of(("", (0,))))), (0,)))
    assert len(start) == size
    store = MemoryStore("limits")
    store.put(KEY, [start])
    named = Manifest(bytes=size, digest=blake3(start).digest(), codec="raw")
    open_tensors(store, KEY, named)


def _tensors(count: int) -> None:
    parse_header(header_of(*((f"{n:06}", (0,)) for n in range(count))), KEY)


def _ranks(count: int) -> None:
    group = wire.RankGroup(0, tuple(range(count)), None, "learner a")
    wire._check_arrivals(group, dict.fromkeys(range(count), (group.label, wire.DDP, 0)))


def _json_line(length: int) -> None:
    line = '{"text": "x"}'.ljust(length - 1) + "\n"
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "text.jsonl").write_text(line)
        list(documents.read_documents(find_files(f"{folder}/*")))


def _small(size: int) -> None:
    try:
        read_small(MemoryStore("limits"), KEY, Manifest(bytes=size, digest=bytes(32), codec="raw"))
    except BlobMissing:
        return  # the size was accepted


def _tape_frame(size: int) -> None:
    start = encode_header(TapeHeader("trial", "memory://trial"))
    file = io.BytesIO(start + LENGTH.pack(size) + b"\xc1" * size)
    with pytest.raises(TapeCorrupt) as caught:  # the frame does not hold a valid record
        list(TapeFileScan(file, Path("limits.tape")).records())
    if "cannot be read" not in str(caught.value):
        raise caught.value


def _tape_header(size: int) -> None:
    body = pack(["trial", "x" * (size - 10)])
    assert len(body) == size
    TapeFileScan(io.BytesIO(encode_file_header(MAGIC, VERSION, body)), Path("limits.tape"))


def _key_file(size: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        config = parse_config({"run": {"name": "trial"}, "here": {"store": "memory://x"}})
        make_keys(config, Path(folder), [KeyRequest("learner", "a")])
        path = Path(folder) / "learner-a.nk"
        held = path.read_bytes()
        path.write_bytes(b"#" * (size - len(held)) + b"\n" + held.rstrip())
        read_key(str(path))


def _config_file(size: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "run.toml"
        text = b'[run]\nname = "trial"\n[here]\nstore = "memory://x"\n#'
        path.write_bytes(text + b"x" * (size - len(text)))
        load_config(path)


def _run(**fields: Any) -> None:
    parse_config({"run": {"name": "trial", **fields}, "here": {"store": "memory://x"}})


def _nested(depth: int) -> None:
    value: object = 0
    for _ in range(depth):
        value = [value]
    unpack(pack(value), 1000)


LIMITS: tuple[Limit, ...] = (
    Limit("a message or an event", EVENT_BYTES_MAX, "bytes", "EVENT_BYTES_MAX",
          "of 16384 allowed", lambda n: _sized(n, EVENT_BYTES_MAX)),
    Limit("an event with its envelope", ENVELOPE_BYTES_MAX, "bytes", "ENVELOPE_BYTES_MAX",
          "of 17408 allowed", lambda n: _sized(n, ENVELOPE_BYTES_MAX)),
    Limit("nested lists and maps", DEPTH_MAX, "levels", "DEPTH_MAX", "too deep",
          _nested),
    Limit("the name of a run, region, learner, syncer", 48, "characters", "NAME_RULE", "1 to 48",
          lambda n: check_name("a" * n, "learner")),
    Limit("a count in a message", 2**53, "", "Count", "less than or equal",
          lambda n: _decode_with(offered("a"), seen=n)),
    Limit("a cursor", CURSOR_BYTES_MAX, "bytes", "CURSOR_BYTES_MAX", "at most 1024",
          lambda n: _decode_with(offered("a"), cursor=b"x" * n)),
    Limit("a fingerprint", 400, "characters", "LearnerJoined", "at most 400",
          lambda n: _decode_with(joined("a"), fingerprint="x" * n)),
    Limit("a fault's name, or its target", 64, "characters", "HardshipInjected", "at most 64",
          lambda n: _decode_with(fault_injected(), target="x" * n)),
    Limit("adoptions in a message", 64, "", "DeltaOffered", "at most 64",
          lambda n: _decode_with(offered("a"), adopted=[adopted().model_dump()] * n)),
    Limit("versions in a message", FRAGMENTS_MAX, "", "FRAGMENTS_MAX", "at most 1024",
          lambda n: _decode_with(joined("a"), versions=[0] * n)),
    Limit("fragments of a run", FRAGMENTS_MAX, "", "FRAGMENTS_MAX", "less than or equal",
          lambda n: _run(fragments=n)),
    Limit("regions of a run", 16, "", "RunConfig.regions", "at most 16",
          lambda n: _run(regions=["home", *(f"r{each}" for each in range(n - 1))])),
    Limit("learner ids over a whole run", LEARNERS_MAX, "", "LEARNERS_MAX", "take the id of one",
          _joins),
    Limit("evaluators, operators and injectors over a whole run", SENDERS_MAX, "",
          "SENDERS_MAX", "has heard 1024 speakers", _senders),
    Limit("a heartbeat", HEARTBEAT_BYTES_MAX, "bytes", "HEARTBEAT_BYTES_MAX", "ignored",
          _heartbeat),
    Limit("a delta, beyond its fragment's elements", delta_checks.HEADER_BYTES_MAX, "bytes",
          "delta_checks.HEADER_BYTES_MAX", "^size ", _offer_bytes),
    Limit("the header of a blob of tensors", HEADER_BYTES_MAX, "bytes", "HEADER_BYTES_MAX",
          "a header of", _header_bytes, LENGTH_BYTES),
    Limit("tensors in a blob", TENSORS_MAX, "", "TENSORS_MAX", "too many tensors", _tensors),
    Limit("dimensions of a tensor", DIMENSIONS_MAX, "", "DIMENSIONS_MAX", "shape of",
          lambda n: parse_header(header_of(("a", (0,) * n)), KEY)),
    Limit("one dimension of a tensor", 2**53 - 1, "elements", "header", "shape of",
          lambda n: parse_header(header_of(("a", (n, 0))), KEY)),
    Limit("an opening, report, snapshot", SMALL_BYTES_MAX, "bytes", "SMALL_BYTES_MAX",
          "no small blob is", _small),
    Limit("the key of a blob", KEY_BYTES_MAX, "characters", "KEY_BYTES_MAX", "characters at most",
          lambda n: checked_key("a" * n)),
    Limit("a record of a tape file", ENVELOPE_BYTES_MAX, "bytes", "ENVELOPE_BYTES_MAX",
          "is above the limit", _tape_frame),
    Limit("the header of a tape file", TAPE_HEADER_BYTES_MAX, "bytes", "HEADER_BYTES_MAX",
          "cannot be read", _tape_header),
    Limit("a key file", KEY_FILE_BYTES_MAX, "bytes", "KEY_BYTES_MAX", "is not a key|broken key",
          _key_file),
    Limit("a run.toml", CONFIG_BYTES_MAX, "bytes", "CONFIG_BYTES_MAX", "larger than",
          _config_file),
    Limit("ranks of a learner", wire.RANKS_MAX, "", "wire.RANKS_MAX",
          "several learners", _ranks),
    Limit("training text of the built-in model", corpus.TEXT_BYTES_MAX, "bytes", "TEXT_BYTES_MAX",
          "narrow the glob", lambda size: corpus._check_size(TrainingConfig(), size)),
    Limit("a line of a JSONL file", documents.RECORD_CHARACTERS_MAX, "characters",
          "RECORD_CHARACTERS_MAX", "split it", _json_line),
    Limit("learners of `demo` and `up`", plan.LEARNERS_MAX, "", "plan.LEARNERS_MAX",
          "one machine", plan.learner_ids),
    Limit("mergers of `demo` and `up`", plan.MERGERS_MAX, "", "MERGERS_MAX", "one machine",
          plan.merger_ids),
    Limit("`--ranks` on one machine", plan.RANKS_MAX, "", "plan.RANKS_MAX", "one machine",
          lambda ranks: plan.ClusterSize(1, 1, ranks=ranks)),
)  # fmt: skip

OTHER_LIMITS = f"""
## Other limits of a learner

| what | at most | above it |
|---|---|---|
| files that `training.data` matches | {FILES_MAX:,} | refused |
| lines above a table's header | {TITLE_LINES_MAX} | refused |
| a context that is fitted to chats | {FITTED_CONTEXT_MAX:,} tokens | chats are cut and counted |
| a data loader's state with `use_state`, compressed | {STATE_BYTES_MAX:,} bytes | refused |
| a message between ranks, without tensors | {MESSAGE_BYTES_MAX:,} bytes | the learner fails |
| nested lists and dicts in an optimizer's state | {NESTING_MAX} levels | it is not checkpointed |
| a checkpoint without its tensors | {NOTES_BYTES_MAX:,} bytes | it is not restored |
| valid invitations of a run | {GUESTS_MAX} | `invite` refuses |
| a file with an invitation | {invitation.BYTES_MAX:,} bytes | the rest is not read |
| one request to a gateway's store, or its answer | {gateway_s3.BODY_BYTES_MAX:,} bytes | refused |
| unfinished uploads of a guest | {gateway_s3.UPLOADS_MAX} | the oldest ends |
| connections to a gateway without an invitation | {server.UNPROVEN_MAX} | an old one ends |
| a guest's blobs on the host | [its quota](operations.md#guest-quotas) | refused |
"""


def _sized(size: int, most: int) -> None:
    unpack(b"\xc5" + (size - 3).to_bytes(2, "big") + b"x" * (size - 3), most)


def limits_page() -> str:
    """The last section of docs/reference/config.md."""
    lines = [
        "Input above these limits is refused with a typed error. Tests check both sides of each.",
        "Limits on single fields are listed in [Events](events.md) and above, and",
        "time-outs in [Times](../contributing/times.md).\n",
        "| what | at most | constant |",
        "|---|---|---|",
    ]
    for limit in LIMITS:
        lines.append(
            f"| {limit.what} | {limit.most:,} {limit.unit}".rstrip() + f" | `{limit.source}` |"
        )
    lines += [
        "",
        "NATS streams reject anything longer than a message or a record with its headers. Invalid",
        f"messages are recorded at most once in {INVALID_MESSAGES_SECONDS:.0f} s per subject,",
        f"for up to {SUBJECTS_MAX:,} subjects; further subjects share one count.",
        "Control characters in untrusted text are escaped before it is printed.",
    ]
    return "\n".join(lines) + "\n" + OTHER_LIMITS
