"""The names and the ports at which devices on a LAN reach a group (decision 0167).

Invariant: each value is a pure function of IDs, so all nodes agree on it, and it never changes.
"""

from __future__ import annotations

import re
from base64 import b32encode

from colla.model.ids import GroupId, ServiceId, digest

# Both ranges are below the usual ephemeral ports, so outgoing connections do not take them.
HOME_PORTS = range(19_200, 19_900)
SERVICE_PORTS = range(20_000, 30_000)
_LAN_NAME = re.compile(r"colla-[a-z2-7]{8}\.local")


def derive_lan_name(group: GroupId) -> str:
    """Return the group's multicast DNS name, such as `colla-k3vq7wxa.local`. It reveals nothing about it."""
    return _choose_name(b"colla lan name 1" + group)


def derive_token_lan_name(group: GroupId, token_id: bytes) -> str:
    """Return the only multicast DNS name at which an access token works. No other name helps to guess it."""
    return _choose_name(b"colla token lan name 1" + group + token_id)


def derive_app_lan_name(service: ServiceId) -> str:
    """Return the multicast DNS name of an app with its own login. It accepts no token.

    Each app has its own name, because not every gateway serves it, and all ports of a name share cookies.
    """
    return _choose_name(b"colla app lan name 1" + service)


def derive_app_lan_url(service: ServiceId) -> str:
    """Return the URL, without a path, at which clients on a LAN reach an app whose own login is `ready`."""
    return f"http://{derive_app_lan_name(service)}:{preferred_port(service)}"


def is_lan_name(name: str) -> bool:
    """Return whether a lowercase host name has the form of the multicast DNS names of this module."""
    return _LAN_NAME.fullmatch(name) is not None


def derive_home_port(group: GroupId) -> int:
    """Return the TCP port of the page on which a phone signs in and sees the group's apps."""
    return _choose_port(HOME_PORTS, b"colla home port 1" + group)


def preferred_port(service: ServiceId) -> int:
    """Return a service's TCP port on every LAN gateway. Port forwards also try it first."""
    return _choose_port(SERVICE_PORTS, service)


def _choose_name(seed: bytes) -> str:
    # One label only: names with a common parent below `local` could set each other's cookies.
    return f"colla-{b32encode(digest(seed)[:5]).decode().lower()}.local"


def _choose_port(ports: range, seed: bytes) -> int:
    return ports[int.from_bytes(digest(seed)[:8], "big") % len(ports)]
