"""A hub, two regions and a bucket, each in a network namespace of its own. Needs root.

A site sees neither the files of another nor the repository's source. The bucket is 40 ms away.
"""

import shutil
import sys
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.geo.net import ROUND_TRIP_MS
from tests.geo.two_machines import RENTED, REPOSITORY, Machine, run
from tests.scripts.ordinary import EXAMPLES
from tests.support.progress import Progress

ADDRESSES = {"hub": RENTED, "east": "198.18.7.3", "west": "198.18.7.4"}
BUCKET = "198.18.7.1"
KEYS = {"AWS_ACCESS_KEY_ID": "sites", "AWS_SECRET_ACCESS_KEY": "sites-secret"}
START_BUCKET = """
import pathlib, sys
from tests.support.s3_server import S3Server
print(S3Server.start(pathlib.Path(sys.argv[1]), "bucket", keys=sys.argv[2:]).endpoint)
"""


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
        ends = f"{BUCKET}:8333", _start_bucket(internet).removeprefix("http://")
        delay = Path(__file__).with_name("delay.py")
        internet.start("delay.log", "python", delay, ROUND_TRIP_MS / 2, *ends)
        for name, address in ADDRESSES.items():
            site = machines[name]
            _ip(internet, f"link add {name} type veth peer name eth0 netns {site.namespace}")
            _ip(internet, f"link set {name} master wan up")
            _ip(site, f"addr add {address}/24 dev eth0", "link set eth0 up")
            site.environment |= {**KEYS, "AWS_ENDPOINT_URL": f"http://{ends[0]}"}
            shutil.copytree(EXAMPLES, site.folder, dirs_exist_ok=True)
        yield Sites(**machines)


def _start_bucket(machine):
    """Returns its endpoint. The server ends with the namespace's other processes."""
    python = ("ip", "netns", "exec", machine.namespace, "env", "-C", REPOSITORY, sys.executable)
    return run(*python, "-c", START_BUCKET, machine.folder / "bucket", *KEYS.values()).split()[-1]


def _ip(machine, *commands):
    for command in commands:
        run("ip", "-n", machine.namespace, *command.split())
