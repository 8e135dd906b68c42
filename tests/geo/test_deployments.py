"""The example scripts, unchanged, by the commands of the guides: `up`, by hand, and in regions."""

import json
import re
import shlex
import shutil
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from replay import open_tape
from streams.errors import Failure
from streams.events import DeltaOffered, FragmentMerged
from tests.geo.sites import three_sites
from tests.geo.test_two_machines import programs
from tests.geo.two_machines import NAME, REPOSITORY
from tests.support.example_scripts import SAVED, assert_trained
from tests.support.progress import Progress

__all__ = ["programs"]
pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

CONFIG = '[run]\nname = "first"\nlearners_min = {}\n\n[here]\nstore = "s3://bucket/runs"\n'
HUB = ("decodiloco", "up", "--listen", NAME, "--invite", "east", "--invite", "west")
REGIONS = ("east", "west")
MERGED_MIN = 8
PART_SECONDS = 10


@pytest.fixture
def sites(programs, tmp_path):
    with three_sites(tmp_path, programs) as sites:
        yield sites


def kill_script(sites, site, learner, *alive):
    """Ten seconds after its first period."""

    def is_steady():
        stages = site.folder.glob(f"*/*/logs/learner-{learner}.stage")
        return any("steady" in each.read_text() for each in stages)

    sites.until(is_steady, f"{learner} trains", *alive)
    Progress("the kill").pause(10)
    processes = [psutil.Process(pid) for pid in site.pids()]
    own = [each for each in processes if each.environ().get("DECODILOCO_LEARNER") == learner]
    [script] = [each for each in own if each.parent() not in own]  # not its resource tracker
    script.kill()


def join(sites, name, command):
    site = getattr(sites, name)
    shutil.copy(sites.hub.folder / f"{name}.invite", site.folder)
    return site.start("join.log", "decodiloco", "join", f"{name}.invite", "--", *command)


def assert_all_finish(sites, processes, run):
    """Returns the run's status."""
    assert [each.wait(1800) for each in processes] == [0] * len(processes), sites.logs()
    report = json.loads(sites.hub.run("decodiloco", "verify", run, "--json").splitlines()[-1])
    print(f"verified {report['merges_checked']} of {report['merges']} merges")
    assert report["ok"] and report["merges_checked"] == report["merges"]
    return json.loads(sites.hub.run("decodiloco", "status", run, "--json").splitlines()[-1])


def assert_same_file(sites, name):
    saved = {(site.folder / name).read_bytes() for site in (sites.hub, sites.east, sites.west)}
    assert len(saved) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("script", SAVED)
def test_a_script_trains_through_a_kill_under_up(sites, script):
    hub = sites.hub

    up = hub.start("up.log", "decodiloco", "up", "--learners", 2, "--", "python", script)
    kill_script(sites, hub, "b", up)

    status = assert_all_finish(sites, [up], *hub.folder.glob("runs/*"))
    assert "learner b was ended by SIGKILL" in hub.log("up.log")
    assert_trained(script, hub.folder, status)


@pytest.mark.exhaustive
@pytest.mark.parametrize("script", SAVED)
def test_a_script_trains_through_a_kill_on_servers_run_by_hand(sites, script):
    hub, east, command = sites.hub, sites.east, ("--", "python", script)
    for site in (hub, east):
        (site.folder / "run.toml").write_text(CONFIG.format(2) + f'nats = "nats://{NAME}:4222"\n')
    server = (REPOSITORY / "deploy/nats/server.conf").read_text().replace('"/data"', '"data"')
    (hub.folder / "server.conf").write_text(server)
    hub.start("nats.log", "env", "SERVER_NAME=one", "nats-server", "-c", "server.conf")
    sites.until(lambda: "Server is ready" in hub.log("nats.log"), "NATS is ready")

    hub.run("decodiloco", "open", "run.toml", *command)
    roles = [
        hub.start("syncer.log", "decodiloco", "syncer", "run.toml", "--id", "syncer-1"),
        hub.start("archive.log", "decodiloco", "archive", "run.toml"),
        hub.start("a.log", "decodiloco", "learner", "run.toml", "--id", "a", *command),
        east.start("b.log", "decodiloco", "learner", "run.toml", "--id", "b", *command),
    ]
    kill_script(sites, east, "b", *roles)

    status = assert_all_finish(sites, roles, "run.toml")
    assert "learner b was ended by SIGKILL" in east.log("b.log")
    assert_trained(script, east.folder, status)


@pytest.mark.exhaustive
@pytest.mark.parametrize("script", SAVED)
def test_a_script_trains_through_a_kill_in_three_regions(sites, script):
    hub, command = sites.hub, ("python", script)
    (hub.folder / "run.toml").write_text(CONFIG.format(3))

    up = hub.start("up.log", *HUB, "--", *command)
    sites.until((hub.folder / "west.invite").exists, "the invitations are written", up)
    joins = [join(sites, name, command) for name in REGIONS]
    kill_script(sites, sites.east, "east", up, *joins)

    status = assert_all_finish(sites, [up, *joins], "runs/first")
    assert "learner east was ended by SIGKILL" in sites.east.log("join.log")
    assert not (hub.folder / "runs/first/store").exists()
    assert_same_file(sites, SAVED[script])
    assert_trained(script, sites.east.folder, status)


def merged_since(sites, learner, since_seconds):
    """How many deltas the learner has submitted since then, and the hub has merged."""
    offers, merged = set(), 0
    with suppress(Failure):  # the file grows, or is not there yet
        for record in open_tape(sites.hub.folder / "runs/first/run.tape"):
            is_own = isinstance(record.event, DeltaOffered) and record.event.learner == learner
            if is_own and record.time_seconds > since_seconds:
                offers.add(record.position)
            elif isinstance(record.event, FragmentMerged):
                merged += len(offers & set(record.event.contributions))
    return merged


def wait_until_regions_merge(sites, *alive):
    now = time.time()

    def have_merged():
        return all(merged_since(sites, name, now) >= MERGED_MIN for name in REGIONS)

    sites.until(have_merged, "the work of both regions is merged", *alive)


def steps_while_cut_off(sites, seconds):
    """East's steps in each part of the cut."""
    counter, steps = sites.east.folder / "steps", []
    sites.set_link("east", "down")
    for _ in range(seconds // PART_SECONDS):
        before = counter.stat().st_size
        Progress("the cut").pause(PART_SECONDS)
        steps.append(counter.stat().st_size - before)
    sites.set_link("east", "up")
    return steps


def destroy_hub(hub):
    """Only a backup of its keys is left."""
    hub.kill_all()
    backup = shutil.move(hub.folder / "runs/first/access", hub.folder / "backup")
    shutil.rmtree(hub.folder / "runs")
    shutil.rmtree(hub.folder / ".cache", ignore_errors=True)
    shutil.copytree(backup, hub.folder / "runs/first/access")


def test_regions_that_start_first_outlast_a_cut_and_the_loss_of_the_hub(sites, full_size):
    hub, counted = sites.hub, Path(__file__).with_name("count_steps.py")
    pause_seconds = 0 if full_size else 0.08  # the short run is closed early, and mostly waits
    command = ("python", counted, pause_seconds, "train.py", "--epochs", 5)
    (hub.folder / "run.toml").write_text(CONFIG.format(3))
    for name in REGIONS:
        hub.run("decodiloco", "invite", name, "--listen", NAME)
    joins = [join(sites, name, command) for name in REGIONS]
    sites.until(lambda: "waiting for the host" in sites.east.log("join.log"), "east waits", *joins)
    up = hub.start("up.log", *HUB, "--", *command)
    wait_until_regions_merge(sites, up, *joins)

    cut_at = time.time()
    steps = steps_while_cut_off(sites, 60 if full_size else 20)
    merged = merged_since(sites, "west", cut_at)
    print(f"cut off, east took {steps} steps; {merged} deltas of west were merged")
    assert min(steps) > 0 and merged > 0
    wait_until_regions_merge(sites, up, *joins)

    destroy_hub(hub)
    offer = hub.run(*HUB, "--", *command, code=3)
    up = hub.start("restored.log", *shlex.split(re.search("decodiloco up --restore.*", offer)[0]))
    wait_until_regions_merge(sites, up, *joins)
    if not full_size:
        hub.run("decodiloco", "close", "runs/first")

    assert_all_finish(sites, [up, *joins], "runs/first")
    assert_same_file(sites, SAVED["train.py"])
