"""`up --listen`, `invite` and `join` of the installed package, through NAT or a proxy.

Prints what it measured.
"""

import json
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from replay import open_tape
from streams.access.invitation import read_invitation
from streams.errors import Failure
from streams.events import DeltaOffered, FragmentMerged
from tests.geo import net
from tests.geo.two_machines import NAME, RENTED, TwoMachines, install
from tests.support.cases import sampled
from tests.support.progress import Progress

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

CONFIG = """
[run]
name = "first"
learners_min = 2
end.merges = 100000
model = { layers = 2, width = 64, heads = 2, context = 32 }
training = { data = "text/*.txt", recipe = "auto", evaluate_tokens = 1024 }
"""
MERGED_MIN = 3


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    if why_not := net.missing() or ("" if shutil.which("iptables") else "iptables is missing"):
        (pytest.fail if os.environ.get("REQUIRE_DEPLOYMENTS") else pytest.skip)(why_not)
    return install(tmp_path_factory.mktemp("installed"))


def merged_of_home(rented):
    """How many deltas of home the recorded tape shows as merged."""
    offers, merged = set(), 0
    with suppress(Failure):  # the file grows, or is not there yet
        for record in open_tape(rented.folder / "runs/first/run.tape"):
            if isinstance(record.event, DeltaOffered) and record.event.learner == "home":
                offers.add(record.position)
            elif isinstance(record.event, FragmentMerged):
                merged += len(offers & set(record.event.contributions))
    return merged


def wait_until(holds, what, machines, *alive):
    progress = Progress(what)
    while not holds():
        logs = machines.rented.log("up.log")[-2000:], *machines.home.folder.glob("*.log")
        detail = logs[0] + "".join(each.read_text()[-2000:] for each in logs[1:])
        assert all(process.poll() is None for process in alive), detail
        progress.check(None, detail)
        progress.pause()


def wait_for_merges(machines, *alive):
    wanted = merged_of_home(machines.rented) + MERGED_MIN
    holds = lambda: merged_of_home(machines.rented) >= wanted  # noqa: E731
    wait_until(holds, "home's work is merged", machines, *alive)


def invite(machines, name, *options):
    machines.rented.run("decodiloco", "invite", name, *options)
    return Path(shutil.copy(machines.rented.folder / f"{name}.invite", machines.home.folder))


def check_refusals(machines, port, is_direct):
    rented, home = machines.rented, machines.home
    listening = [line.split()[3] for line in rented.run("ss", "-Hltn").splitlines()]
    assert rented.run("ss", "-Hlun") == home.run("ss", "-Hltun") == ""
    invite(machines, "former")
    rented.run("decodiloco", "revoke", "former")
    store = rented.folder / "runs/first/store"
    delta = next(store.glob("first/delta/a/*/f*")).relative_to(store)
    ports = [each.rpartition(":")[2] for each in listening] if is_direct else []
    knock = ("python", Path(__file__).with_name("knock.py"), "home.invite", "former.invite")

    answers = json.loads(home.run(*knock, delta, RENTED, *ports))

    print("the host listens on", *listening)
    print("\n".join(f"  {action:40} {answer}" for action, answer in answers.items()))
    assert [each for each in listening if not each.startswith("127.0.0.1:")] in (
        [f"*:{port}"],
        [f"0.0.0.0:{port}"],
    )
    assert set(answers.values()) - {"ConnectionRefusedError", "ConnectionResetError"} == {
        "401 b''",
        "StoreDenied",
        "PermissionDenied",
        "InvitationRevoked",
    }
    assert "was revoked" in home.run("decodiloco", "join", "former.invite", code=3)


def check_no_secret(machines, arguments):
    invitation = read_invitation(machines.home.folder / "home.invite")
    folder = machines.rented.folder
    files = [
        each
        for each in (*folder.rglob("*"), *machines.home.folder.rglob("*"))
        if each.is_file() and each.parent != folder / "runs/first/access"
    ]
    for secret in (invitation.seed, invitation.store_secret):
        assert secret not in arguments
        assert [each for each in files if secret.encode() in each.read_bytes()] == []


@pytest.mark.parametrize("only_proxy", sampled([False, True], True), ids=["nat", "proxy"])
def test_a_home_machine_joins_by_one_command_and_survives_kills(programs, tmp_path, only_proxy):
    port = 443 if only_proxy else 8443
    listen = f"{NAME}:443" if only_proxy else NAME
    start_up = ("up.log", "decodiloco", "up", "--listen", listen, "--learners", 1, "--syncers", 1)
    start_join = ("join.log", "decodiloco", "join", "home.invite")
    with TwoMachines(tmp_path, programs, only_proxy) as machines:
        rented, home = machines.rented, machines.home
        (rented.folder / "run.toml").write_text(CONFIG)
        (rented.folder / "text").mkdir()
        shutil.copy(shutil.__file__, rented.folder / "text/code.txt")

        up = rented.start(*start_up)
        wait_until(lambda: "learner a: joined" in rented.log("up.log"), "up runs", machines, up)
        invite(machines, "home")
        began_seconds = time.monotonic()
        join = home.start(*start_join)
        wait_until(lambda: '"training"' in home.log("join.log"), "home steps", machines, up, join)
        print(f"\nfrom `join` to its first step: {time.monotonic() - began_seconds:.1f} s")
        wait_for_merges(machines, up, join)
        check_refusals(machines, port, not only_proxy)
        arguments = str([psutil.Process(pid).cmdline() for pid in (*rented.pids(), *home.pids())])
        logged = [json.loads(line) for line in home.log("join.log").splitlines()[1:]]
        assert [line for line in logged if "denied" in str(line)] == []

        home.kill_all()
        join = home.start(*start_join)
        wait_until(lambda: '"training"' in home.log("join.log"), "home steps", machines, up, join)
        wait_for_merges(machines, up, join)
        rented.kill_all()
        up = rented.start(*start_up)
        wait_until(lambda: "learner a: joined" in rented.log("up.log"), "up runs", machines, up)
        wait_for_merges(machines, up, join)
        invite(machines, "laptop", "--viewer")
        status = json.loads(home.run("decodiloco", "status", "laptop.invite", "--json"))
        rented.run("decodiloco", "close")

        assert (join.wait(300), up.wait(300)) == (0, 0), home.log("join.log") + rented.log("up.log")
        assert {each["learner"]: each["state"] for each in status["learners"]} == {
            "a": "training",
            "home": "training",
        }
        assert "all learners ended with the same model" in rented.log("up.log")
        print(f"{merged_of_home(rented)} deltas of home merged")
        print(rented.run("replay", "verify", "runs/first"))
        check_no_secret(machines, arguments)
        if only_proxy:
            requests = set(machines.router.log("proxy.log").splitlines())
            assert {each.rpartition(" ")[0] for each in requests} == {f"allowed CONNECT {NAME}:443"}
