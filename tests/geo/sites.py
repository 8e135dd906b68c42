"""A hub, two regions and a bucket, each in a network namespace of its own. Needs root.

A site sees neither the files of another nor the repository's source. The bucket is 40 ms away.
"""

import ctypes
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.geo.net import ROUND_TRIP_MS
from tests.geo.two_machines import RENTED, Machine, run
from tests.scripts.ordinary import EXAMPLES
from tests.support.progress import Progress
from tests.support.s3_server import S3Server

ADDRESSES = {"hub": RENTED, "east": "198.18.7.3", "west": "198.18.7.4"}
BUCKET = "198.18.7.1"


@dataclass
class Sites:
    internet: Machine
    hub: Machine
    east: Machine
    west: Machine

    def set_link(self, site, state):
        """`down` drops all its traffic without resetting connections."""
        run("ip", "-n", self.internet.namespace, "link", "set", site, state)

    def logs(self):
        paths = sorted(self.hub.folder.parent.glob("*/*.log"))
        return "".join(f"\n--- {each}\n{each.read_text()[-2500:]}" for each in paths)

    def until(self, holds, what, *alive):
        progress = Progress(what)
        while not holds():
            assert all(process.poll() is None for process in alive), self.logs()
            progress.check(None, self.logs())
            progress.pause(0.5)


@contextmanager
def three_sites(root, programs):
    """Each has the example scripts, and the bucket's address and keys in its environment."""
    with ExitStack() as stack:
        machines = {}
        for name in ("internet", *ADDRESSES):
            hidden = [root / other for other in ADDRESSES if other != name]
            machine = machines[name] = Machine(name, root, programs, hidden)
            run("ip", "netns", "add", machine.namespace)
            stack.callback(run, "ip", "netns", "del", machine.namespace)
            stack.callback(machine.kill_all)
            _ip(machine, "link set lo up")
        internet = machines["internet"]
        _ip(
            internet, "link add wan type bridge", f"addr add {BUCKET}/24 dev wan", "link set wan up"
        )
        with ThreadPoolExecutor(1) as thread:
            server = stack.enter_context(thread.submit(_start_bucket, internet).result())
        ends = f"{BUCKET}:8333", server.endpoint.removeprefix("http://")
        delay = Path(__file__).with_name("delay.py")
        internet.start("delay.log", "python", delay, ROUND_TRIP_MS / 2, *ends)
        for name, address in ADDRESSES.items():
            site = machines[name]
            _ip(internet, f"link add {name} type veth peer name eth0 netns {site.namespace}")
            _ip(internet, f"link set {name} master wan up")
            _ip(site, f"addr add {address}/24 dev eth0", "link set eth0 up")
            site.environment |= {**server.environment(), "AWS_ENDPOINT_URL": f"http://{ends[0]}"}
            shutil.copytree(EXAMPLES, site.folder, dirs_exist_ok=True)
        yield Sites(**machines)


def _start_bucket(machine):
    """Moves the calling thread into the machine's namespace, and its children with it."""
    with Path("/run/netns", machine.namespace).open() as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
    return S3Server.start(machine.folder / "bucket", "bucket")


def _ip(machine, *commands):
    for command in commands:
        run("ip", "-n", machine.namespace, *command.split())
