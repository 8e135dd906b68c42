"""A sample of each fuzz target, and worst-case inputs of a given size."""

import time
import tracemalloc

import pytest

from decodiloco.errors import BlobCorrupt
from decodiloco.store.formats.header import parse_header
from streams.codec import EVENT_BYTES_MAX, decode_message
from streams.errors import Unreadable
from streams.events import LEARNER_MESSAGES
from tests.fuzz.__main__ import TARGETS
from tests.fuzz.blobs import with_length
from tests.fuzz.campaign import campaign
from tests.fuzz.messages import valid_messages

PART = 500  # run 1/500 of the cases of `make fuzz`


@pytest.mark.parametrize("name", TARGETS)
def test_mutated_input_is_parsed_or_refused(name, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)  # relative addresses must not find a real run
    target, count = TARGETS[name]
    found = campaign(target(), seed=2, count=max(60, count // PART))
    print("\n".join(found.format()))
    assert found.faults == []
    assert len(found.outcomes) > 1


def test_every_message_kind_is_fuzzed():
    assert {type(valid.message) for valid in valid_messages()} == set(LEARNER_MESSAGES)


HEADERS = {
    "lists": lambda size: b"[" + b"[]," * (size // 3) + b"0]",
    "tables": lambda size: b"[" + b"{}," * (size // 3) + b"0]",
    "texts": lambda size: b"[" + b'"aa",' * (size // 5) + b"0]",
    "keys": lambda size: b"{" + b",".join(b'"%d":0' % each for each in range(size // 11)) + b"}",
    "one number": lambda size: b"[" + b"9" * size + b"]",
    "depth": lambda size: b"[" * size,
}


@pytest.mark.parametrize("name", HEADERS)
@pytest.mark.parametrize("size", [2**16, pytest.param(2**20, marks=pytest.mark.long)])
def test_a_header_takes_memory_in_proportion_to_its_bytes(name, size):
    payload = with_length(HEADERS[name](size))
    tracemalloc.start()
    with pytest.raises(BlobCorrupt):
        parse_header(payload, "a blob")
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak_bytes < 32 * size


@pytest.mark.parametrize("filling", [b"\x90", b"\x80", b"\xa0", b"\xc0", b"\x81\xc0\xc0", b"\x91"])
def test_a_maximal_message_of_empty_values_is_refused_quickly(filling):
    count = (EVENT_BYTES_MAX - 3) // len(filling)
    payload = b"\xdc" + count.to_bytes(2, "big") + filling * count
    began = time.thread_time()
    for _ in range(20):
        with pytest.raises(Unreadable):
            decode_message(payload)
    assert time.thread_time() - began < 20 * 0.1
