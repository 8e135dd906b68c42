"""Selects and orders the tests, and checks that none leaves an event loop running.

A test of more than about a second is marked `long`. One that repeats a tested behaviour with other
values, at a cost, is marked `exhaustive`. Workers run servers at the same time, so each test needs
its own folder and ports and must tolerate the others' load.
"""

from __future__ import annotations

import atexit
import functools
import gc
import os
import re
import shutil
import signal
import sys
import tempfile
import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import psutil
import pytest
import typer.main
from hypothesis import HealthCheck, settings

from decodiloco.process.launch import NVIDIA_DRIVER, VISIBLE_GPUS
from decodiloco.process.signals import STOP_SIGNALS
from tests.support.advised_commands import must_run
from tests.support.connections import no_leaked_loops
from tests.support.pace import VARIABLE as STEP_SECONDS
from tests.support.watchdog import start_watchdog

SERVER_FOLDERS = ("chaos", "contract", "containers", "geo")
# Tracing would slow these most.
NO_COVERAGE = (
    *("simulation", "fuzz", "parity", "ranks", "trainers", *SERVER_FOLDERS, "tidy", "algorithm"),
    *("property", "scripts", "unit/training", "unit/tools", "unit/retention/test_damaged"),
    *(
        "unit/commands/test_budget",
        "unit/commands/test_long_history",
        "unit/goodput/test_synthetic",
    ),
    *("unit/learner/test_faint", "unit/learner/test_carry", "unit/replay/test_any_state"),
)
# Their learners train until the test has seen enough.
PACED_FOLDERS, PACED_STEP_SECONDS = ("chaos", "ranks"), 0.015
LONG_FILE = re.compile(r"^pytestmark = \[?pytest\.mark\.long\b", re.MULTILINE)
# Only against a hang. Beside the other workers' clusters, a test takes six times as long as alone.
LONG_TEST_SECONDS_MAX = 900
SLOWEST_FILES = 20
MEMORY_FOLDER, MEMORY_BYTES_MIN = "/dev/shm", 10 * 2**30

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
    config.addinivalue_line("markers", "exhaustive: not in CI; needs --full-size (make test-full)")
    config.addinivalue_line("markers", "advice(*shapes): runs these commands of our messages")
    gc.set_threshold(50_000, 20, 100)  # with torch loaded, a full collection takes half a second
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    if not config.getoption("--real-devices") and Path(NVIDIA_DRIVER).exists():
        os.environ[VISIBLE_GPUS] = ""  # the tests' scripts train on the CPU, and would be told so
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"  # tests talk only to their own servers
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or each child process compiles our packages
    cache = os.environ["XDG_CACHE_HOME"] = tempfile.mkdtemp(prefix="cache-")  # learners' disks
    config.add_cleanup(lambda: shutil.rmtree(cache, ignore_errors=True))
    if config.getoption("--long"):
        os.environ["LONG_TESTS"] = "1"  # for tests.support.preloaded
    if config.getoption("numprocesses", None) and has_room_in_memory():
        os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", MEMORY_FOLDER)
    if sys.platform == "linux" and not hasattr(config, "workerinput"):
        config.add_cleanup(start_watchdog())


def has_room_in_memory() -> bool:
    """Stores and servers sync every write, so on a disk a suite spends much of its time waiting."""
    if sys.platform != "linux" or not os.access(MEMORY_FOLDER, os.W_OK):
        return False
    free_bytes = min(shutil.disk_usage(MEMORY_FOLDER).free, psutil.virtual_memory().available)
    return free_bytes >= MEMORY_BYTES_MIN and not os.statvfs(MEMORY_FOLDER).f_flag & os.ST_NOEXEC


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


@pytest.fixture(scope="session", autouse=True)
def commands_are_inspected_once() -> Iterator[None]:
    """Typer evaluates the annotations of all commands each time that one of them is called."""
    with pytest.MonkeyPatch.context() as patch:
        cached = functools.cache(typer.main.get_params_from_function)
        patch.setattr(typer.main, "get_params_from_function", cached)
        yield


@pytest.fixture(scope="session")
def full_size(pytestconfig: pytest.Config) -> bool:
    """Whether to use the sizes of `make chaos`, `compose-test` and `geo-test`, not of CI."""
    return pytestconfig.getoption("--full-size")


@pytest.fixture(scope="module", autouse=True)
def links_are_closed() -> Iterator[None]:
    with no_leaked_loops():
        yield


@pytest.fixture(scope="module", autouse=True)
def warnings_keep_their_format() -> Iterator[None]:
    """A script that is retrained in this process changes it."""
    usual = warnings.formatwarning
    yield
    warnings.formatwarning = usual


@pytest.fixture(scope="module", autouse=True)
def signals_are_given_back() -> Iterator[None]:
    """A learner that runs in this process takes them, and would end it at a later test's signal."""
    handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    yield
    signal.set_wakeup_fd(-1)
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.fixture(scope="module", autouse=True)
def learners_are_paced(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if folder_of(request.node) in PACED_FOLDERS:
            patch.setenv(STEP_SECONDS, str(PACED_STEP_SECONDS))
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    shapes = [shape for mark in item.iter_markers("advice") for shape in mark.args]
    with must_run(shapes) if shapes else nullcontext():
        return (yield)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Without --long, a file of long tests is not even imported."""
    if config.getoption("--long") or not collection_path.match("test_*.py"):
        return None
    return bool(LONG_FILE.search(collection_path.read_text(encoding="utf-8"))) or None


def pytest_collection_finish() -> None:
    gc.freeze()
    atexit.register(gc.unfreeze)  # or Triton would report leaks below the results


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """With --durations, also lists the slowest files: most time is in tests that are each short."""
    if terminalreporter.config.getoption("--durations") is None:
        return
    seconds = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.location[0]] += report.duration
    terminalreporter.section("slowest files")
    for path, total in seconds.most_common(SLOWEST_FILES):
        terminalreporter.line(f"{total:6.1f}s {path}")


def folder_of(item: pytest.Item | pytest.Module) -> str:
    return item.path.relative_to(item.config.rootpath / "tests").parts[0]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("advice") and item.get_closest_marker("exhaustive"):
            raise pytest.UsageError(f"{item.nodeid} runs advice, so CI must not leave it out")
    for marker, option in (("long", "--long"), ("exhaustive", "--full-size")):
        if not config.getoption(option):
            config.hook.pytest_deselected(items=[i for i in items if i.get_closest_marker(marker)])
            items[:] = [item for item in items if not item.get_closest_marker(marker)]
    for item in items:
        if item.path.relative_to(config.rootpath / "tests").as_posix().startswith(NO_COVERAGE):
            item.add_marker(pytest.mark.no_cover)
        if item.get_closest_marker("long") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(LONG_TEST_SECONDS_MAX))
    if not hasattr(config, "workerinput"):  # the quick tests answer first
        items.sort(key=lambda item: folder_of(item) in SERVER_FOLDERS)
    elif config.getoption("--long"):  # short files last, so that the workers end together
        items.sort(key=lambda item: folder_of(item) not in SERVER_FOLDERS)
    else:
        spread_server_tests(items)


def spread_server_tests(items: list[pytest.Item]) -> None:
    """They mostly wait, so cores are idle if all workers run them at the same time."""
    files = {item.path: folder_of(item) in SERVER_FOLDERS for item in items}
    places = {}
    for has_servers in (False, True):
        paths = [path for path in files if files[path] == has_servers]
        places |= {path: index / len(paths) for index, path in enumerate(paths)}
    items.sort(key=lambda item: places[item.path])
