"""A guest that nobody touches trains on, whatever its host and strangers do."""

import re
import resource
import selectors
import shutil
import signal
import sys
import time

import psutil
import pytest

from decodiloco.errors import StoreUnreachable
from replay import open_tape
from streams.events import LearnerJoined
from tests.chaos.test_invited_run import TORCHRUN, Processes
from tests.contract.test_invitations import store_of
from tests.support.forked import decodiloco
from tests.support.hosted_run import allow_descriptors, free_port, silent_connections
from tests.support.progress import Progress
from tests.support.tape_queries import select_events

pytestmark = pytest.mark.long

NOT_FOR_GUESTS = re.compile(r"NATS|nats|syncer|AWS|accounts|Traceback|waiting for learners")
SCRIPT = "tests.support.endless_script"


class Host(Processes):
    """It only merges, so each merge is the work of a guest."""

    def __init__(self, folder, settings="", command=()):
        super().__init__(folder)
        self.address, self.command, self.guest = f"127.0.0.1:{free_port()}", command, None
        small = "model = { layers = 1, width = 16 }\ntraining.evaluate_tokens = 1024\n"
        (folder / "first.toml").write_text(
            '[run]\nname = "first"\nfragments = 2\ninner_steps = 4\n'
            + ("" if command else f"end.merges = 100000\n{small}")
            + settings
        )

    def up(self, name):
        self.run = self.folder / name
        place = (self.run,) if self.run.exists() else (f"{self.run}.toml", "--dir", self.run)
        options = ("--learners", 0, "--syncers", 1, "--no-page", "--listen", self.address)
        self.details = self.run / "logs/up.log"
        self.details.unlink(missing_ok=True)
        self.process = self.start("up", "decodiloco", "up", *place, *options, *self.command)

    def stop(self):
        self.process.send_signal(signal.SIGINT)
        self.process.wait(120)

    def has_leader(self):
        return self.details.exists() and "leads" in self.details.read_text()

    def invite(self, name):
        self.wait_until(self.has_leader, "a syncer leads")
        path = self.folder / f"{name}.invite"
        assert decodiloco("invite", name, self.run, "-o", path).returncode == 0
        return path

    def wait_until(self, condition, what):
        progress = Progress(what, 150)
        while not condition():
            logs = self.log("up") + (self.log("guest") if self.guest else "")
            assert self.guest is None or self.guest.poll() is None, logs
            progress.check(None, logs)
            progress.pause()

    def wait_for_merges(self):
        """More than the offers from before a stop can explain."""
        self.wait_until(self.has_leader, "a syncer leads")
        before = self.merges()
        self.wait_until(lambda: self.merges() > before + 8, "the guest's work is merged")

    def merges(self):
        """By the names of their reports, which begin with the round."""
        reports = (self.run / "store" / self.run.name / "report").glob("[0-9]*")
        return max((int(each.name.partition("-")[0]) for each in reports), default=0)

    def close_run(self):
        assert decodiloco("close", self.run).returncode == 0
        assert (self.guest.wait(150), self.process.wait(150)) == (0, 0), self.log("guest")


@pytest.mark.parametrize(
    "kind",
    [
        "one process",
        *(
            pytest.param(each, marks=pytest.mark.exhaustive)
            for each in ("two ranks", "a script", "a long outage")
        ),
    ],
)
def test_a_guest_that_is_started_first_stays_through_start_restart_and_fork(tmp_path, kind):
    command = ("--", sys.executable, "-m", SCRIPT) if kind == "a script" else ()
    launcher = (*TORCHRUN, "-m") if kind == "two ranks" else ()
    patience = "times.orphan_seconds_max = 15.0\n" if kind == "a long outage" else ""
    with Host(tmp_path, patience, command) as host:
        host.up("first")
        home = host.invite("home")
        host.stop()
        host.guest = host.start("guest", *launcher, "decodiloco", "join", home, *command)
        host.wait_until(lambda: "waiting for the host" in host.log("guest"), "the guest waits")

        host.up("first")
        host.wait_for_merges()
        host.stop()
        if patience:
            host.wait_until(lambda: "rejoining" in host.log("guest"), "the guest has left")
        host.up("first")
        host.wait_for_merges()
        host.stop()
        forked = decodiloco("fork", tmp_path / "first", "--name", "second")
        host.up("second")
        host.wait_for_merges()
        host.close_run()

    said = host.log("guest").replace(str(tmp_path), "")
    assert "invitations stay valid (home)" in forked.stdout
    assert "run first continues as its fork second" in said
    assert NOT_FOR_GUESTS.findall(said) == [], said
    assert [each.learner for each in select_events(open_tape(host.run), LearnerJoined)] == ["home"]


def test_the_script_of_a_revoked_guest_is_not_restarted(tmp_path):
    with Host(tmp_path, command=("--", sys.executable, "-m", SCRIPT)) as host:
        host.up("first")
        host.guest = host.start("guest", "decodiloco", "join", host.invite("home"), *host.command)
        host.wait_for_merges()

        assert decodiloco("revoke", "home", host.run).returncode == 0

        assert host.guest.wait(150) == 3
    output = host.log("guest").replace(str(tmp_path), "")
    assert output.endswith("was revoked: ask its host for a new one\n"), output
    assert "restart" not in output


@pytest.mark.exhaustive
def test_a_script_without_the_launcher_waits_for_its_host_and_is_told_of_a_fork(tmp_path):
    with Host(tmp_path, command=("--", sys.executable, "-m", SCRIPT)) as host:
        host.up("first")
        home = host.invite("home")
        host.stop()
        host.guest = host.start("guest", SCRIPT, home)
        host.wait_until(lambda: "waiting for the host" in host.log("guest"), "the guest waits")

        host.up("first")
        host.wait_for_merges()
        host.stop()
        assert decodiloco("fork", tmp_path / "first", "--name", "second").returncode == 0
        host.up("second")

        assert host.guest.wait(150) != 0
    assert "a script without `join` when it is started again" in host.log("guest")


@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="sets the limits of another process")
def test_a_run_goes_on_among_silent_strangers_and_a_guest_that_uploads_without_end(tmp_path):
    allow_descriptors(2000)
    with Host(tmp_path) as host:
        host.up("first")
        home, greedy = host.invite("home"), host.invite("greedy")
        pids = re.findall(r'"gateway", (\d+)', (host.run / "processes.json").read_text())
        gateway = psutil.Process(int(pids[0]))
        gateway.rlimit(resource.RLIMIT_NOFILE, (1024, 1024))

        began_seconds, descriptors = time.monotonic(), []
        host.guest = host.start("guest", "decodiloco", "join", home)
        while host.merges() < 3:  # again whenever the gateway has closed them all
            with silent_connections(host.address, 2000) as strangers:

                def is_over(newest=strangers[-1]):
                    descriptors.append(gateway.num_fds())
                    with selectors.DefaultSelector() as closed:
                        closed.register(newest, selectors.EVENT_READ)
                        return closed.select(0) or host.merges() >= 3

                host.wait_until(is_over, "the guest's work is merged")
        seconds = time.monotonic() - began_seconds
        print(f"merged after {seconds:.1f} s, with at most {max(descriptors)} descriptors")

        blob = bytes(2**24)
        with store_of(greedy) as store, pytest.raises(StoreUnreachable) as refusal:
            for number in range(100):
                store.put(f"first/checkpoint/greedy/{number}", [blob])
        print(refusal.value)
        host.wait_for_merges()
        host.close_run()

    shutil.rmtree(host.run / "store")
    assert 512 < max(descriptors) < 700
    assert "the quota of greedy is full" in str(refusal.value)
    assert "the quota of greedy is full" in host.log("first/logs/gateway")
    assert "quota" not in host.log("guest")
