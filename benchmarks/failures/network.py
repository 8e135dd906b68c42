"""The two networks of a trial: the loopback, and a namespace for each machine behind `link.Switch`.

The trial's own namespace is the hub. The kernel may lack netem, so a thread forwards the packets
between tun devices.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from benchmarks.delayed_link import TUN_WITHOUT_HEADER, TUNSETIFF
from benchmarks.failures import link
from benchmarks.failures.link import ADDRESSES, COORDINATOR, STORE, Packet, Switch

# A command after this runs in a namespace of its own, since the peers listen on all addresses.
NAMESPACE = (
    *("unshare", "--map-root-user", "--net", "--uts", "sh", "-c"),
    *('ip link set lo up && hostname localhost && exec "$@"', "sh"),
)
DEVICE = "wan"
WAKE_SECONDS_MAX = 0.02
# At 1 Gbit/s, slow start and queues are short beside a tensor. Here they are not, and TCP would
# take a queue for a loss. So it gets a wide window at once, and no timer repeats a packet.
ROUTE = "initcwnd 4000 initrwnd 4000 rto_min 100s congctl reno"
TCP_SETTINGS = "tcp_early_retrans=0", "tcp_slow_start_after_idle=0", "tcp_no_metrics_save=1"


class Loopback:
    """The fast network, which has no limit and no delay."""

    store = coordinator = "127.0.0.1"

    def address(self, machine: str) -> str:
        return "127.0.0.1"

    def prefix(self, machine: str) -> tuple[str, ...]:
        """The words that run a command on a machine."""
        return "env", "GLOO_SOCKET_IFNAME=lo"

    def fail(self, machine: str) -> None:
        """Call it before the machine's processes are killed."""

    def recover(self, machine: str) -> None:
        """Call it before they start again."""

    def figures(self) -> dict:
        return {}


class SlowNetwork:
    """As `Loopback`. `holders` are the processes that keep each machine's namespace alive."""

    store, coordinator = STORE, COORDINATOR

    def __init__(self, rate: float, holders: dict[str, int], devices: dict[str, int]) -> None:
        self._switch = Switch(rate)
        self._holders = holders
        self._devices = devices  # by address
        self._lock = threading.Lock()
        self._late_seconds: list[float] = []

    def address(self, machine: str) -> str:
        return ADDRESSES[machine]

    def prefix(self, machine: str) -> tuple[str, ...]:
        return *entering(self._holders[machine]), "env", f"GLOO_SOCKET_IFNAME={DEVICE}"

    def fail(self, machine: str) -> None:
        with self._lock:
            self._switch.fail(ADDRESSES[machine], time.monotonic())

    def recover(self, machine: str) -> None:
        with self._lock:
            self._switch.recover(ADDRESSES[machine])

    def figures(self) -> dict:
        """Bytes by machine. Repeated packets and a late switch would falsify the link."""
        switch, late = self._switch, sorted(self._late_seconds)
        return {
            "bytes_per_second": switch.rate,
            "up_bytes": {x: switch.up[at].sent_bytes for x, at in ADDRESSES.items()},
            "down_bytes": {x: switch.down[at].sent_bytes for x, at in ADDRESSES.items()},
            "coordinator_bytes": {x: switch.coordinator_bytes[at] for x, at in ADDRESSES.items()},
            "repeated_packets": sum(map(repeated_packets, [os.getpid(), *self._holders.values()])),
            "late_seconds_p99": late[len(late) * 99 // 100] if late else 0.0,
        }

    def forward(self, stopping: threading.Event) -> None:
        devices = sorted(set(self._devices.values()))
        while not stopping.is_set():
            with self._lock:
                due = self._switch.next_seconds()
            wait_seconds = min(max(due - time.monotonic(), 0.0), WAKE_SECONDS_MAX)
            readable, _, _ = select.select(devices, [], [], wait_seconds)
            with self._lock:
                now = time.monotonic()
                if now > due:
                    self._late_seconds.append(now - due)
                for device in readable:
                    self._receive(device, now)
                for packet in self._switch.arrivals(now):
                    os.write(self._devices[packet.target], packet.raw)

    def _receive(self, device: int, now: float) -> None:
        with suppress(BlockingIOError):
            while True:
                packet = Packet.parse(os.read(device, link.PACKET_BYTES))
                if packet and packet.target in self._devices:
                    self._switch.send(packet, now)


Network = Loopback | SlowNetwork


@contextmanager
def slow_network(parameters: int) -> Iterator[SlowNetwork]:
    """Only within NAMESPACE."""
    with ExitStack() as stack:
        hub = stack.enter_context(new_device(os.getpid(), [STORE, COORDINATOR]))
        devices = {STORE: hub, COORDINATOR: hub}
        holders = {}
        for machine, address in ADDRESSES.items():
            holders[machine] = stack.enter_context(new_namespace(address))
            devices[address] = stack.enter_context(new_device(holders[machine], [address]))
        network = SlowNetwork(link.bytes_per_second(parameters), holders, devices)
        stopping = threading.Event()
        thread = threading.Thread(target=network.forward, args=(stopping,), name="switch")
        thread.start()
        stack.callback(thread.join)
        stack.callback(stopping.set)
        yield network


@contextmanager
def new_namespace(address: str) -> Iterator[int]:
    """Its host name is its address, which torchft tells its peers. It ends with this process."""
    script = f"ip link set lo up && hostname {address} && echo ready && exec cat"
    command = "unshare", "--net", "--uts", "sh", "-c", script
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"ready\n"
        yield holder.pid


@contextmanager
def new_device(holder: int, addresses: Sequence[str]) -> Iterator[int]:
    """The descriptor of a tun device with these addresses, in the namespace of a process."""
    with Path("/dev/net/tun").open("r+b", buffering=0) as device:
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"new", TUN_WITHOUT_HEADER))
        os.set_blocking(device.fileno(), False)
        subprocess.run(["ip", "link", "set", "new", "netns", str(holder)], check=True)
        lines = [
            f"ip link set new name {DEVICE} mtu {link.PACKET_BYTES} txqueuelen 30000",
            *(f"ip address add {address}/32 dev {DEVICE}" for address in addresses),
            f"ip link set {DEVICE} up",
            f"ip route add {link.SUBNET}.0/24 dev {DEVICE} {ROUTE}",
            *(f"sysctl --quiet net.ipv4.{setting}" for setting in TCP_SETTINGS),
        ]
        subprocess.run([*entering(holder), "sh", "-ec", "\n".join(lines)], check=True)
        yield device.fileno()


def entering(holder: int) -> tuple[str, ...]:
    return "nsenter", "--target", str(holder), "--net", "--uts"


def repeated_packets(pid: int) -> int:
    """TCP's retransmissions in the namespace of a process."""
    lines = Path(f"/proc/{pid}/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(values[names.index("RetransSegs")])
