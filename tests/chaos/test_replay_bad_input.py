"""`replay` answers bad files and arguments with one clear line and the right exit code."""

from __future__ import annotations

import os
import shutil
import socket
import struct
import subprocess
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from decodiloco.store.backends.open_store import open_store
from replay.tape.file import MAGIC
from tests.chaos.cluster import (
    run_python,
)
from tests.chaos.tampering import TapeParts
from tests.support.forked import run_forked
from tests.support.sample_run import SampleRun

pytestmark = pytest.mark.long

MEMORY_BYTES_MAX = 1536 * 1024**2  # on top of the imports
SECONDS_MAX = 30.0


@pytest.fixture(scope="module")
def intact(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("attacked")
    SampleRun(open_store((folder / "store").as_uri()), steps=3).play().save_tape(
        folder / "run.tape"
    )
    return folder


@pytest.fixture
def run(intact: Path, tmp_path: Path) -> Path:
    """A copy of the run folder that the test may change."""
    return shutil.copytree(intact, tmp_path / "run")


replay = partial(run_forked, "replay.cli", timeout=SECONDS_MAX, memory_bytes=MEMORY_BYTES_MAX)


def check_output(done: subprocess.CompletedProcess[str], exit_code: int, expected: str) -> None:
    """The expected text is in the report or in a single line of stderr."""
    assert "Traceback" not in done.stderr, done.stderr
    assert done.returncode == exit_code, done.stdout + done.stderr
    assert expected in done.stdout + done.stderr
    assert done.stderr.count("\n") <= 1, done.stderr


def no_file(path: Path) -> None:
    path.unlink(missing_ok=True)


def empty(path: Path) -> None:
    path.write_bytes(b"")


def folder(path: Path) -> None:
    path.unlink()
    path.mkdir()


def pipe(path: Path) -> None:
    path.unlink()
    os.mkfifo(path)


def loop(path: Path) -> None:
    path.unlink()
    path.symlink_to(path.name)


def cut_in_its_magic(path: Path) -> None:
    path.write_bytes(path.read_bytes()[: len(MAGIC) // 2])


def cut_in_its_header(path: Path) -> None:
    path.write_bytes(path.read_bytes()[: len(MAGIC) + 9])


def long_header(path: Path) -> None:
    data = path.read_bytes()
    path.write_bytes(data[: len(MAGIC) + 2] + struct.pack(">I", 2**32 - 1) + data[22:])


def long_record(path: Path) -> None:
    whole = TapeParts.of(path.read_bytes())
    first, second, *rest = whole.records
    second = struct.pack(">I", 2**31) + second[4:]
    path.write_bytes(replace(whole, records=(first, second, *rest)).joined())


def long_zeros(path: Path) -> None:
    with path.open("r+b") as file:
        file.seek(-1, os.SEEK_END)
        file.truncate()
    os.truncate(path, 256 * 1024**2)


@pytest.mark.parametrize(
    ("damage", "exit_code", "expected"),
    [
        (no_file, 2, "there is no such file or folder"),
        (empty, 1, "does not start with a tape file header"),
        (folder, 2, "neither run.toml nor run.tape"),
        (pipe, 2, "neither a file nor a folder"),
        (loop, 2, "symbolic links"),
        (cut_in_its_magic, 1, "does not start with a tape file header"),
        (cut_in_its_header, 1, "the header"),
        (long_header, 1, "the header"),
        (long_record, 1, "2147483648 bytes is above the limit"),
        (long_zeros, 1, "the seal"),
    ],
)
@pytest.mark.parametrize("command", ["verify", "show"])
def test_a_damaged_tape_is_reported_promptly(run, command, damage, exit_code, expected):
    tape = run / "run.tape"
    damage(tape)

    check_output(replay(command, tape), exit_code, expected)


def test_symlinks_to_a_tape_or_run_are_followed(run, tmp_path):
    (tmp_path / "link.tape").symlink_to(run / "run.tape")
    (tmp_path / "linked").symlink_to(run)

    for source in (tmp_path / "link.tape", tmp_path / "linked"):
        check_output(replay("verify", source), 0, "verified")


@pytest.mark.parametrize("damage", [no_file, empty, folder, pipe, loop])
@pytest.mark.parametrize("blob", ["opening", "global/f0"])
def test_a_damaged_blob_is_named(run, blob, damage):
    path = next(
        path for path in sorted(run.rglob("*")) if f"/{blob}" in f"{path}" and path.is_file()
    )
    damage(path)

    done = replay("verify", run)

    exit_code = 3 if damage is loop else 1  # a symlink loop is a file system error
    check_output(done, exit_code, str(path.relative_to(run / "store")))


def test_a_pipe_instead_of_a_blob_does_not_block_replay_state(run):
    for path in (run / "store").rglob("global/*/*"):
        pipe(path)

    check_output(replay("state", run, "-o", run / "model"), 1, "is not in file://")


def test_a_tape_of_another_run_is_not_taken_for_this_one(run, request):
    closed = socket.socket()  # bound but not listening, so it refuses connections
    request.addfinalizer(closed.close)
    closed.bind(("127.0.0.1", 0))
    nats = f"nats://127.0.0.1:{closed.getsockname()[1]}"
    (run / "run.toml").write_text(
        f'[run]\nname = "other"\n[here]\nnats = "{nats}"\nstore = "{(run / "store").as_uri()}"\n'
    )

    check_output(replay("verify", run), 2, "holds run real, but")
    tape = run / "run.tape"
    tape.write_bytes(tape.read_bytes().replace(b"real", b"reel", 1))
    check_output(replay("verify", run), 1, "breaks at position 1")


def test_a_moved_store_is_found_with_the_store_option(run):
    elsewhere = (run / "store").rename(run.parent / "elsewhere")
    nowhere = run.parent / "nowhere"

    check_output(
        replay("verify", run, "--store", nowhere.as_uri()), 1, f"not in {nowhere.as_uri()}"
    )
    check_output(replay("verify", run, "--store", elsewhere.as_uri()), 0, "verified")


@pytest.mark.parametrize(
    ("arguments", "exit_code", "expected"),
    [
        (("state", "RUN", "--at", 10**24), 2, "is not on this tape"),
        (("state", "RUN", "--step", 10**9), 2, "which ends at position"),
        (("state", "RUN", "--fragment", 99, "--version", 0), 2, "with 3 fragments"),
        (("state", "RUN", "-o", "RUN/pipe"), 3, "not a regular file"),
        (("state", "RUN", "-o", ""), 3, "not a regular file"),
        (("show", "RUN", "--fragment", 99), 2, "known: 0 to 2"),
        (("verify", "x" * 300), 2, "name too long"),
        (("verify", "nats://[::1/x"), 2, "write a live run as nats://host:port/run"),
        (("verify", "nats://127.0.0.1:99999/x"), 2, "write a live run as nats://host"),
        (("verify", "RUN", "--store", "s3://[b/x"), 2, "is not a bucket name"),
        (
            ("verify", "RUN", "--store", "s3://bucket/x", "--store-endpoint", "http://[::1"),
            2,
            "use",
        ),
        (("verify", "RUN", "--store", "file://RUN/run.tape"), 1, "not in file://RUN/run.tape"),
        (("verify", "RUN/pipe"), 2, "neither a file nor a folder"),
        (("record", "RUN", "-o", "x.tape"), 2, "a live run is"),
    ],
)
def test_invalid_arguments_are_reported_in_one_line(run, arguments, exit_code, expected):
    os.mkfifo(run / "pipe")

    done = replay(*(str(each).replace("RUN", str(run)) for each in arguments))

    check_output(done, exit_code, expected.replace("RUN", str(run)))


@pytest.mark.parametrize(
    "arguments", [("--at", 0), ("--step", -1), ("--fragment", -1), ("--at", "three")]
)
def test_an_invalid_number_is_a_usage_error(run, arguments):
    done = replay("state", run, *arguments)

    assert done.returncode == 2
    assert "Traceback" not in done.stderr
    assert str(arguments[0]) in done.stderr


def test_a_binary_config_is_reported(run):
    (run / "run.toml").write_bytes(b"\xff\xfe\x00")

    check_output(replay("verify", run), 2, "not text in UTF-8")


def test_a_model_file_that_cannot_be_written_leaves_nothing_behind(run, tmp_path):
    (tmp_path / "full").mkdir()
    output = tmp_path / "full" / "model"
    done = replay("state", run, "-o", output, file_bytes=512)

    check_output(done, 3, f"model file {output}")
    assert list(output.parent.iterdir()) == []


def test_verify_prints_json_even_when_the_header_is_broken(run):
    empty(run / "run.tape")

    done = replay("verify", run, "--json")

    assert done.returncode == 1
    assert '"ok": false' in done.stdout and '"position": 1' in done.stdout


UNPRIVILEGED = """
import ctypes, os, sys
libc = ctypes.CDLL(None, use_errno=True)
for capability in (1, 2):  # CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH
    if os.geteuid() == 0 and libc.prctl(24, capability, 0, 0, 0):  # PR_CAPBSET_DROP
        sys.exit("root cannot be bound by permissions: " + os.strerror(ctypes.get_errno()))
os.execv(sys.executable, [sys.executable, *sys.argv[1:]])
"""
"""Runs Python without root's right to ignore file permissions."""


@pytest.mark.parametrize("name", ["run.tape", "store", "."])
def test_missing_permissions_are_reported(run, name):
    (run / name).chmod(0o000)

    done = run_python("-c", UNPRIVILEGED, "-m", "replay.cli", "verify", run / "run.tape")
    (run / name).chmod(0o755)

    check_output(done, 2, "Permission denied")
