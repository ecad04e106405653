"""Binds an iroh endpoint that contacts only the group, and holds the workarounds for iroh's quirks.

The endpoint uses the minimal preset with an empty relay map, and one fixed port for IPv4 and IPv6. The
default preset would contact a third party, and the *disabled* relay mode would reject relays that are added
later.

Workarounds:
- iroh's errors have no useful `str()`. See `describe_error`.
- UniFFI's generated `_UniffiRustBufferBuilder.write` copies outgoing data byte by byte in Python, which
  limits sending to about 4 MB/s. `patch_slow_copy` replaces two methods with `memmove`, only in iroh versions
  that are known to need it. A test fails once upstream is fixed, and the patch should then be deleted.
- iroh opens router ports on its own. See `disable_iroh_upnp`.
- Freeing iroh objects during garbage collection can deadlock. See `install_finalizer_thread`.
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
from collections.abc import Callable
from functools import cache
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import iroh
from iroh import iroh_ffi

from colla.model.errors import CollaError
from colla.model.keys import SecretKey
from colla.platforms import IS_LINUX, IS_MACOS
from colla.platforms.processes import patch_windows_library
from colla.tasks import start_thread

logger = logging.getLogger("colla.links")

SSDP_ADDRESS, SSDP_BLACKHOLE = b"239.255.255.250:1900", b"127.255.255.254:1901"
"""The UPnP discovery address as it appears in iroh's library, and a loopback address of the same length."""
SLOW_VERSIONS = ("1.2.0",)
"""The versions of `iroh` whose binding copies byte by byte."""
PORT_TRIES_MAX = 8
"""How many ports are tried when any port will do, since another process may take a free one first."""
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


def find_iroh_version() -> str:
    """Return the version of the installed `iroh` package, or "" if it is unknown.

    The name of its metadata directory says so. Importing `importlib.metadata` would cost every node 0.6 MB.
    """
    found = [one.stem for one in Path(iroh.__file__).parent.parent.glob("iroh-*.dist-info")]
    return found[0].removeprefix("iroh-") if len(found) == 1 else ""


def patch_slow_copy() -> bool:
    """Speed up sending by replacing the byte-by-byte buffer copy in the iroh library's Python binding.

    Returns True if the installed version is known to be slow and is now patched, and False if it was left
    alone. Calling this again is harmless.
    """
    if find_iroh_version() not in SLOW_VERSIONS:
        return False
    _builder.write = _write
    _builder._pack_into = _pack_into
    return True


@cache
def install_finalizer_thread() -> None:
    """Run the finalizers of garbage-collected iroh objects on a dedicated thread, to avoid a deadlock.

    The garbage collector can run at any allocation, including in iroh's callbacks into Python, where iroh
    holds its locks. Freeing a stream takes its connection's lock, so freeing it there would hang the node.
    """
    garbage: SimpleQueue[tuple[Callable[[Any], None], Any]] = SimpleQueue()
    collecting = False

    def on_gc_phase(phase: str, _: object) -> None:
        nonlocal collecting
        collecting = phase == "start"

    def guarded(free: Callable[[Any], None]) -> Callable[[Any], None]:
        return lambda one: garbage.put((free, one)) if collecting else free(one)

    def run_finalizers() -> None:
        while True:
            free, one = garbage.get()
            free(one)

    for kind in list(vars(iroh_ffi).values()):
        if isinstance(kind, type) and "__del__" in vars(kind):
            setattr(kind, "__del__", guarded(vars(kind)["__del__"]))  # noqa: B010 - not known to types
    gc.callbacks.append(on_gc_phase)
    start_thread(run_finalizers, "iroh-garbage", restart=True)


@cache
def disable_iroh_upnp() -> None:
    """Prevent iroh from opening router ports through UPnP. This does not work on macOS.

    iroh opens a port for every endpoint, even on loopback, and never closes it. Its binding has no option for
    this (iroh#2871), so the UPnP discovery address is overwritten in this process's copy of the library.
    """
    if IS_MACOS:
        return
    if not (
        patch_windows_library(iroh_ffi._UniffiLib, SSDP_ADDRESS, SSDP_BLACKHOLE) or _patch_linux_library()
    ):
        logger.warning("cannot disable iroh's built-in UPnP; it may open a port on the router")


def _patch_linux_library() -> bool:
    if not IS_LINUX:
        return False
    protect = ctypes.CDLL(None).mprotect
    protect.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    changed = False
    for line in Path("/proc/self/maps").read_text(errors="surrogateescape").splitlines():
        span, permissions, offset, *_, path = line.split(maxsplit=5)
        if not path.endswith("/libiroh_ffi.so") or permissions not in ("r--p", "r-xp"):
            continue
        begin, end = (int(one, 16) for one in span.split("-"))
        before = mmap.PROT_READ | (mmap.PROT_EXEC if "x" in permissions else 0)
        for at in _find_ssdp_offsets(Path(path), int(offset, 16), end - begin):
            pages = (begin + at - at % mmap.PAGESIZE, at % mmap.PAGESIZE + len(SSDP_ADDRESS))
            if protect(*pages, before | mmap.PROT_WRITE) == 0:
                ctypes.memmove(begin + at, SSDP_BLACKHOLE, len(SSDP_ADDRESS))
                protect(*pages, before)
                changed = True
    return changed


def _find_ssdp_offsets(library: Path, offset: int, length: int) -> list[int]:
    """Return the offsets of `SSDP_ADDRESS` within one mapped range of the library.

    This searches the file, because searching the loaded mapping would keep all of it in memory.
    """
    found = []
    with library.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        at = offset - 1
        while (at := content.find(SSDP_ADDRESS, at + 1, offset + length)) >= 0:
            found.append(at - offset)
    return found


class _FixedPortPreset(iroh.Preset):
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
    """Bind an iroh endpoint to a UDP port on `bind_host`, for IPv4 and, if available, IPv6.

    Args:
        secret: The node's key, whose public half identifies the endpoint.
        port: The port number, or 0 for any free port.
        alpn: The TLS application protocol name that peers must use.
    Returns:
        The endpoint and the port that it is bound to.
    Raises:
        CollaError: `port_in_use` or `cannot_bind`.
    """
    patch_slow_copy()
    install_finalizer_thread()
    disable_iroh_upnp()
    for _ in range(PORT_TRIES_MAX if port == 0 else 1):
        chosen = port or _free_port(bind_host)
        try:
            return await _bind(secret, chosen, alpn, bind_host), chosen
        except iroh.IrohError as error:
            if "Address already in use" not in error.message():
                raise CollaError(
                    "cannot_bind",
                    f"Cannot listen on UDP {bind_host}:{chosen}: {error.message().splitlines()[-1].strip()}.",
                    "Choose an IP address of this node, or 0.0.0.0 for all of them.",
                ) from error
    raise CollaError(
        "port_in_use",
        f"UDP port {port or 'any'} on {bind_host} is in use by another program.",
        "Stop that program, which may be another colla node, or choose another port with --port or `port` "
        "in settings.toml.",
    )


async def _bind(secret: SecretKey, port: int, alpn: bytes, bind_host: str) -> iroh.Endpoint:
    # A node that is bound to one IPv4 address must not listen on all IPv6 addresses.
    ipv6_address = f"[::]:{port}" if bind_host == "0.0.0.0" else f"[::1]:{port}"
    families = (f"{bind_host}:{port}", ipv6_address) if _has_ipv6() else (f"{bind_host}:{port}",)
    return await iroh.Endpoint.bind(
        iroh.EndpointOptions(
            preset=_FixedPortPreset(families),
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
                "Choose an IP address of this node, or 0.0.0.0 for all of them.",
            ) from error
        return int(probe.getsockname()[1])


def describe_error(error: BaseException) -> str:
    """Return a one-line description of `error`, including iroh errors, whose `str()` is not useful."""
    if isinstance(error, iroh.IrohError):
        lines = [line.strip() for line in error.message().splitlines() if line.strip()]
        return f"{error.kind().name.lower()}: {lines[-1] if lines else 'no reason given'}"
    return str(error) or type(error).__name__


def parse_close_reason(text: str) -> str:
    """Extract the peer's reason from iroh's description of a closed connection, or return `text`
    unchanged.
    """
    found = _CLOSED_BY_PEER.match(text)
    return found["reason"] if found else text
