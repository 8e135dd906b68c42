"""The command `replay`: exit codes, JSON, and one clear line when something is wrong."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.metadata import version

import pytest

from tests.support.forged_tapes import flip_byte, store_path, tape_path


def in_subprocess(*arguments, **environment):
    return subprocess.run(
        [sys.executable, "-m", "replay.cli", *map(str, arguments)],
        capture_output=True,
        text=True,
        timeout=60,
        env={**os.environ, "OMP_NUM_THREADS": "1", **environment},
    )


def test_the_version_is_that_of_the_package(replay):
    assert replay("--version") == (0, f"replay {version('decodiloco')}\n", "")


def test_an_intact_run_exits_with_zero_and_prints_json(replay, tape):
    done = replay("verify", tape, "--json", "--threads", 2)

    assert (done.returncode, done.stderr) == (0, "")
    result = done.json()
    assert list(result) == [
        *("ok", "events", "merges", "merges_checked", "bytes_checked", "first_difference")
    ]
    assert result["ok"] is True and result["merges_checked"] == result["merges"]


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.parametrize(
    "environment",
    [
        {"PYTHONHASHSEED": "0"},
        {"PYTHONHASHSEED": "1"},
        {"NPY_DISABLE_CPU_FEATURES": "X86_V3 X86_V4 AVX512_ICL AVX512_SPR"},
        {"ATEN_CPU_CAPABILITY": "default"},
    ],
    ids=lambda environment: "-".join(environment),
)
def test_results_do_not_depend_on_cpu_features_or_hash_order(replay, tape, environment):
    for arguments in (("verify", tape), ("state", tape, "--step", 2, "--json")):
        elsewhere = in_subprocess(*arguments, **environment)
        assert (elsewhere.returncode, elsewhere.stdout) == (0, replay(*arguments).stdout)


def test_a_difference_exits_with_one_and_names_the_blob(replay, own_run):
    path = min(store_path(own_run).rglob("f0/1-*"))
    flip_byte(path)

    done = replay("verify", tape_path(own_run), "--json")

    assert done.returncode == 1
    result = done.json()
    assert result["ok"] is False
    assert path.name in str(result["first_difference"])
    assert "restore it" in done.stdout


def test_a_broken_tape_is_shown_as_far_as_it_reads_and_exits_with_one(replay, tape, tmp_path):
    broken = tmp_path / "run.tape"
    broken.write_bytes(tape.read_bytes()[:-1])

    done = replay("show", broken)

    assert done.returncode == 1
    assert done.stderr.count("\n") == 1 and "Traceback" not in done.stderr
    assert "left (finished)" in done.stdout.splitlines()[-1]


def test_a_state_is_printed_as_json_and_written_to_a_file(replay, tape, tmp_path):
    done = replay("state", tape, "--step", 2, "-o", tmp_path / "m.safetensors", "--json")

    assert done.returncode == 0
    assert list(done.json()) == [
        *("position", "step", "tokens", "versions", "digest", "leader", "fence", "quorum"),
        *("fragments", "learners", "rounds", "deltas", "vector_clock"),
    ]
    assert done.json()["step"] == 2
    assert (tmp_path / "m.safetensors").is_file()


@pytest.mark.parametrize(
    ("arguments", "exit_code", "message"),
    [
        (("show", "/nowhere"), 2, "/nowhere: there is no such file or folder"),
        (("verify", "URL/demo"), 3, "URL"),
        (("verify", "URL"), 2, "nats://host:port/run"),
        (("record", "/nowhere", "-o", "x.tape"), 2, "a live run is"),
        (("state", "TAPE", "--step", 99), 2, "merge 99 is not on this tape"),
        (("show", "TAPE", "--learner", "zoe"), 2, "known: a, b, c"),
        (("verify", "TAPE", "--store", "ftp://x"), 2, "ftp://x"),
        (("verify", "TAPE", "--store", "file:///nowhere"), 1, "not in file:///nowhere"),
        (("state", "TAPE", "-o", f"{__file__}/m.safetensors"), 3, f"{__file__}/m.safetensors"),
        (("state", "TAPE", "--like", "/nowhere"), 2, "name that file with -o"),
    ],
)
def test_each_mistake_has_its_exit_code_and_one_line(
    replay, tape, dead_url, arguments, exit_code, message
):
    done = replay(
        *(tape if each == "TAPE" else str(each).replace("URL", dead_url) for each in arguments)
    )

    assert done.returncode == exit_code
    assert message.replace("URL", dead_url) in done.stderr + done.stdout
    assert done.stderr.count("\n") <= 1 and "Traceback" not in done.stderr


@pytest.mark.parametrize("command", [(), ("record",), ("show",), ("state",), ("verify",)])
def test_help_ends_with_two_examples(replay, command):
    done = replay(*command, "--help")

    assert done.returncode == 0
    examples = done.stdout.partition("Examples:")[2].strip().splitlines()
    assert len(examples) >= 2
    assert all(line.strip().startswith("replay ") for line in examples)


def test_help_imports_no_heavy_module():
    code = (
        "import sys, replay.cli\n"
        "print(sorted({'torch', 'numpy', 'nats', 's3fs', 'pydantic'} & set(sys.modules)))"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60
    )
    assert done.stdout.strip() == "[]"


def test_a_closed_pipe_is_no_failure(tape):
    command = f"{sys.executable} -m replay.cli show {tape} | head -n 1"
    done = subprocess.run(
        ["bash", "-o", "pipefail", "-c", command], capture_output=True, text=True, timeout=60
    )
    assert (done.returncode, done.stderr) == (0, "")
