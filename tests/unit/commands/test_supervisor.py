"""The supervisor restarts crashed processes, limits restarts, and stops processes by pid."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from decodiloco.launch import supervisor as supervisor_module
from decodiloco.launch.log_rotation import rotate_logs
from decodiloco.launch.logs import warnings_in
from decodiloco.launch.plan import ProcessSpec
from decodiloco.launch.supervisor import ProcessFailed, Supervisor, stop_leftover_processes

LIMIT_SECONDS = 20.0


@pytest.fixture
def modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], ProcessSpec]:
    """Turns Python source into a ProcessSpec."""
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(supervisor_module, "RESTART_PAUSE_SECONDS", 0.01)

    def child(code: str, name: str = "child") -> ProcessSpec:
        (tmp_path / f"{name}_module.py").write_text(code)
        return ProcessSpec(name, name, f"{name}_module", (str(tmp_path),))

    return child


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(LIMIT_SECONDS):
        while True:
            if condition():
                return
            await asyncio.sleep(0.01)


WAITS = "import signal, pathlib, sys\npathlib.Path(sys.argv[1], 'up').touch()\nsignal.pause()\n"
STUBBORN = "import signal\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)\n" + WAITS


def test_a_successful_process_is_not_restarted(tmp_path, modules):
    lines = []
    asyncio.run(Supervisor(tmp_path, lines.append).keep_running(modules("print('done')")))
    assert lines == []
    assert (tmp_path / "logs" / "child.log").read_text() == "done\n"


def test_a_killed_process_is_restarted(tmp_path, modules):
    async def scenario() -> None:
        lines: list[str] = []
        supervisor = Supervisor(tmp_path, lines.append)
        task = asyncio.create_task(supervisor.keep_running(modules(WAITS)))
        await until((tmp_path / "up").exists)
        first = supervisor.pid("child")
        os.kill(first, signal.SIGKILL)
        await until(lambda: supervisor.pid("child") not in (None, first))
        assert lines == ["child was ended by SIGKILL; restarting in 0 s"]
        await supervisor.stop(["child"])
        await task

    asyncio.run(scenario())


def test_a_stopped_process_can_be_supervised_again(tmp_path, modules):
    async def scenario() -> None:
        lines: list[str] = []
        supervisor, child = Supervisor(tmp_path, lines.append), modules(WAITS)
        for attempt in range(2):
            task = asyncio.create_task(supervisor.keep_running(child))
            await until((tmp_path / "up").exists)
            (tmp_path / "up").unlink()
            if attempt == 1:  # the earlier stop must not suppress this restart
                os.kill(supervisor.pid("child"), signal.SIGKILL)
                await until((tmp_path / "up").exists)
            await supervisor.stop(["child"])
            await task
        assert lines == ["child was ended by SIGKILL; restarting in 0 s"]

    asyncio.run(scenario())


@pytest.mark.parametrize(("code", "restarts"), [(3, 1), (2, 0)])
def test_restarts_are_limited_and_usage_errors_get_none(
    tmp_path, modules, monkeypatch, code, restarts
):
    monkeypatch.setattr(supervisor_module, "RESTARTS_MAX", 1)
    lines, child = [], modules(f"print('no luck')\nraise SystemExit({code})")
    with pytest.raises(ProcessFailed, match=f"child ended with exit code {code}: no luck") as error:
        asyncio.run(Supervisor(tmp_path, lines.append).keep_running(child))
    assert (len(lines), error.value.exit_code) == (restarts, code)


def test_a_process_that_ignores_sigterm_is_killed(tmp_path, modules):
    async def scenario() -> None:
        supervisor = Supervisor(tmp_path, lambda line: None)
        task = asyncio.create_task(supervisor.keep_running(modules(STUBBORN)))
        await until((tmp_path / "up").exists)
        pid = supervisor.pid("child")
        await supervisor.stop(["child"], seconds=0.2)
        await task
        assert pid is not None and not psutil.pid_exists(pid)

    asyncio.run(scenario())


def test_killing_an_unknown_process_does_nothing(tmp_path):
    supervisor = Supervisor(tmp_path, lambda line: None)
    assert supervisor.kill("nobody") is None
    asyncio.run(supervisor.stop(["nobody"]))


def test_leftover_processes_are_stopped_unless_their_pid_was_reused(tmp_path):
    left = subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"])
    other = os.getpid()
    created = psutil.Process(left.pid).create_time()
    entries = [["learner-a", left.pid, created], ["syncer-1", other, created - 1.0]]
    (tmp_path / "processes.json").write_text(json.dumps(entries))
    assert stop_leftover_processes(tmp_path) == ["learner-a"]
    assert left.wait(LIMIT_SECONDS) is not None
    assert not psutil.pid_exists(left.pid)
    assert stop_leftover_processes(tmp_path) == []


def test_a_log_rotates_under_its_writer_and_keeps_two_older_ones(tmp_path):
    (tmp_path / "logs").mkdir()
    with (tmp_path / "logs/a.log").open("ab", buffering=0) as log:
        for line in (b"first", b"second", b"third", b"end"):
            log.write(line)
            rotate_logs(tmp_path, bytes_max=4)

    logs = {path.name: path.read_text() for path in tmp_path.glob("logs/*")}
    assert logs == {"a.log": "end", "a.log.1": "third", "a.log.2": "second"}


def test_a_signal_without_a_name_is_reported_by_its_number(tmp_path, modules, monkeypatch):
    monkeypatch.setattr(supervisor_module, "RESTARTS_MAX", 0)
    child = modules("import signal\nsignal.raise_signal(35)")

    with pytest.raises(ProcessFailed, match="child was ended by signal 35"):
        asyncio.run(Supervisor(tmp_path, print).keep_running(child))


def test_a_module_in_the_users_folder_replaces_none_of_ours(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("replay", "streams", "tokenize"):
        Path(f"{name}.py").write_text("raise SystemExit(1)")
    version = ProcessSpec("page", "page", "replay.cli", ("--version",))

    asyncio.run(Supervisor(tmp_path, print).run_once(version))

    assert Path("logs/page.log").read_text().startswith("replay 0.")


def test_our_warning_is_found_as_lightning_prints_it():
    line = b"train_lightning.py:12: decodiloco: look here"

    assert [*warnings_in([line])] == ["WARNING: look here"]
