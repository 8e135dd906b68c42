"""The slow network as arithmetic and queues. It knows no clock, device or system.

With 1 B parameters, steps of 1 s and 1 Gbit/s, a machine moves one bit per parameter and step in
each direction. So here it gets `parameters / STEP_SECONDS` bit/s. The hub has no such limit.

Only what grows with the model is charged, since the rest would not be felt at 1 Gbit/s: TCP and IP
headers, acknowledgements, and messages to and from the coordinator are only delayed. Connections
share a link evenly, and no packet is lost.
"""

from __future__ import annotations

import heapq
import struct
from collections import Counter, deque
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from itertools import count
from math import inf
from typing import NamedTuple

from benchmarks.failures.schedule import MACHINES, STEP_SECONDS

ROUND_TRIP_SECONDS = 0.05
PACKET_BYTES = 552  # 500 of payload, which take 13 ms

SUBNET = "10.77.0"
STORE = f"{SUBNET}.100"  # the hub's address for tensors
COORDINATOR = f"{SUBNET}.101"  # and for NATS, the lighthouse and the rendezvous
ADDRESSES = {machine: f"{SUBNET}.{index}" for index, machine in enumerate(MACHINES, 1)}

IPV4_WITHOUT_OPTIONS, TCP = 0x45, 6
FIN, RST = 0x01, 0x04
HEADER_BYTES = 20  # of IP, and of TCP without options


def bytes_per_second(parameters: int) -> float:
    return parameters / 8 / STEP_SECONDS


def all_reduce_steps(bits_per_parameter: float, machines: int = len(MACHINES)) -> float:
    """Without latency. Each machine sends all parts but its own twice: to sum, and to gather."""
    return bits_per_parameter * 2 * (machines - 1) / machines


def ring_latency_seconds(machines: int = len(MACHINES)) -> float:
    """The least that a ring's hops add to an all-reduce."""
    return 2 * (machines - 1) * ROUND_TRIP_SECONDS / 2


class Packet(NamedTuple):
    """One of TCP. `flow` is its addresses and ports, so one direction of one connection."""

    source: str
    target: str
    flow: bytes
    flags: int
    payload_bytes: int
    raw: bytes

    @classmethod
    def parse(cls, raw: bytes) -> Packet | None:
        if raw[0] != IPV4_WITHOUT_OPTIONS or raw[9] != TCP:
            return None
        source, target = str(IPv4Address(raw[12:16])), str(IPv4Address(raw[16:20]))
        payload_bytes = len(raw) - HEADER_BYTES - 4 * (raw[32] >> 4)
        return cls(source, target, raw[12:24], raw[33], payload_bytes, raw)

    def as_reset(self) -> Packet:
        """A reset in its place, which the receiver accepts since it has the expected number."""
        ip = bytearray(self.raw[:HEADER_BYTES])
        ip[2:4] = (2 * HEADER_BYTES).to_bytes(2)
        ip[10:12] = bytes(2)
        ip[10:12] = checksum(ip)
        tcp = bytearray(self.raw[20:32] + bytes([HEADER_BYTES // 4 << 4, RST]) + bytes(6))
        tcp[16:18] = checksum(ip[12:20] + struct.pack("!HH", TCP, HEADER_BYTES) + tcp)
        return self._replace(flags=RST, payload_bytes=0, raw=bytes(ip + tcp))


def checksum(header: bytearray) -> bytes:
    """The Internet checksum of RFC 1071."""
    return (-int.from_bytes(header) % 0xFFFF).to_bytes(2)


@dataclass
class Line:
    """One direction of one machine's link. Its flows take turns, in the order of `queues`."""

    queues: dict[bytes, deque[Packet]] = field(default_factory=dict)
    free_at: float = 0.0
    sent_bytes: int = 0

    def add(self, packet: Packet, now: float) -> None:
        self.free_at = max(self.free_at, now)
        self.queues.setdefault(packet.flow, deque()).append(packet)

    def take(self, rate: float) -> Packet:
        queue = self.queues.pop(next(iter(self.queues)))
        packet = queue.popleft()
        if queue:
            self.queues[packet.flow] = queue
        self.free_at += packet.payload_bytes / rate
        self.sent_bytes += packet.payload_bytes
        return packet


class Switch:
    """Packets in, and the same packets out when they would arrive. `rate` is in bytes a second."""

    def __init__(self, rate: float) -> None:
        self.rate = rate
        self.up = {address: Line() for address in ADDRESSES.values()}
        self.down = {address: Line() for address in ADDRESSES.values()}
        self.coordinator_bytes: Counter[str] = Counter()  # of both directions, by machine
        self._lines = [*self.down.values(), *self.up.values()]
        self._dead: set[str] = set()
        self._travelling: list[tuple[float, int, Packet]] = []  # a heap by the time of arrival
        self._order = count()

    def send(self, packet: Packet, now: float) -> None:
        self._serve(now)
        # A FIN that overtook its data would make the sender repeat that data.
        is_ordered = packet.payload_bytes > 0 or packet.flags & FIN
        if COORDINATOR in (packet.source, packet.target):
            machine = packet.target if packet.source == COORDINATOR else packet.source
            self.coordinator_bytes[machine] += packet.payload_bytes
            self._travel(packet, now)
        elif packet.flags & RST:
            self._drop_connection(packet.flow)
            self._travel(packet, now)
        elif not is_ordered:
            self._travel(packet, now)
        elif packet.source in self._dead:
            self._reset(packet, now)
        elif line := self.up.get(packet.source) or self.down.get(packet.target):
            line.add(packet, now)

    def arrivals(self, now: float) -> list[Packet]:
        self._serve(now)
        arrived = []
        while self._travelling and self._travelling[0][0] <= now:
            arrived.append(heapq.heappop(self._travelling)[-1])
        return arrived

    def next_seconds(self) -> float:
        """`arrivals` has nothing before this time, unless more is sent."""
        starts = [line.free_at for line in self._lines if line.queues]
        arrival = self._travelling[0][0] if self._travelling else inf
        return min(arrival, min(starts, default=inf) + ROUND_TRIP_SECONDS / 2)

    def fail(self, address: str, now: float) -> None:
        """What a machine has not yet sent is lost. Its peers learn so at once, as on a loopback."""
        self._serve(now)
        self._dead.add(address)
        for line in self._lines:
            for flow, queue in [*line.queues.items()]:
                if queue[0].source == address:
                    self._reset(queue[0], now)
                    del line.queues[flow]

    def recover(self, address: str) -> None:
        self._dead.discard(address)

    def _serve(self, now: float) -> None:
        """Starts each packet whose turn has come, at its own time, so a late call loses no rate."""
        while due := [line for line in self._lines if line.queues and line.free_at <= now]:
            line = min(due, key=lambda each: each.free_at)
            started = line.free_at
            packet = line.take(self.rate)
            if line is self.up.get(packet.source) and packet.target in self.down:
                self.down[packet.target].add(packet, started)  # both lines carry it at once
            else:
                self._travel(packet, line.free_at)

    def _travel(self, packet: Packet, left: float) -> None:
        arrival = left + ROUND_TRIP_SECONDS / 2
        heapq.heappush(self._travelling, (arrival, next(self._order), packet))

    def _reset(self, packet: Packet, now: float) -> None:
        """It follows the packet that may still be on a line."""
        self._travel(packet.as_reset(), now + PACKET_BYTES / self.rate)

    def _drop_connection(self, flow: bytes) -> None:
        """On a real link, what is queued here would still be in the sockets that are now gone."""
        backward = flow[4:8] + flow[:4] + flow[10:] + flow[8:10]
        for line in self._lines:
            line.queues.pop(flow, None)
            line.queues.pop(backward, None)
