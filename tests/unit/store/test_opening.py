"""The opening survives a round trip through its blob; invalid blobs are refused."""

import pytest
from blake3 import blake3

from decodiloco.config import RunConfig
from decodiloco.errors import BlobCorrupt
from decodiloco.fragments.layout import Layout, LayoutTensor
from decodiloco.store.run.opening import Opening, decode_opening, encode_opening
from streams.codec import pack, unpack
from tests.support.builders import manifest, with_paper_outer
from tests.support.merge_orders import manifest_of


def one_tensor(name, fragment):
    return LayoutTensor(name=name, shape=(2, 3), dtype="float32", fragment=fragment, rule="mean")


OPENING = Opening(
    with_paper_outer(
        RunConfig(name="trial", fragments=2, regions=("home", "far"), adoption={"carry": False})
    ),
    Layout(fragments=2, tensors=(one_tensor("a", 0), one_tensor("b", 1))),
    (manifest("f0"), manifest("f1")),
)


def test_an_opening_comes_back_from_its_blob():
    payload, blob_manifest = encode_opening(OPENING)
    decoded = decode_opening(payload, blob_manifest)
    assert decoded == OPENING
    assert decoded.run.digest == OPENING.run.digest
    assert decoded.layout.digest == OPENING.layout.digest


def older(change):
    """The opening as another build would have stored it: its settings changed as plain values."""
    schema, settings, layout, fragments = unpack(encode_opening(OPENING)[0], 2**20)
    change(settings)
    payload = pack([schema, settings, layout, fragments])
    return payload, manifest_of(payload)


def test_an_older_opening_gets_the_default_of_a_new_setting_and_keeps_its_digest():
    payload, blob_manifest = older(lambda settings: settings["adoption"].pop("carry"))
    opening = decode_opening(payload, blob_manifest)
    assert opening == OPENING and opening.run.adoption.carry is False
    _, settings, _, _ = unpack(payload, 2**20)
    assert opening.config_digest == blake3(pack(settings)).digest() != OPENING.config_digest
    assert encode_opening(opening) == (payload, blob_manifest)


def test_an_unknown_setting_is_refused_by_name():
    payload, blob_manifest = older(lambda settings: settings["adoption"].update(swing=0.5))
    with pytest.raises(BlobCorrupt, match=r"run: adoption\.swing: no such setting.*newer"):
        decode_opening(payload, blob_manifest)


@pytest.mark.parametrize(
    ("settings", "count"), [(3, 2), (2, 1), (2, 3)], ids=["settings", "one less", "one more"]
)
def test_an_opening_with_inconsistent_fragment_counts_is_refused(settings, count):
    run = OPENING.run.model_copy(update={"fragments": settings})
    manifests = tuple(manifest(f"f{fragment}") for fragment in range(count))
    with pytest.raises(BlobCorrupt, match=f"have {settings}, 2 and {count} fragments"):
        decode_opening(*encode_opening(Opening(run, OPENING.layout, manifests)))


def test_a_changed_or_missing_byte_is_detected():
    payload, blob_manifest = encode_opening(OPENING)
    for offset in range(0, len(payload), 97):
        changed = bytearray(payload)
        changed[offset] ^= 1
        with pytest.raises(BlobCorrupt, match="does not match the digest"):
            decode_opening(bytes(changed), blob_manifest)
    with pytest.raises(BlobCorrupt, match="does not match the digest"):
        decode_opening(payload[:-1], blob_manifest)


@pytest.mark.parametrize(
    ("payload", "message"),
    [
        (b"\xc1", "unreadable"),
        (pack([1, 2]), "unreadable"),
        (pack([9, {}, {}, []]), "schema 9; this build reads 3"),
        (pack([1, {"name": "trial"}, {"fragments": 1, "tensors": []}, []]), "unreadable"),
        (pack(7), "unreadable"),
        (pack([1, {"name": "trial"}, OPENING.layout.as_plain(), 7]), "unreadable"),
    ],
)
def test_a_blob_that_is_no_opening_is_refused(payload, message):
    with pytest.raises(BlobCorrupt, match=message):
        decode_opening(payload, manifest_of(payload))
