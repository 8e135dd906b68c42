"""The README's commands for the example scripts, from the installed package, with a kill -9.

Two machines are 20 Mbit/s and 150 ms apart.
"""

import json
import shutil
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from tests.geo.test_two_machines import invite, programs, wait_until
from tests.geo.two_machines import NAME, RENTED, TwoMachines, run
from tests.scripts.ordinary import EXAMPLES
from tests.support.cases import sampled

__all__ = ["programs"]
pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

SCRIPTS = {  # the option for its size, and the file that it saves
    "train.py": (("--images", 8000), "model.safetensors"),
    "train_transformers.py": (("--rows", 8000), "llama/model.safetensors"),
    "train_lightning.py": (("--images", 30000), "model.safetensors"),
}
LISTEN = ("--listen", NAME, "--bind", "127.0.0.1:9443", "--set", "learners_min=2")


@pytest.fixture
def machines(programs, tmp_path):
    with far_machines(programs, tmp_path) as machines:
        yield machines


@contextmanager
def far_machines(programs, folder):
    with TwoMachines(folder, programs, only_proxy=False) as machines:
        bucket = ("tbf", "rate", "20mbit", "burst", "32kb", "latency", "100ms")
        run("tc", "-n", machines.router.namespace, "qdisc", "change", "dev", "lan", "root", *bucket)
        delay = (Path(__file__).with_name("delay.py"), 75, f"{RENTED}:8443", "127.0.0.1:9443")
        machines.rented.start("delay.log", "python", *delay)
        for machine in (machines.rented, machines.home):
            shutil.copytree(EXAMPLES, machine.folder, dirs_exist_ok=True)
        yield machines


def kill_learner(machines, machine, learner, *alive):
    """When it has trained for a period."""
    folder = "runs/*" if machine is machines.rented else ".cache/decodiloco/scripts/*"

    def is_steady():
        stages = machine.folder.glob(f"*/*/logs/learner-{learner}.stage")
        return any("steady" in each.read_text() for each in stages)

    wait_until(is_steady, f"{learner} trains", machines, *alive)
    [pids] = machine.folder.glob(f"{folder}/processes.json")
    [pid] = [pid for name, pid, _ in json.loads(pids.read_text()) if name == f"learner-{learner}"]
    psutil.Process(pid).kill()


def checked_summary(rented, up):
    assert up.wait(900) == 0, rented.log("up.log")
    assert "verified" in rented.run("decodiloco", "verify")
    [path] = rented.folder.glob("runs/*/summary.json")
    summary = json.loads(path.read_text())
    print({key: summary[key] for key in ("tokens", "learner_steps", "lives", "loss_last")})
    assert summary["digests_equal"] and summary["loss_last"] is not None
    return summary


@pytest.mark.parametrize("script", sampled(list(SCRIPTS), "train.py"))
def test_three_commands_train_a_script_on_two_machines(machines, script):
    rented, home, (size, saved) = machines.rented, machines.home, SCRIPTS[script]
    command = ("--", "python", script, *size)

    up = rented.start("up.log", "decodiloco", "up", *LISTEN, *command)
    wait_until(lambda: "add a machine" in rented.log("up.log"), "up listens", machines, up)
    invite(machines, "home")
    join = home.start("join.log", "decodiloco", "join", "home.invite", *command)
    kill_learner(machines, home, "home", up, join)

    assert join.wait(900) == 0, home.log("join.log")
    assert checked_summary(rented, up)["learner_steps"].keys() == {"a", "home"}
    assert "was ended by SIGKILL; restarting" in home.log("join.log")
    assert (home.folder / saved).read_bytes() == (rented.folder / saved).read_bytes()


@pytest.mark.exhaustive
@pytest.mark.parametrize("script", SCRIPTS)
def test_one_command_trains_a_script_on_one_machine(machines, script):
    rented, command = machines.rented, ("--", "python", script, *SCRIPTS[script][0])

    up = rented.start("up.log", "decodiloco", "up", "--learners", 2, *command)
    kill_learner(machines, rented, "b", up)

    assert checked_summary(rented, up)["lives"] == {"a": 1, "b": 2}
