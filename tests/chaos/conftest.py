"""Runs `async def` tests, and provides one finished demo for the tests that only read it."""

import asyncio
import inspect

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
    """The folder of a short, closed run. Copy it before changing it."""
    folder = tmp_path_factory.mktemp("finished") / "demo"
    done = demo(folder, "--steps", 24, "--kill", "none")
    assert done.returncode == 0, done.stderr
    return folder
