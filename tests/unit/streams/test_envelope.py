"""The chain: each record carries the digest of the one before."""

from __future__ import annotations

import pytest

from streams.chain import Chain
from streams.codec import digest_of, encode_envelope, make_envelope
from streams.envelope import genesis_digest
from streams.errors import ChainBroken
from tests.support.builders import RUN, closed, digest, joined, offered, opened, tape_of, took_over

TAPE = tape_of([opened(), took_over(), joined(), offered(), closed()])


def test_a_records_digest_is_that_of_its_bytes():
    for envelope in TAPE:
        assert envelope.digest == digest_of(encode_envelope(envelope))


def test_the_first_record_carries_the_digest_of_its_run():
    assert TAPE[0].previous == genesis_digest(RUN)
    assert genesis_digest(RUN) != genesis_digest("other")


def test_a_valid_tape_is_a_chain():
    chain = Chain(RUN)
    for envelope in TAPE:
        assert chain.tip == envelope.previous
        chain = chain.extend(envelope)
    assert (chain.position, chain.digest) == (5, TAPE[-1].digest)


def test_a_tape_of_another_run_breaks_at_its_first_record():
    with pytest.raises(ChainBroken, match="position 1") as broken:
        Chain("other").extend(TAPE[0])
    assert broken.value.position == 1


def test_a_record_left_out_breaks_the_chain_where_it_is_missing():
    chain = Chain(RUN).extend(TAPE[0]).extend(TAPE[1])
    with pytest.raises(ChainBroken, match="breaks at position 3: found a record numbered 4"):
        chain.extend(TAPE[3])


def test_a_changed_record_breaks_the_chain_after_it():
    record = TAPE[1]
    forged = make_envelope(
        2, record.previous, 1, "syncer-2", None, record.time_seconds, record.event
    )
    chain = Chain(RUN).extend(TAPE[0]).extend(forged)
    with pytest.raises(ChainBroken, match="position 3: `previous` is not the digest"):
        chain.extend(TAPE[2])


def test_position_0_is_invalid():
    with pytest.raises(AssertionError):
        make_envelope(0, digest("parent"), 0, "syncer-1", None, 0.0, opened())
