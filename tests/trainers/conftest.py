"""The live run of tests/ranks."""

from tests.ranks.conftest import run, server

__all__ = ["run", "server"]
