"""A merge that waits for a blob frees its compute slot in the meantime."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from decodiloco.merge.compute_slots import ComputeSlots

LIMIT_SECONDS = 20.0


def test_a_waiting_job_frees_its_slot():
    slots, inside, finished = ComputeSlots(1), Event(), []

    def first() -> None:
        with slots:
            inside.set()
            with pytest.raises(asyncio.CancelledError):
                slots.sleep_without_slot(LIMIT_SECONDS)
            finished.append("first")

    def second() -> None:
        assert inside.wait(LIMIT_SECONDS)
        with slots:
            finished.append("second")
        slots.close()

    with ThreadPoolExecutor(2) as pool:
        for done in [pool.submit(first), pool.submit(second)]:
            done.result(LIMIT_SECONDS)
    assert finished == ["second", "first"]


def test_a_computing_job_keeps_its_slot():
    slots, computing, go_on, finished = ComputeSlots(1), Event(), Event(), []

    def first() -> None:
        with slots:
            computing.set()
            assert go_on.wait(LIMIT_SECONDS)
            finished.append("first")

    def second() -> None:
        assert computing.wait(LIMIT_SECONDS)
        go_on.set()
        with slots:
            finished.append("second")

    with ThreadPoolExecutor(2) as pool:
        for done in [pool.submit(first), pool.submit(second)]:
            done.result(LIMIT_SECONDS)
    assert finished == ["first", "second"]
