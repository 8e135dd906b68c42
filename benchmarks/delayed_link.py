"""One end of a tunnel that delays packets: `delayed_link.py MILLISECONDS INNER OWN OTHER`.

For a network namespace on a kernel without netem. INNER is this end's address in the tunnel.
"""

import asyncio
import fcntl
import os
import socket
import struct
import subprocess
import sys

DEVICE, PORT, PACKET_BYTES = "delayed", 7000, 1400
TUNSETIFF, TUN_WITHOUT_HEADER = 0x400454CA, 0x1001


async def main(milliseconds, inner, own, other):
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), TUN_WITHOUT_HEADER))
    for line in (
        f"addr add {inner}/32 dev {DEVICE}",
        f"link set {DEVICE} mtu {PACKET_BYTES} up",
        # With large first windows, TCP's slow start costs no round trips.
        f"route add {inner.rpartition('.')[0]}.0/24 dev {DEVICE} initcwnd 100 initrwnd 100",
    ):
        await asyncio.to_thread(subprocess.run, ["ip", *line.split()], check=True)
    loop, outer = asyncio.get_running_loop(), socket.socket(type=socket.SOCK_DGRAM)
    outer.bind((own, PORT))

    def send_later():
        packet = os.read(device, PACKET_BYTES)
        loop.call_later(int(milliseconds) / 1000, outer.sendto, packet, (other, PORT))

    loop.add_reader(device, send_later)
    loop.add_reader(outer, lambda: os.write(device, outer.recv(PACKET_BYTES)))
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
