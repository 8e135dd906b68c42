"""`make` finds a Python that fits, or says what is needed before it downloads anything."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.tidy.programs import write_script
from tests.tidy.repository import ROOT, text_of

PINNED = text_of(".python-version").strip()
TOOLS = "sh", "cat", "cp", "mkdir", "rm", "touch", "uname"
# Answers as this version of Python. Its venv is a copy of it, and its pip only keeps a log.
PYTHON = """case "$*" in
  -c*) exec {real} -I -S -c "import sys; sys.version_info = {version}
sys._base_executable = '{path}'; $2" ;;
  "-m venv"*) mkdir -p "$3/bin" && cp "$0" "$3/bin/python"; exit ${{VENV_STATUS:-0}} ;;
  *" --version") [ ! -e .venv/lacks-pip ] ;;
  *install*) echo "{version} $*" >>pip.log; exit ${{PIP_STATUS:-0}} ;;
esac"""


@pytest.fixture
def make(tmp_path):
    """`make(python3="3.11", ...)` sets up a fresh clone on a machine with only these Pythons."""
    for name in ("Makefile", ".python-version", "constraints.txt", "pyproject.toml", "servers.txt"):
        shutil.copy(ROOT / name, tmp_path)
    (programs := tmp_path / "bin").mkdir()
    for tool in TOOLS:
        (programs / tool).symlink_to(shutil.which(tool))

    def run(pythons, **variables):
        for name, version in pythons.items():
            numbers = tuple(map(int, version.split(".")))
            text = PYTHON.format(real=sys.executable, version=numbers, path=programs / name)
            write_script(programs / name, text)
        environment = {"PATH": str(programs), **variables}
        command = shutil.which("make"), "setup"
        return subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True
        )

    return run


@pytest.mark.parametrize(
    ("pythons", "found"), [({"python3": "3.11"}, "3.11"), ({}, "not installed")]
)
def test_without_a_recent_python_it_stops_before_any_download(make, tmp_path, pythons, found):
    done = make(pythons)

    assert done.returncode == 2
    assert f"Python {PINNED} or newer is needed, but python3 is {found}." in done.stdout
    assert not (tmp_path / ".venv").exists()


@pytest.mark.parametrize("default", ["3.11", "3.99"])
def test_the_python_of_the_pins_is_preferred_to_the_default_one(make, tmp_path, default):
    assert make({"python3": default, f"python{PINNED}": PINNED}).returncode == 0

    log = (tmp_path / "pip.log").read_text()
    assert log.startswith(f"({PINNED.replace('.', ', ')})") and "-c constraints.txt" in log


def test_a_later_python_gets_no_pins(make, tmp_path):
    assert make({"python3": "3.99"}).returncode == 0

    log = (tmp_path / "pip.log").read_text()
    assert "constraints.txt" not in log and "torch==" not in log


def test_a_failed_attempt_does_not_spoil_the_next_with_another_python(make, tmp_path):
    failed = make({"python3": "3.99"}, PIP_STATUS="1")
    (tmp_path / "pip.log").unlink()

    done = make({f"python{PINNED}": PINNED})

    assert failed.returncode == 2 and f"torch needs Python {PINNED}" in failed.stdout
    assert done.returncode == 0 and "99" not in (tmp_path / "pip.log").read_text()


def test_a_venv_that_got_no_pip_is_made_again(make, tmp_path):
    assert make({"python3": PINNED}, VENV_STATUS="1").returncode == 2
    (tmp_path / ".venv/lacks-pip").touch()

    assert make({"python3": PINNED}).returncode == 0
    assert not (tmp_path / ".venv/lacks-pip").exists()


def test_the_users_own_venv_of_another_python_is_not_deleted(make, tmp_path):
    write_script(tmp_path / ".venv/bin/python", "echo 3.11")

    done = make({"python3": PINNED})

    assert done.returncode == 2 and "Move it away" in done.stdout
    assert (tmp_path / ".venv/bin/python").exists()


def test_a_linux_without_a_gpu_is_told_how_to_avoid_cuda(make):
    if sys.platform != "linux" or Path("/proc/driver/nvidia").exists():
        pytest.skip("torch brings CUDA only on Linux, and this machine can use it")

    assert "add TORCH_INDEX=URL" in make({"python3": PINNED}).stdout


def test_compose_names_a_missing_buildx(tmp_path):
    shutil.copytree(ROOT / "deploy", tmp_path / "deploy", ignore=shutil.ignore_patterns("wheels"))
    write_script(tmp_path / "bin/docker", '[ "$1" != buildx ]')
    environment = {"PATH": str(tmp_path / "bin"), "PROJECT": str(tmp_path)}

    command = sys.executable, tmp_path / "deploy/compose_up.py"
    done = subprocess.run(command, env=environment, capture_output=True, text=True)

    assert done.returncode == 2 and "buildx plugin" in done.stderr
