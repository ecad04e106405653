"""Who stands at a port of loopback: the member's own processes, browsers that the member let in, or others of this computer.

Everybody who has an account on a computer can connect to its loopback address, and so can every web page that somebody looks at.
Linux tells whose process holds the other end of a connection (sock_diag(7), else `/proc/net/tcp`); a browser that runs as somebody else, or
on a system that does not tell, keeps a session cookie instead. Invariants:

- A session is had for a code only, which counts once and for `CODE_S`; only the member's own node gives codes out.
- Browsers send a cookie to every port of its host name, where others may listen: a session counts only for the host name and
  the user for whom it was made.
- Where nothing is known of a connection, it is not the member's.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import secrets
import socket
import struct
import time
from collections import OrderedDict
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from weakref import WeakKeyDictionary

from aiohttp import web

SESSION_COOKIE = "colla-session"
PASS_COOKIE = "colla-pass-"
"""How the names of the cookies begin that hold a pass."""
CODE_S = 300.0
CODES_MAX = 64
CONNECTION_TABLES = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))
_LISTENING = b"0A"
NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST = 4, 20, 1
_QUESTION = struct.Struct("=IHH8x BB2xi 4s16s16s4xq")
"""nlmsghdr and inet_diag_req_v2: length, kind, flags; family, protocol, states; ports, addresses, cookie."""
_ANSWER = struct.Struct("=4xH10x 4x 4s44x 12xII")
"""Of nlmsghdr and inet_diag_msg: kind; ports; user, inode."""


def system_tells() -> bool:
    """Whether this system tells whose process a connection comes from."""
    return CONNECTION_TABLES[0].exists()


def user_of(end: tuple[str, int], other: tuple[str, int]) -> int | None:
    """The user whose process on this computer holds this end of a TCP connection; None where that cannot be told."""
    try:
        return _user_by_kernel(end, other)
    except (OSError, AttributeError, struct.error):  # Not every kernel answers, and only Linux can be asked.
        return _user_by_table(end, other)


def _user_by_kernel(end: tuple[str, int], other: tuple[str, int]) -> int | None:
    """Asks for this one connection. The table has all: reading it for each newcomer stalls a door just when it is crowded."""
    here, there = _packed(end[0]), _packed(other[0])
    family, ports = (
        socket.AF_INET if len(here) == 4 else socket.AF_INET6,
        struct.pack("!HH", end[1], other[1]),
    )
    head = (_QUESTION.size, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_QUESTION.pack(*head, family, socket.IPPROTO_TCP, -1, ports, here, there, -1))
        kind, found, user, inode = _ANSWER.unpack_from(kernel.recv(1024, socket.MSG_DONTWAIT))
    if kind != SOCK_DIAG_BY_FAMILY:
        raise OSError("the kernel does not tell")
    # For a connection that is gone it may name who listens on its port; what is closed has no inode.
    return user if found == ports and inode else None


def _packed(name: str) -> bytes:
    address = ip_address(name.partition("%")[0])
    return ((address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address).packed


def _user_by_table(end: tuple[str, int], other: tuple[str, int]) -> int | None:
    for table, found in zip(CONNECTION_TABLES, _written(end, other), strict=True):
        for row in _rows(table, found):
            # sl, local, remote, connection, queues, timer, retransmissions, user, timeout, inode
            if row[1:3] == found.split() and row[9] != b"0":
                # What is closed already has no inode, and is shown as root's.
                return int(row[7])
    return None


def listener_of(port: int) -> int | None:
    """The user whose program listens on a port of this computer; None where that cannot be told."""
    for table in CONNECTION_TABLES:
        for row in _rows(table, b":%04X " % port):
            if row[3] == _LISTENING and row[1].endswith(b":%04X" % port):
                return int(row[7])
    return None


def senders_from(port: int) -> set[int]:
    """The users who have that UDP port of this computer."""
    tables = (table.with_name(table.name.replace("tcp", "udp")) for table in CONNECTION_TABLES)
    rows = (row for table in tables for row in _rows(table, b":%04X " % port))
    return {int(row[7]) for row in rows if row[1].endswith(b":%04X" % port)}


def _rows(table: Path, having: bytes) -> list[list[bytes]]:
    try:
        content = table.read_bytes()
    except OSError:
        return []
    if having not in content:
        return []
    return [line.split() for line in content.splitlines()[1:] if having in line]


def _written(end: tuple[str, int], other: tuple[str, int]) -> tuple[bytes, bytes]:
    """Both ends as the tables of IPv4 and IPv6 write them: words in the order of this computer's bytes."""
    found = []
    for family in (4, 6):
        ends = []
        for name, port in (end, other):
            packed = _packed(name)
            if family == 6 and len(packed) == 4:
                packed = bytes(10) + b"\xff\xff" + packed
            words = struct.unpack(f"={len(packed) // 4}I", packed)
            ends.append("".join(f"{word:08X}" for word in words) + f":{port:04X}")
        found.append(" ".join(ends).encode())
    return found[0], found[1]


class Doorkeeper:
    """Tells the member from others at one door, for as long as the node runs."""

    def __init__(self) -> None:
        self._secret = secrets.token_bytes(32)
        self._codes: OrderedDict[str, float] = OrderedDict()
        self._users: WeakKeyDictionary[object, int | None] = WeakKeyDictionary()

    def is_member(self, request: web.BaseRequest, host: str) -> bool:
        """Whether a process of the member sent this, or a browser with a session for this `host`."""
        user = self._user(request)
        if self.runs_as_member(request):
            return True
        shown = request.cookies.get(SESSION_COOKIE, "")
        return bool(shown) and hmac.compare_digest(shown.encode(), self._session(host, user).encode())

    def runs_as_member(self, request: web.BaseRequest) -> bool:
        """Whether a process of the member sent this: it needs no session."""
        user = self._user(request)
        return user is not None and user == os.geteuid()

    def code(self) -> str:
        """A code that lets in one browser, once."""
        code = secrets.token_urlsafe(24)
        self._codes[code] = time.monotonic() + CODE_S
        if len(self._codes) > CODES_MAX:
            self._codes.popitem(last=False)
        return code

    def redeem(self, code: str) -> bool:
        """Whether that is a code that still counts; from now on it does not."""
        return self._codes.pop(code, 0.0) > time.monotonic()

    def let_in(self, request: web.BaseRequest, host: str, answer: web.Response) -> None:
        """Give the browser a session for this `host`."""
        session = self._session(host, self._user(request))
        # Lax: with Strict the cookie would be missing after a click in another page, and after our own redirects.
        answer.set_cookie(SESSION_COOKIE, session, httponly=True, samesite="Lax")

    def _session(self, host: str, user: int | None) -> str:
        return hmac.new(self._secret, f"{user} {host}".encode(), hashlib.sha256).hexdigest()

    def _user(self, request: web.BaseRequest) -> int | None:
        """Whose process is at the other end. Looked up once for each connection."""
        transport = request.transport
        if transport is None:
            return None
        if transport not in self._users:
            self._users[transport] = user_at(transport.get_extra_info("socket"))
        return self._users[transport]


def user_at(connection: socket.socket | None) -> int | None:
    """The user whose process is connected to this socket; None where that cannot be told."""
    if connection is None:
        return None
    try:
        peer, own = connection.getpeername()[:2], connection.getsockname()[:2]
    except OSError:
        return None
    return user_of(peer, own)
