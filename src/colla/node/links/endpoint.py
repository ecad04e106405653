"""Binding an iroh endpoint that talks to nobody but the group, and all else that is peculiar to iroh.

That is how it is configured: the minimal preset with an empty relay map (the default preset talks to a third party; a
*disabled* relay mode would refuse relays later), both IP versions on one fixed port. That its errors say nothing
through `str()`. And one slowness of its Python binding, which copies outgoing bytes one at a time: UniFFI's generated
`_UniffiRustBufferBuilder.write` assigns byte by byte in a Python loop, which bounds sending to about 4 MB/s. The two
methods are replaced by a `memmove`, only for versions of iroh that were seen to need it; any other version is left
alone, slower at worst. A test looks at the original methods and fails once upstream no longer copies byte by byte:
then `copy_faster` is to be deleted. And that it opens ports at routers by itself: see `leave_routers_alone`. And that its
objects must not be freed just anywhere: see `free_garbage_apart`.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import gc
import logging
import mmap
import re
import socket
import struct
import sys
import threading
from collections.abc import Callable
from functools import cache
from importlib.metadata import version
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import iroh
from iroh import iroh_ffi

from colla.model.errors import CollaError
from colla.model.keys import SecretKey

logger = logging.getLogger("colla.links")

SEARCH_AT, SEARCH_NOWHERE = b"239.255.255.250:1900", b"127.255.255.254:1901"
"""Where iroh looks for routers, as its library spells it; and a place inside this computer, of as many letters."""
SLOW_VERSIONS = ("1.2.0",)
"""The versions of `iroh` whose binding copies byte by byte."""
PORT_TRIES_MAX = 8
"""How many free ports are tried when any port will do, since another program may take one meanwhile."""
_CLOSED_BY_PEER = re.compile(r"^closed by peer: (?P<reason>.*) \(code \d+\)$", re.DOTALL)

_builder: Any = iroh_ffi._UniffiRustBufferBuilder
ORIGINAL_WRITE = _builder.write
ORIGINAL_PACK_INTO = _builder._pack_into


def _write(self: Any, value: bytes) -> None:
    length = len(value)
    if length:
        with self._reserve(length):
            target = ctypes.cast(self.rbuf.data, ctypes.c_void_p).value + self.rbuf.len
            ctypes.memmove(target, bytes(value), length)


def _pack_into(self: Any, size: int, format: str, value: Any) -> None:
    _write(self, struct.pack(format, value))


def copy_faster() -> bool:
    """Patch the binding when its version is known to need it. Idempotent; returns whether it is patched."""
    if version("iroh") not in SLOW_VERSIONS:
        return False
    _builder.write = _write
    _builder._pack_into = _pack_into
    return True


@cache
def free_garbage_apart() -> None:
    """Let a thread of its own free those of iroh's objects that the garbage collector finds.

    The collector runs wherever something is allocated, so also where iroh calls back into Python and holds its locks. Freeing a
    stream takes the lock of its connection: there, the node would hang for good.
    """
    garbage: SimpleQueue[tuple[Callable[[Any], None], Any]] = SimpleQueue()
    collecting = False

    def note(phase: str, _: object) -> None:
        nonlocal collecting
        collecting = phase == "start"

    def guarded(free: Callable[[Any], None]) -> Callable[[Any], None]:
        return lambda one: garbage.put((free, one)) if collecting else free(one)

    def free_for_ever() -> None:
        while True:
            free, one = garbage.get()
            free(one)

    for kind in list(vars(iroh_ffi).values()):
        if isinstance(kind, type) and "__del__" in vars(kind):
            setattr(kind, "__del__", guarded(vars(kind)["__del__"]))  # noqa: B010 - not known to types
    gc.callbacks.append(note)
    threading.Thread(target=free_for_ever, name="iroh-garbage", daemon=True).start()


@cache
def leave_routers_alone() -> None:
    """Keep iroh from opening ports by UPnP, on Linux.

    It does so for every endpoint, also on loopback, never takes one back, and its binding has no switch for it (iroh#2871).
    So the address at which it searches is overwritten, in this process's own copy of the library's constants.
    """
    if sys.platform != "linux":
        return
    protect = ctypes.CDLL(None).mprotect
    protect.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    changed = False
    for line in Path("/proc/self/maps").read_text(errors="surrogateescape").splitlines():
        span, rights, offset, *_, path = line.split(maxsplit=5)
        if not path.endswith("/libiroh_ffi.so") or rights not in ("r--p", "r-xp"):
            continue
        begin, end = (int(one, 16) for one in span.split("-"))
        before = mmap.PROT_READ | (mmap.PROT_EXEC if "x" in rights else 0)
        for at in _places(Path(path), int(offset, 16), end - begin):
            pages = (begin + at - at % mmap.PAGESIZE, at % mmap.PAGESIZE + len(SEARCH_AT))
            if protect(*pages, before | mmap.PROT_WRITE) == 0:
                ctypes.memmove(begin + at, SEARCH_NOWHERE, len(SEARCH_AT))
                protect(*pages, before)
                changed = True
    if not changed:
        logger.warning("iroh could not be kept from asking the router for a port of its own (UPnP)")


def _places(library: Path, offset: int, length: int) -> list[int]:
    """Where `SEARCH_AT` stands in that part. The file is read: reading what is loaded would keep all of it in memory."""
    found = []
    with library.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        at = offset - 1
        while (at := content.find(SEARCH_AT, at + 1, offset + length)) >= 0:
            found.append(at - offset)
    return found


class _OnePort(iroh.Preset):
    """The minimal preset, listening on the given sockets only."""

    def __init__(self, sockets: tuple[str, ...]) -> None:
        self._sockets = sockets

    def apply(self, builder: iroh.EndpointBuilder) -> None:
        builder.apply_minimal()
        for address in self._sockets:
            builder.bind_addr(address)


async def bind_endpoint(
    secret: SecretKey, port: int, alpn: bytes, bind_host: str
) -> tuple[iroh.Endpoint, int]:
    """Bind UDP `port` (0: any) on `bind_host` for IPv4 and, where it exists, IPv6. Returns the port too.

    Raises `CollaError` with code `port_in_use` or `cannot_bind`.
    """
    copy_faster()
    free_garbage_apart()
    leave_routers_alone()
    for _ in range(PORT_TRIES_MAX if port == 0 else 1):
        chosen = port or _free_port(bind_host)
        try:
            return await _bind(secret, chosen, alpn, bind_host), chosen
        except iroh.IrohError as error:
            if "Address already in use" not in error.message():
                raise CollaError(
                    "cannot_bind",
                    f"Cannot listen on UDP {bind_host}:{chosen}: {error.message().splitlines()[-1].strip()}.",
                    "Choose an address of this computer, or 0.0.0.0 for all of them.",
                ) from error
    raise CollaError(
        "port_in_use",
        f"UDP port {port or 'any'} on {bind_host} is in use by another program.",
        "Stop that program (or the other node with the same settings), or choose another port: --port, or `port` in "
        "settings.toml.",
    )


async def _bind(secret: SecretKey, port: int, alpn: bytes, bind_host: str) -> iroh.Endpoint:
    # A node bound to one IPv4 address must not listen to all the world over IPv6.
    inner6 = f"[::]:{port}" if bind_host == "0.0.0.0" else f"[::1]:{port}"
    families = (f"{bind_host}:{port}", inner6) if _has_ipv6() else (f"{bind_host}:{port}",)
    return await iroh.Endpoint.bind(
        iroh.EndpointOptions(
            preset=_OnePort(families),
            secret_key=secret.seed,
            alpns=[alpn],
            relay_mode=iroh.RelayMode.custom(iroh.RelayMap.empty()),
        )
    )


def _has_ipv6() -> bool:
    if not socket.has_ipv6:
        return False
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


def _free_port(bind_host: str) -> int:
    with contextlib.closing(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as probe:
        try:
            probe.bind((bind_host, 0))
        except OSError as error:
            raise CollaError(
                "cannot_bind",
                f"Cannot listen on UDP {bind_host}: {errno.errorcode.get(error.errno or 0, error)}.",
                "Choose an address of this computer, or 0.0.0.0 for all of them.",
            ) from error
        return int(probe.getsockname()[1])


def explain(error: BaseException) -> str:
    """One line about `error`; iroh's own errors say nothing through `str()`."""
    if isinstance(error, iroh.IrohError):
        lines = [line.strip() for line in error.message().splitlines() if line.strip()]
        return f"{error.kind().name.lower()}: {lines[-1] if lines else 'no reason given'}"
    return str(error) or type(error).__name__


def closing_reason(text: str) -> str:
    """The reason that the peer gave, out of iroh's description of how a connection ended."""
    found = _CLOSED_BY_PEER.match(text)
    return found["reason"] if found else text
