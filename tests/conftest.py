"""Test selection and order: long tests only with --long, folders that start servers last.

Two workers may run servers at the same time, so each test needs its own folder and ports and must
tolerate the other's load. Tests that share a costly fixture belong in one `xdist_group`.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tempfile

import pytest
from hypothesis import HealthCheck, settings

from tests.support.watchdog import start_watchdog

LAST_FOLDERS = ("contract", "chaos", "containers", "geo")
NO_COVERAGE_FOLDERS = ("simulation", "fuzz", *LAST_FOLDERS, "tidy")  # too slow under coverage

settings.register_profile(
    "seeded",
    derandomize=True,
    deadline=None,
    max_examples=60,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("seeded")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--long", action="store_true", help="also run the tests marked long")
    parser.addoption("--full-size", action="store_true", help="inject more faults, for longer")
    parser.addoption("--real-devices", action="store_true", help="run tests/devices on GPUs")
    parser.addoption(
        "--stand-ins", action="store_true", help="pull no image: build all of them with podman"
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "long: slow; runs only with --long (make test-long)")
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"  # tests talk only to their own servers
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or each child process compiles our packages
    cache = os.environ["XDG_CACHE_HOME"] = tempfile.mkdtemp(prefix="cache-")  # learners' disks
    config.add_cleanup(lambda: shutil.rmtree(cache, ignore_errors=True))
    if sys.platform == "linux" and not hasattr(config, "workerinput"):
        config.add_cleanup(start_watchdog())


@pytest.fixture(scope="session", autouse=True)
def signals_reach_children() -> None:
    """`nohup` ignores SIGHUP, a background job SIGINT and SIGQUIT, and children inherit that.

    A handler is not inherited by a new program. One that does nothing keeps this process as safe
    from a hangup as it was.
    """
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGHUP, signal.SIGQUIT):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


@pytest.fixture(scope="session")
def full_size(pytestconfig: pytest.Config) -> bool:
    """Whether to use the sizes of `make chaos`, `compose-test` and `geo-test`, not of CI."""
    return pytestconfig.getoption("--full-size")


def folder_of(item: pytest.Item) -> str:
    return item.path.relative_to(item.config.rootpath / "tests").parts[0]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("--long"):
        long = [item for item in items if item.get_closest_marker("long")]
        config.hook.pytest_deselected(items=long)
        items[:] = [item for item in items if not item.get_closest_marker("long")]
    for item in items:
        if folder_of(item) in NO_COVERAGE_FOLDERS:
            item.add_marker(pytest.mark.no_cover)
        if "finished_demo" in item.fixturenames:
            item.add_marker(pytest.mark.xdist_group("finished_demo"))
    order = {folder: rank for rank, folder in enumerate(LAST_FOLDERS)}
    items.sort(key=lambda item: order.get(folder_of(item), -1))
