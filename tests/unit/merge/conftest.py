"""Fixtures of the merge tests."""

import secrets

import pytest

from tests.support.merge_orders import FragmentBench


@pytest.fixture
def bench():
    return FragmentBench(f"merge-{secrets.token_hex(6)}")
