"""Blob keys are valid in every store and group a learner's blobs under one prefix."""

from string import ascii_lowercase, digits

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decodiloco.store import keys
from decodiloco.store.blobs import checked_key
from streams.errors import BadName
from streams.manifest import Manifest

MANIFEST = Manifest(bytes=5, digest=bytes(range(32)), codec="fp32")
DIGEST = "0001020304050607"
ids = st.text(f"{ascii_lowercase}{digits}-", min_size=1, max_size=48).filter(lambda s: s[0] != "-")
numbers = st.integers(0, 2**53)


def test_each_kind_of_blob_has_its_own_prefix():
    assert keys.opening_key("run-1", MANIFEST) == f"run-1/opening/{DIGEST}"
    assert keys.delta_key("run-1", "a", 7, 3, 240, MANIFEST) == f"run-1/delta/a/7/f3-240-{DIGEST}"
    assert keys.global_key("run-1", 3, 2, MANIFEST) == f"run-1/global/f3/2-{DIGEST}"
    assert keys.outer_key("run-1", 3, 2, MANIFEST) == f"run-1/outer/f3/2-{DIGEST}"
    assert keys.report_key("run-1", 17, MANIFEST) == f"run-1/report/17-{DIGEST}"
    assert keys.checkpoint_key("run-1", "a", 240, MANIFEST) == f"run-1/checkpoint/a/240-{DIGEST}"
    assert keys.snapshot_key("run-1", 99, MANIFEST) == f"run-1/snapshot/99-{DIGEST}"


@given(run=ids, learner=ids, number=numbers, digest=st.binary(min_size=32, max_size=32))
def test_every_key_fits_every_store_and_stays_below_its_owner(run, learner, number, digest):
    manifest = Manifest(bytes=1, digest=digest, codec="fp32")
    owned = [
        keys.delta_key(run, learner, number, number, number, manifest),
        keys.checkpoint_key(run, learner, number, manifest),
    ]
    all_keys = [
        *owned,
        keys.opening_key(run, manifest),
        keys.global_key(run, number, number, manifest),
        keys.outer_key(run, number, number, manifest),
        keys.report_key(run, number, manifest),
        keys.snapshot_key(run, number, manifest),
    ]

    assert [checked_key(key) for key in all_keys] == all_keys
    assert all(key.startswith(f"{run}/") and key.endswith(digest.hex()[:16]) for key in all_keys)
    assert [key.split("/")[2] for key in owned] == [learner, learner]
    assert len(set(all_keys)) == len(all_keys)


@pytest.mark.parametrize("name", ["", "..", "a/b", "A", "a.b", "a b", "-a", "x" * 49])
def test_a_name_that_could_escape_its_prefix_is_refused(name):
    with pytest.raises(BadName, match="run"):
        keys.opening_key(name, MANIFEST)
    with pytest.raises(BadName, match="learner"):
        keys.delta_key("run-1", name, 1, 1, 1, MANIFEST)
    with pytest.raises(BadName, match="learner"):
        keys.checkpoint_key("run-1", name, 1, MANIFEST)
