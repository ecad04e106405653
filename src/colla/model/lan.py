"""The name and the ports at which devices on a LAN reach a group (decision 0167).

Invariant: each value is a pure function of an ID, so all nodes agree on it, and it never changes.
"""

from __future__ import annotations

from base64 import b32encode

from colla.model.ids import GroupId, ServiceId, digest

# Both ranges are below the usual ephemeral ports, so outgoing connections do not take them.
HOME_PORTS = range(19_200, 19_900)
SERVICE_PORTS = range(20_000, 30_000)


def derive_lan_name(group: GroupId) -> str:
    """Return the group's multicast DNS name, such as `colla-k3vq7wxa.local`. It reveals nothing about it."""
    return f"colla-{b32encode(digest(b'colla lan name 1' + group)[:5]).decode().lower()}.local"


def derive_home_port(group: GroupId) -> int:
    """Return the TCP port of the page on which a phone signs in and sees the group's apps."""
    return _choose_port(HOME_PORTS, b"colla home port 1" + group)


def preferred_port(service: ServiceId) -> int:
    """Return a service's TCP port on every LAN gateway. Port forwards also try it first."""
    return _choose_port(SERVICE_PORTS, service)


def _choose_port(ports: range, seed: bytes) -> int:
    return ports[int.from_bytes(digest(seed)[:8], "big") % len(ports)]
