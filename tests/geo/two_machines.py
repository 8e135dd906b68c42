"""A rented machine, and a home machine behind a NAT router on a slow line. Needs root.

Each is a network namespace, and neither sees the other's files or the repository's source.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import sysconfig
from contextlib import suppress
from pathlib import Path

from tests.support.progress import Progress

REPOSITORY = Path(__file__).parents[2]
RENTED, ROUTER_OUTSIDE, ROUTER, HOME = "198.18.7.2", "198.18.7.1", "198.18.8.1", "198.18.8.2"
PROXY_PORT = 3128
NAME = "rented.example"
UP_RATE, DOWN_RATE = "20mbit", "100mbit"


def install(folder: Path) -> Path:
    """Installs the built package into a new environment with our dependencies; returns its bin."""
    run(sys.executable, "-m", "venv", "--without-pip", folder)
    (packages,) = folder.glob("lib/*/site-packages")
    pip = (sys.executable, "-m", "pip", "--python", folder / "bin/python")
    run(*pip, "install", "--quiet", "--no-deps", REPOSITORY)
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    return folder / "bin"


class Machine:
    """Runs commands in a namespace and a folder of its own.

    `hidden` folders and the source look empty; with None, nothing does.
    """

    def __init__(self, name: str, root: Path, programs: Path, hidden: list[Path] | None) -> None:
        self.namespace = f"geo{os.getpid()}{name}"
        self.folder = root / name
        self.folder.mkdir()
        (self.folder / "hosts").write_text(f"127.0.0.1 localhost\n{RENTED} {NAME}\n")
        source = [REPOSITORY / package for package in ("decodiloco", "streams", "replay")]
        self._hidden = [] if hidden is None else [*hidden, *source]
        self._started: list[subprocess.Popen] = []
        self.environment = {
            "PATH": f"{programs}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(self.folder),
            "OMP_NUM_THREADS": "1",
        }

    def start(self, log: str, *command: object) -> subprocess.Popen:
        mounts = "".join(f"mount -t tmpfs none '{each}' && " for each in self._hidden)
        script = f'{mounts}mount --bind hosts /etc/hosts && exec "$@"'
        within = ("ip", "netns", "exec", self.namespace, "sh", "-c", script, "sh")
        with (self.folder / log).open("w") as output:
            process = subprocess.Popen(
                [*within, *map(str, command)],
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        self._started.append(process)
        return process

    def run(self, *command: object, code: int = 0) -> str:
        assert self.start("command.log", *command).wait(300) == code, self.log("command.log")
        return self.log("command.log")

    def log(self, name: str) -> str:
        return (self.folder / name).read_text()

    def pids(self) -> list[int]:
        return [int(pid) for pid in run("ip", "netns", "pids", self.namespace).split()]

    def kill_all(self) -> None:
        progress = Progress(f"all processes of {self.namespace} are dead")
        while pids := self.pids():
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            progress.check(pids)
            progress.pause()
        for process in self._started:
            process.wait()


class TwoMachines:
    """With `only_proxy` the router forwards nothing, and runs a proxy for CONNECT to port 443."""

    def __init__(self, root: Path, programs: Path, only_proxy: bool) -> None:
        self.rented = Machine("rented", root, programs, [root / "home"])
        self.home = Machine("home", root, programs, [root / "rented"])
        self.router = Machine("router", root, programs, [])
        self._only_proxy = only_proxy
        self._made: list[Machine] = []

    def __enter__(self) -> TwoMachines:
        try:
            self._connect()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for machine in self._made:
            machine.kill_all()
            run("ip", "netns", "del", machine.namespace)

    def _connect(self) -> None:
        for machine in (self.rented, self.home, self.router):
            run("ip", "netns", "add", machine.namespace)
            self._made.append(machine)
            run("ip", "-n", machine.namespace, "link", "set", "lo", "up")
        router, home = self.router.namespace, self.home.namespace
        ends = (("wan", ROUTER_OUTSIDE, self.rented, RENTED), ("lan", ROUTER, self.home, HOME))
        for link, own, far, address in ends:
            pair = ("type", "veth", "peer", "name", "eth0", "netns", far.namespace)
            run("ip", "-n", router, "link", "add", link, *pair)
            for space, device, ip in ((router, link, own), (far.namespace, "eth0", address)):
                run("ip", "-n", space, "addr", "add", f"{ip}/24", "dev", device)
                run("ip", "-n", space, "link", "set", device, "up")
        for space, device, rate in ((home, "eth0", UP_RATE), (router, "lan", DOWN_RATE)):
            bucket = ("tbf", "rate", rate, "burst", "32kb", "latency", "100ms")
            run("tc", "-n", space, "qdisc", "add", "dev", device, "root", *bucket)
        if self._only_proxy:
            self.router.start("proxy.log", "python", Path(__file__).with_name("connect_proxy.py"))
            self.home.environment["HTTPS_PROXY"] = f"http://{ROUTER}:{PROXY_PORT}"
            (self.home.folder / "hosts").write_text("127.0.0.1 localhost\n")  # nor has it DNS
        else:
            run("ip", "-n", home, "route", "add", "default", "via", ROUTER)
            self.router.run("sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
            self.router.run(*"iptables -t nat -A POSTROUTING -o wan -j MASQUERADE".split())  # noqa: SIM905


def run(*command: object) -> str:
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout
