"""The operator restores a lost tape, and its learners' consumers, on a server with keys."""

from __future__ import annotations

import asyncio

import pytest

import decodiloco
from decodiloco.connect.archiver import archive
from decodiloco.operate.restore import restore_run
from decodiloco.store.backends.open_store import open_store
from decodiloco.training.gpt import build_gpt
from streams.errors import PermissionDenied, StreamExists, StreamMissing, UsageError
from tests.contract.secured_run import MODEL, SecuredRun, secured_run


async def archive_and_lose(secured: SecuredRun) -> None:
    async with secured.connect("operator") as (operator,):
        store = open_store(secured.config.here.store)
        await archive(operator.tape(secured.run), store, asyncio.Event(), 0.0, once=True)
        await operator.link.api_request(f"STREAM.DELETE.TAPE_{secured.run}")


async def read_by_a_learner(secured: SecuredRun) -> int:
    async with secured.connect("learner-a") as (learner,):
        return len(await learner.tape(secured.run).read(0))


def test_restore_needs_the_keys_and_recreates_the_consumers(tmp_path):
    with secured_run(tmp_path, {"name": "back", "fragments": 2, "model": MODEL}) as secured:
        operator = secured.config_of("operator")
        decodiloco.open_run(operator, build_gpt(operator.run.model))
        asyncio.run(secured.open())
        asyncio.run(archive_and_lose(secured))
        without_key = secured.config_of("operator", nats_key=None)

        with pytest.raises(UsageError, match="holds no keys yet"):
            list(restore_run(without_key, tmp_path, tmp_path / "kesy"))
        with pytest.raises(PermissionDenied):
            list(restore_run(without_key, tmp_path))
        with pytest.raises(StreamMissing, match=r"has no (tape|consumer)"):
            asyncio.run(read_by_a_learner(secured))

        lines = list(restore_run(without_key, tmp_path, secured.keys))

        assert lines[0].startswith("run back is restored: positions 1 to 1, ")
        assert not any("consumers" in line for line in lines)
        assert asyncio.run(read_by_a_learner(secured)) == 1
        with pytest.raises(StreamExists):
            list(restore_run(without_key, tmp_path, secured.keys))
