"""Time, loss and traffic of `tests/parity/scripts.py` under the launcher, against each one alone.

python -m benchmarks.sooner [cores] [paced] [ddp] [powersgd] [scripts]

Times are from the command to its exit, so this needs two idle cores. `paced` and `powersgd` also
need root.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import NamedTuple

import psutil

from benchmarks import delayed_link
from replay import open_tape
from streams.events import DeltaOffered, LearnerLeft
from tests.geo.test_scripts import LISTEN, far_machines
from tests.geo.two_machines import HOME, ROUTER, install
from tests.parity import scripts
from tests.support.hosted_run import free_port

SCRIPT = "python", scripts.__file__  # in a namespace, that of the installed package
OURS, TORCHRUN = (("python", "-m", each) for each in ("decodiloco", "torch.distributed.run"))
LARGE = "--width", 128, "--layers", 4, "--lr", 0.25  # 0.8 M parameters
GPT = "gpt", *LARGE, "--batch", 12
PACED = *GPT, "--length", 1.2, "--step_seconds", 0.5
DDP_STEPS = 40
TUNNEL = "198.18.9.1", "198.18.9.2"
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
ENVIRONMENT = os.environ | {"PATH": PATH, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}


class Result(NamedTuple):
    seconds: float
    loss: float
    detail: str = ""


class Folder:
    """Like a `Machine` of tests/geo, without a namespace."""

    def __init__(self, root):
        self.folder = Path(tempfile.mkdtemp(dir=root))

    def start(self, log, *command):
        with (self.folder / log).open("w") as file:
            streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            return subprocess.Popen(
                [*map(str, command)], cwd=self.folder, env=ENVIRONMENT, **streams
            )

    def log(self, name):
        return (self.folder / name).read_text()


def cores(root):
    """Two learners that compute every step on the CPU, beside DDP."""
    words = *GPT, "--length", 3.8
    show = partial(compare, "gpt", timed(Folder(root), *SCRIPT, *words))
    show("two learners", up(Folder(root), ("--learners", 2), words))
    ranks = "--nproc-per-node", 2, "--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0"
    ddp = *TORCHRUN, *ranks, "--local-addr", "127.0.0.1", SCRIPT[1]
    show("DDP", timed(Folder(root), *ddp, *words))


def paced(root):
    """Steps that sleep as if on a GPU: alone, and on four kinds of cluster in turn."""
    show = partial(compare, "paced gpt", timed(Folder(root), *SCRIPT, *PACED))
    show("four learners", up(Folder(root), ("--learners", 4), PACED))
    slow = partial(guest, Folder(root), (*PACED, "--step_seconds", 1.5))
    show("one at a third of the speed", up(Folder(root), listen(), PACED, slow))
    passing = partial(guest, Folder(root), PACED, percent=(33, 67))
    show("a guest for the second third", up(Folder(root), listen(), PACED, passing))
    with far_machines(install(root / "installed"), root) as far:
        distant = partial(guest, far.home, PACED)
        show("one behind 20 Mbit/s and 150 ms", up(far.rented, LISTEN[:4], PACED, distant))
        short, long = (far_ddp(far, steps).seconds for steps in (2, 2 + DDP_STEPS))
        print(f"DDP at 20 Mbit/s, without the delay: {(long - short) / DDP_STEPS:.2f} s a step")


def paced_ddp(root):
    """The controls of `paced` that need no slow connection."""
    local_ddp(root, (0.5,) * 4, rows=(3,) * 4)
    local_ddp(root, (0.5, 1.5), rows=(6, 6))
    local_ddp(root, (0.5, 1.5), rows=(9, 3))


def local_ddp(root, step_seconds, rows):
    group = f"WORLD_SIZE={len(rows)}", "MASTER_ADDR=127.0.0.1", f"MASTER_PORT={free_port()}"
    commands = [
        ("env", *group, f"RANK={rank}", *SCRIPT, *PACED, "--step_seconds", seconds, "--rows", own)
        for rank, (seconds, own) in enumerate(zip(step_seconds, rows, strict=True))
    ]
    others = [Folder(root).start("output", *each) for each in commands[1:]]
    result = timed(Folder(root), *commands[0])
    assert not any(each.wait(60) for each in others)
    print(f"DDP, {step_seconds} s a batch, {rows} rows: {result.seconds:.0f} s, {result.loss:.3f}")


def powersgd(root):
    """The control of the slow connection: all steps without its delay, and some with it."""
    with far_machines(install(root / "installed"), root) as far:
        result = far_ddp(far, 1200, "--powersgd", 4)
        print(f"PowerSGD at 20 Mbit/s: {result.seconds:.0f} s, loss {result.loss:.3f}", flush=True)
        tunnel = "python", delayed_link.__file__, 75
        far.router.start("tunnel.log", *tunnel, TUNNEL[0], ROUTER, HOME)
        far.home.start("tunnel.log", *tunnel, TUNNEL[1], HOME, ROUTER)
        delayed = partial(far_ddp, far, devices=[delayed_link.DEVICE] * 2)
        short, long = (delayed(steps, "--powersgd", 4).seconds for steps in (4, 4 + 2 * DDP_STEPS))
        print(f"with a round trip of 150 ms: {(long - short) / (2 * DDP_STEPS):.2f} s a step")


def six_scripts(root):
    for name, script in scripts.SCRIPTS.items():
        loss = script(scripts.Options())
        result = up(Folder(root), ("--learners", 4), (name, "--step_seconds", 0.25))
        print(f"{name}: four learners {100 * (result.loss / loss - 1):+.1f} %{result.detail}")


def timed(machine, *command, beside=lambda _: None):
    began, process = time.monotonic(), machine.start("output", *command)
    try:
        joined = beside(machine)
        assert process.wait() == 0, machine.log("output")
    finally:
        process.terminate()
    assert joined is None or joined.wait(60) == 0
    loss = re.findall(r"final loss (\d+\.\d{6})", machine.log("output"))[-1]
    return Result(time.monotonic() - began, float(loss))


def up(machine, options, words, beside=lambda _: None):
    command = *OURS, "up", "--page-port", 0, *options, "--", *SCRIPT, *words
    result = timed(machine, *command, beside=beside)
    assert machine.start("verify", *OURS, "verify").wait() == 0, machine.log("verify")
    events = (each.event for each in open_tape(machine.folder / "runs/scripts/run.tape"))
    moved = [x.traffic for x in events if isinstance(x, DeltaOffered | LearnerLeft) and x.traffic]
    most = max(sum(each.model_dump().values()) for each in moved)
    lines = re.findall(
        r".*(?:script's steps|training took|updates arr|WARN|Warn).*", machine.log("output")
    )
    return result._replace(
        detail="\n    ".join([f", {most / 1e6:.0f} MB a learner; verified", *lines])
    )


def guest(machine, words, host, percent=None):
    """Joins at once; or between these percents of the run, and is then killed."""

    def wait_for(done):
        while max(map(int, re.findall(r"(\d+) % done", host.log("output"))), default=0) < done:
            time.sleep(0.2)

    while "add a machine" not in host.log("output"):
        time.sleep(0.1)
    assert host.start("invite", *OURS, "invite", "home").wait() == 0, host.log("invite")
    (host.folder / "home.invite").rename(machine.folder / "home.invite")
    wait_for(percent[0] if percent else 0)
    disk = "--set", f"here.disk={json.dumps(str(machine.folder))}"
    process = machine.start("output", *OURS, "join", "home.invite", *disk, "--", *SCRIPT, *words)
    if percent is None:
        return process
    wait_for(percent[1])
    for each in (process, *psutil.Process(process.pid).children(recursive=True)):
        each.kill()
    process.wait()
    return None


def far_ddp(far, steps, *options, devices=("lan", "eth0")):
    """Between home and its router: gloo passes neither the NAT nor the relay that delays."""

    def command(rank):
        nodes = "--nnodes", 2, "--node-rank", rank, "--master-addr", ROUTER
        words = SCRIPT[1], *PACED, "--length", steps / 1000, *options
        return "env", f"GLOO_SOCKET_IFNAME={devices[rank]}", *TORCHRUN, *nodes, *words

    second = far.home.start("output", *command(1))
    return timed(far.router, *command(0), beside=lambda _: second)


def listen():
    return "--listen", f"127.0.0.1:{(port := free_port())}", "--bind", f"127.0.0.1:{port}"


def compare(title, alone, name, result):
    print(
        f"{title}, alone {alone.seconds:.0f} s and {alone.loss:.3f}; {name}: "
        f"{result.seconds:.0f} s, {alone.seconds / result.seconds:.2f} times sooner, loss "
        f"{100 * (result.loss / alone.loss - 1):+.1f} %{result.detail}",
        flush=True,
    )


if __name__ == "__main__":
    parts = {"cores": cores, "paced": paced, "ddp": paced_ddp, "powersgd": powersgd}
    parts["scripts"] = six_scripts
    for part in sys.argv[1:] or parts:
        with tempfile.TemporaryDirectory() as folder:
            parts[part](Path(folder))
