"""`decodiloco doctor --device`, as a real command."""

import json
import os
import subprocess
import sys

import pytest

from tests.support import forked

pytestmark = pytest.mark.long


def doctor(module, **environment):
    command = [sys.executable, "-m", module, "doctor", "--device", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, env=os.environ | environment)
    assert "Traceback" not in done.stderr, done.stderr
    return done.returncode, {check["name"]: check for check in json.loads(done.stdout)["checks"]}


@pytest.mark.advice("decodiloco doctor --device")
def test_every_device_passes_alone_and_with_the_others(pytestconfig):
    is_real = pytestconfig.getoption("--real-devices")

    code, checks = doctor("decodiloco" if is_real else "tests.devices.sim_command")

    assert code == 0, checks
    alone = {f"sim:{at} {what}" for at in (0, 1) for what in ("copies", "float32", "bfloat16")}
    together = {"together, rank 0", "together, rank 1"}
    assert is_real or checks.keys() == {"installation", *alone, *together}


def test_a_device_that_gives_other_bits_fails_by_name():
    code, checks = doctor("tests.devices.sim_command", LOSES_COPIES="1")

    failed = {name: check["told"] for name, check in checks.items() if not check["ok"]}
    assert code == 3 and failed.keys() == {"sim:0 float32", "sim:1 float32"}
    for told in failed.values():
        assert "state after a restart is not the one before" in told


def test_it_takes_no_run():
    done = forked.decodiloco("doctor", "--device", "run.toml")

    assert done.returncode == 2 and "takes no run" in done.stderr
