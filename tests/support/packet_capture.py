"""Records where a computer in a network namespace sends packets."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from ipaddress import ip_address

# It prints the destination of each outgoing IP packet. It sees them before any router drops them.
CAPTURE = """
import select, socket, sys
ALL_PROTOCOLS, DESTINATIONS = 3, {0x0800: slice(16, 20), 0x86DD: slice(24, 40)}
line = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ALL_PROTOCOLS))
line.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 24)
line.bind((sys.argv[1], ALL_PROTOCOLS))
print(flush=True)
seen = set()
while line in select.select([line, sys.stdin], [], [])[0]:
    packet, (_, protocol, direction, *_) = line.recvfrom(64)
    if direction == socket.PACKET_OUTGOING and protocol in DESTINATIONS:
        seen.add(packet[DESTINATIONS[protocol]].hex())
print(*seen)
"""


@contextmanager
def capture_destinations(prefix: Sequence[str], device: str = "home0") -> Iterator[set[str]]:
    """Yield a set that gets, when the block ends, the public IP addresses to which `device` sent packets."""
    destinations: set[str] = set()
    command = [*prefix, sys.executable, "-IS", "-c", CAPTURE, device]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as capture:
        assert capture.stdout and capture.stdout.readline(), "the capture did not start"
        yield destinations
        output, _ = capture.communicate()
    assert capture.returncode == 0, "the capture failed"
    addresses = (ip_address(bytes.fromhex(word)) for word in output.split())
    destinations.update(str(ip) for ip in addresses if ip.is_global and not ip.is_multicast)
