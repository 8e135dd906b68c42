"""`doctor` and the run of `init` through the gateway, over real TCP with a long round trip.

These compare times, so they need a machine that is not busy, and CI leaves them out.
"""

import json
import os
import shutil

import pytest

from replay import open_tape
from streams.events import DeltaOffered, SettingsChanged
from tests.geo import net
from tests.geo.far_line import HOST, FarLine
from tests.geo.two_machines import REPOSITORY
from tests.support import pace
from tests.support.progress import Progress
from tests.support.tiny_hf import json_lines, numbered_texts, write_model

pytestmark = [pytest.mark.long, pytest.mark.exhaustive, pytest.mark.timeout(1800)]

ROUND_TRIP_SECONDS = 0.15
STEP_SECONDS = 0.05
UP = ("decodiloco", "up", "--listen", HOST, "--syncers", 1, "--no-page")
SMALL_DECODER = ("model.layers=1", "model.width=64", "model.context=32")  # 17 kB a fragment


@pytest.fixture(autouse=True)
def namespaces():
    if why_not := net.missing() or ("" if os.access("/dev/net/tun", os.W_OK) else "no TUN"):
        pytest.skip(why_not)


def pace_learners(line, folder):
    """A network load is counted in steps, so it would otherwise depend on this machine's speed."""
    (folder / "sitecustomize.py").write_text(f"import {pace.__name__} as pace; pace.pace_steps()")
    for machine in (line.host, line.guest):
        machine.environment["PYTHONPATH"] = f"{folder}:{REPOSITORY}"
        machine.environment[pace.VARIABLE] = str(STEP_SECONDS)


def host_run(line, *options, settings=()):
    """Starts `up`, and gives the guest its invitation."""
    up = line.host.start("up.log", *UP, *options, *(f"--set={each}" for each in settings))
    progress = Progress("a syncer leads")
    while "leads" not in (log := line.host.log("up.log")):
        assert up.poll() is None, log
        progress.check(log, log)
        progress.pause()
    line.host.run("decodiloco", "invite", "home")
    shutil.copy(line.host.folder / "home.invite", line.guest.folder)
    return up


@pytest.mark.parametrize("model", ["adapter", "80 M"])
def test_doctor_gives_rate_and_round_trip_within_a_quarter(tmp_path, model):
    with FarLine(tmp_path, 20e6, ROUND_TRIP_SECONDS) as line:
        line.connect()
        options, settings = (), ("model.layers=11", "model.width=768", "model.heads=12")
        if model == "adapter":
            write_model(line.host.folder / "model")
            (line.host.folder / "a.jsonl").write_bytes(json_lines(numbered_texts(300)))
            options, settings = ("--model=model", "--data=a.jsonl", "--lora"), ()
        line.host.run("decodiloco", "init", *options)
        host_run(line, "--learners", 0, settings=settings)

        output = line.guest.run("decodiloco", "doctor", "home.invite", "--json")

    report = json.loads(output.splitlines()[-1])
    print("\n" + report["checks"][-1]["told"])
    rates = [8 * report[f"{way}_bytes_per_second"] for way in ("up", "down")]
    assert rates == pytest.approx([20e6, 20e6], rel=0.25)
    assert report["round_trip_seconds"] == pytest.approx(ROUND_TRIP_SECONDS, rel=0.25)


@pytest.mark.parametrize(("bits_per_second", "is_lowered"), [(20e6, False), (0.5e6, True)])
def test_the_run_of_init_raises_h_and_only_a_slow_line_lowers_its_codec(
    tmp_path, bits_per_second, is_lowered
):
    with FarLine(tmp_path, bits_per_second, ROUND_TRIP_SECONDS) as line:
        line.connect()
        pace_learners(line, tmp_path)
        line.host.run("decodiloco", "init")
        up = host_run(line, "--learners", 1, settings=("learners_min=2", *SMALL_DECODER))
        join = line.guest.start("join.log", "decodiloco", "join", "home.invite")
        assert (up.wait(900), join.wait(300)) == (0, 0), line.host.log("up.log")
        line.host.run("replay", "verify", "runs/first")

    events = [each.event for each in open_tape(line.host.folder / "runs/first/run.tape")]
    changes = [each for each in events if isinstance(each, SettingsChanged)]
    offers = [each for each in events if isinstance(each, DeltaOffered) and each.learner == "home"]
    print("", *changes, offers[len(offers) // 2].line, line.host.log("up.log")[-1500:], sep="\n")
    keys = {each.key for change in changes for each in change.values}
    assert ("inner_steps" in keys, "codecs.delta" in keys) == (True, is_lowered)
    assert is_lowered or "codecs.fragment" not in keys
