"""Runs `async def` tests, and provides one finished demo for the tests that only read it."""

import asyncio
import fcntl
import inspect
import os

import pytest

from tests.chaos.cluster import demo


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    names = inspect.signature(pyfuncitem.obj).parameters
    asyncio.run(pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in names}))
    return True


@pytest.fixture(scope="session")
def finished_demo(tmp_path_factory):
    """The folder of a short, closed run, shared by all workers. Copy it before changing it."""
    own = tmp_path_factory.getbasetemp()
    shared = own.parent if "PYTEST_XDIST_WORKER" in os.environ else own
    folder = shared / "finished/demo"
    with (shared / "finished.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "summary.json").exists():
            done = demo(folder, "--steps", 24, "--kill", "none")
            assert done.returncode == 0, done.stderr
    return folder
