"""Implements `Links` over iroh (QUIC), with one connection per peer that is opened on demand.

This module owns the endpoint and its UDP port, the per-peer state, the limits on untrusted peers, and the
relays in use.

Invariants:
- There is at most one link per peer, and `on_link_opened` and `on_link_closed` alternate for each peer.
- A queued frame is either sent on the next link or dropped and counted.
- Clients that connect and stay silent cannot lock members out.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import itertools
import logging
import secrets
import struct
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable
from typing import Any

import iroh
import msgspec

from colla.model.ids import NodeId, short
from colla.model.keys import SecretKey
from colla.node.chores import Chores
from colla.node.links import (
    DIAL_TIMEOUT_S,
    FRAME_BYTES_MAX,
    LinkCounters,
    LinkError,
    LinkEvents,
    PathInfo,
)
from colla.node.links.addresses import ADDRESSES_MAX, relay_outside, resolve, sort_targets
from colla.node.links.endpoint import bind_endpoint, explain
from colla.node.links.link import (
    STRANGER_SECONDS_MAX,
    STRANGERS_MAX,
    AddressQuotas,
    Allowance,
    FrameQueue,
    IrohStream,
    Link,
)
from colla.node.links.reachability import Reachability
from colla.node.links.router_port import Opening

logger = logging.getLogger("colla.links")

PEERS_MAX = 10_000
REDIAL_PAUSE_S = 1.0
"""After a failed dial, `send` waits this long before dialing the peer again. `dial` is not limited."""
DUPLICATE_WAIT_S = 1.0
"""After the peer rejects a connection as a duplicate, how long to wait for the other link before forcing this
one.
"""
SLOW_DIAL_S = 0.3
"""A dial that takes longer than this may be blocked by a NAT."""
ROUTER_FORGETS_S = 300.0
"""How long a NAT may admit packets from an address after a packet was sent there. Most expire sooner."""
HEARSAY_S = 60.0
"""At most `ADDRESSES_MAX` unverified new addresses per peer are accepted in this window, so that nobody can
use this node to scan a network.
"""
OTHER_RELAYS_MAX = 2
"""How many of a peer's relays that this node does not use are tried in one dial."""
LINK_IDLE_S = 30.0
CLOSE_TIMEOUT_S = 0.5
DATAGRAMS_WAITING_MAX = 16
"""How many datagrams are buffered while a link is being opened. Older ones are stale anyway."""
ABANDONED, NOT_ACCEPTED, TOO_MUCH = 3, 4, 5
"""Connection close codes, in addition to those in `link.py`. `ABANDONED` means that it was not needed."""
HANDSHAKES_MAX = 256
"""The limit on incoming connections whose handshake is still in progress."""
HANDSHAKES_PER_ADDRESS_MAX = 64
HANDSHAKE_TIMEOUT_S = 5.0
RELAYED = "relay"
"""The placeholder origin of connections that arrive through a relay."""
INCARNATION_BYTES = 8
_HELLO = struct.Struct(f"!5s{INCARNATION_BYTES}s{INCARNATION_BYTES}sQ?")
SEEN_BYTES_MAX = 64
_REPLY = struct.Struct(f"!B{INCARNATION_BYTES}sQ{SEEN_BYTES_MAX}s")
_MAGIC = b"colla"
HELLO_BYTES = _HELLO.size
REPLY_BYTES = _REPLY.size
NOBODY = bytes(INCARNATION_BYTES)
"""The incarnation of a peer that has never been connected."""


# -- link negotiation
# -------------------------------------------------------------------------------------------


class Verdict(enum.Enum):
    """The dialed node's decision on whether to use an incoming connection as the link."""

    GRANTED = 1
    DUPLICATE = 2
    BUSY = 3


class Hello(msgspec.Struct, frozen=True):
    """The first message on a new connection, sent by the dialing node.

    `serial` is the newly granted link number if the sender is the arbiter, and otherwise the last number that
    it knew.
    """

    incarnation: bytes
    known_incarnation: bytes
    serial: int
    forced: bool

    def encode(self) -> bytes:
        """Return the fixed-size wire encoding."""
        return _HELLO.pack(_MAGIC, self.incarnation, self.known_incarnation, self.serial, self.forced)


class Reply(msgspec.Struct, frozen=True):
    """The response to a `LinkHello`.

    `observed_address` is the dialer's `ip:port`, or empty if it is relayed.
    """

    verdict: Verdict
    incarnation: bytes
    serial: int
    seen: str = ""

    def encode(self) -> bytes:
        """Return the fixed-size wire encoding."""
        seen = self.seen.encode()
        # An address that does not fit is omitted instead of truncated.
        fitting = seen if len(seen) <= SEEN_BYTES_MAX else b""
        return _REPLY.pack(self.verdict.value, self.incarnation, self.serial, fitting)


def decode_hello(data: bytes) -> Hello:
    """Decode a `LinkHello`. Raises `ValueError` if `data` is not one."""
    if len(data) != HELLO_BYTES:
        raise ValueError("the hello message has the wrong length")
    magic, incarnation, known_incarnation, serial, forced = _HELLO.unpack(data)
    if magic != _MAGIC:
        raise ValueError("the first message is not a colla hello")
    return Hello(incarnation, known_incarnation, serial, forced)


def decode_reply(data: bytes) -> Reply:
    """Decode a `LinkReply`. Raises `ValueError` if `data` is not one."""
    if len(data) != REPLY_BYTES:
        raise ValueError("the reply has the wrong length")
    verdict, incarnation, serial, seen = _REPLY.unpack(data)
    return Reply(Verdict(verdict), incarnation, serial, seen.rstrip(b"\0").decode("ascii"))


class Agreement:
    """The state machine with which this node and one peer agree on exactly one link. It performs no I/O.

    Duplicate connections arise when both nodes dial at once, when only one side has noticed a lost link, and
    after a restart. The node with the lower ID is the *arbiter*. It numbers the links that it grants, and
    both sides use the link with the highest number. `serial` is the highest number known.

    The dialer's hello states the last link that it knew. From that, the arbiter can tell whether the dialer
    has not yet seen the granted link (keep it) or has lost it (grant the new one). Each process start draws a
    random *incarnation*, and a link to a new incarnation always replaces a link to an old one. A granted link
    is never closed in favor of a simultaneous dial, so no queued frame is lost.
    """

    __slots__ = ("_incarnation", "_next_serial", "_offered", "arbiter", "peer_incarnation", "serial", "up")

    def __init__(
        self, my_id: bytes, peer_id: bytes, incarnation: bytes, next_serial: Callable[[], int]
    ) -> None:
        """`next_serial` must return strictly increasing numbers within `incarnation`, across all peers."""
        self.arbiter = my_id < peer_id
        self._incarnation = incarnation
        self._next_serial = next_serial
        self.peer_incarnation = NOBODY
        self.serial = 0
        self._offered = 0
        self.up = False

    def hello(self, *, forced: bool) -> Hello:
        """Return the first message for a connection that this node dialed.

        `forced` overrides the duplicate check.
        """
        if self.arbiter:
            self.serial = self._offered = self._next_serial()
        return Hello(self._incarnation, self.peer_incarnation, self.serial, forced)

    def withdraw(self) -> None:
        """Withdraw the link offered by `make_hello`, because the dial failed."""
        self._offered = 0

    def answer(self, hello: Hello) -> Reply:
        """Decide on a connection that the peer dialed. If the reply grants it, it becomes the link."""
        return self._grant(hello) if self.arbiter else self._obey(hello)

    def concluded(self, reply: Reply) -> bool:
        """Process the peer's reply to this node's hello, and return whether that connection becomes
        the link.
        """
        if reply.verdict is not Verdict.GRANTED:
            self.withdraw()
            return False
        if self.arbiter:
            # The offer is void: a newer link was granted on a connection that the peer dialed.
            if not self._offered:
                return False
            self._adopt(reply.incarnation, self._offered)
            return True
        if reply.incarnation == self.peer_incarnation and reply.serial <= self.serial:
            return False
        self._adopt(reply.incarnation, reply.serial)
        return True

    def lost(self) -> None:
        """Record that the current link has closed."""
        self.up = False

    def _grant(self, hello: Hello) -> Reply:
        restarted = hello.incarnation != self.peer_incarnation
        knew_the_newest = hello.known_incarnation == self._incarnation and hello.serial == self.serial
        taken = bool(self._offered) or (self.up and not restarted and not knew_the_newest)
        if taken and not hello.forced:
            return Reply(Verdict.DUPLICATE, self._incarnation, self.serial)
        self._adopt(hello.incarnation, self._next_serial())
        return Reply(Verdict.GRANTED, self._incarnation, self.serial)

    def _obey(self, hello: Hello) -> Reply:
        stale = hello.incarnation == self.peer_incarnation and hello.serial <= self.serial
        if stale:
            return Reply(Verdict.DUPLICATE, self._incarnation, self.serial)
        self._adopt(hello.incarnation, hello.serial)
        return Reply(Verdict.GRANTED, self._incarnation, self.serial)

    def _adopt(self, incarnation: bytes, serial: int) -> None:
        self.peer_incarnation = incarnation
        self.serial = serial
        self._offered = 0
        self.up = True


class Peer:
    """The state that `IrohLinks` holds for one peer, whether or not a link is up."""

    __slots__ = (
        "accepted",
        "addresses",
        "agreement",
        "allowance",
        "datagrams",
        "dialling",
        "failed_at",
        "heard_at",
        "ip",
        "link",
        "link_up",
        "news",
        "node_id",
        "noted",
        "queue",
        "sees_me_at",
        "spoken_at",
        "timer",
        "unreached",
    )

    def __init__(
        self, my_id: NodeId, node_id: NodeId, incarnation: bytes, next_serial: Callable[[], int]
    ) -> None:
        self.node_id = node_id
        self.agreement = Agreement(my_id, node_id, incarnation, next_serial)
        self.accepted = False
        self.noted = False
        """Whether a caller has referred to this peer, so that it is remembered even without a link."""
        self.addresses: tuple[str, ...] = ()
        self.heard_at: list[float] = []
        """The event loop times at which recent new addresses were accepted."""
        self.news = asyncio.Event()
        """Set when a new address is learned."""
        self.queue = FrameQueue()
        self.datagrams: deque[bytes] = deque(maxlen=DATAGRAMS_WAITING_MAX)
        self.link: Link | None = None
        self.link_up = asyncio.Event()
        self.dialling: asyncio.Task[bool] | None = None
        self.failed_at = float("-inf")
        self.unreached = False
        """Whether the last dial failed and no link has come up since."""
        self.spoken_at = float("-inf")
        """The event loop time at which a dial or a link to the peer was last active."""
        self.allowance = Allowance()
        self.ip = ""
        """The IP address that the link comes from, for the limits on untrusted peers."""
        self.sees_me_at = ""
        """This node's `ip:port` as the peer observed it when it was last dialed."""
        self.timer: asyncio.TimerHandle | None = None

    def hear(self, addresses: Iterable[str], now: float) -> None:
        """Remember unverified addresses of the peer, limiting the rate at which new ones are accepted."""
        said = dict.fromkeys(addresses)
        self.heard_at = [at for at in self.heard_at if at > now - HEARSAY_S]
        new = [one for one in said if one not in self.addresses][: ADDRESSES_MAX - len(self.heard_at)]
        self.heard_at += [now] * len(new)
        self.note(one for one in said if one in new or one in self.addresses)

    def note(self, addresses: Iterable[str]) -> None:
        """Remember addresses ahead of the older ones, and signal any new one to a dial in progress."""
        fresh = tuple(dict.fromkeys(addresses))
        if any(address not in self.addresses for address in fresh):
            self.news.set()
        self.addresses = tuple(dict.fromkeys(fresh + self.addresses))[:ADDRESSES_MAX]

    def spoken_to(self, ip: str, since: float) -> bool:
        """Return whether packets for this peer may have been sent to `ip` after the event loop time
        `since`.
        """
        spoken = self.link is not None or self.dialling is not None or self.spoken_at > since
        return spoken and (self.ip == ip or any(a.rpartition(":")[0] == ip for a in self.addresses))

    def waiting(self) -> bool:
        """Return whether any frames or datagrams are waiting to be sent."""
        return bool(len(self.queue) or self.datagrams)

    def drop_waiting(self) -> int:
        """Discard all queued frames and datagrams, and return how many there were."""
        count = self.queue.clear() + len(self.datagrams)
        self.datagrams.clear()
        return count

    def stop_timer(self) -> None:
        """Cancel the timer that closes the link if the peer is not accepted in time."""
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None


# -- dialing -------------------------------------------------------------------------------------------------


async def connect_any(
    endpoint: iroh.Endpoint, peer: NodeId, addresses: Iterable[str], alpn: bytes, relays: Collection[str] = ()
) -> iroh.Connection:
    """Dial `peer` at all `addresses` concurrently and return the first connection that succeeds.

    iroh tries all numeric addresses and one relay together. DNS names and further relays are tried in
    parallel, so that a slow resolver or a dead relay causes no delay. The caller must set a timeout, because
    iroh tries a dead address for 30 s.

    Args:
        relays: The relays that this node uses. Other relays are tried only if they are on the public
            Internet.

    Raises:
        LinkError: Every attempt failed.
    """
    targets = sort_targets(addresses)
    attempts: list[Coroutine[Any, Any, iroh.Connection]] = []
    used = [relay for relay in targets.relays if relay in relays]
    others = [relay for relay in targets.relays if relay not in relays][:OTHER_RELAYS_MAX]
    if targets.numeric or used:
        attempts.append(_connect(endpoint, peer, targets.numeric, used[0] if used else None, alpn))
    attempts += [_connect(endpoint, peer, (), relay, alpn) for relay in used[1:]]
    attempts += [_connect_by_other_relay(endpoint, peer, relay, alpn) for relay in others]
    if targets.names:
        attempts.append(_connect_by_name(endpoint, peer, targets.names, alpn))
    if not attempts:
        raise LinkError("no address is known for the peer")
    return await _first(attempts)


async def connect_known(
    endpoint: iroh.Endpoint,
    peer: NodeId,
    addresses: Callable[[], Iterable[str]],
    news: asyncio.Event,
    alpn: bytes,
    relays: Collection[str] = (),
) -> iroh.Connection:
    """Dial like `connect_any`, restarting with the current `addresses()` whenever `address_added` is set.

    iroh cannot add addresses to an attempt in progress, and a wrong first guess costs seconds.
    """
    while True:
        news.clear()
        attempt = asyncio.ensure_future(connect_any(endpoint, peer, addresses(), alpn, relays))
        more = asyncio.ensure_future(news.wait())
        try:
            await asyncio.wait((attempt, more), return_when=asyncio.FIRST_COMPLETED)
            if attempt.done():
                return attempt.result()
        except asyncio.CancelledError:
            attempt.add_done_callback(_abandon)
            raise
        finally:
            more.cancel()
            attempt.cancel()
        attempt.add_done_callback(_abandon)


async def _connect(
    endpoint: iroh.Endpoint, peer: NodeId, numeric: Iterable[str], relay: str | None, alpn: bytes
) -> iroh.Connection:
    where = iroh.EndpointAddr(iroh.EndpointId.from_bytes(peer), relay, list(numeric))
    return await endpoint.connect(where, alpn)


async def _connect_by_other_relay(
    endpoint: iroh.Endpoint, peer: NodeId, relay: str, alpn: bytes
) -> iroh.Connection:
    url = await relay_outside(relay)
    if url is None:
        raise LinkError(f"the relay {relay} is not on the public Internet")
    return await _connect(endpoint, peer, (), url, alpn)


async def _connect_by_name(
    endpoint: iroh.Endpoint, peer: NodeId, names: Iterable[tuple[str, int]], alpn: bytes
) -> iroh.Connection:
    found = await asyncio.gather(*(resolve(host, port) for host, port in names))
    numeric = tuple(address for addresses in found for address in addresses)[:ADDRESSES_MAX]
    if not numeric:
        raise LinkError("none of the peer's DNS names could be resolved")
    return await _connect(endpoint, peer, numeric, None, alpn)


async def _first(attempts: Iterable[Coroutine[Any, Any, iroh.Connection]]) -> iroh.Connection:
    waiting = {asyncio.ensure_future(attempt): None for attempt in attempts}
    everyone = list(waiting)
    failures: list[str] = []
    chosen: iroh.Connection | None = None
    try:
        while waiting and chosen is None:
            done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            for task in everyone:
                if task in done and waiting.pop(task, 0) is None:
                    chosen = _judge(task, chosen, failures)
    finally:
        for task in waiting:
            task.cancel()
            task.add_done_callback(_abandon)
    if chosen is None:
        raise LinkError("; ".join(dict.fromkeys(failures)))
    return chosen


def _judge(
    task: asyncio.Future[iroh.Connection], chosen: iroh.Connection | None, failures: list[str]
) -> iroh.Connection | None:
    error = task.exception()
    if isinstance(error, (iroh.IrohError, LinkError)):
        failures.append(explain(error))
        return chosen
    if chosen is None:
        return task.result()
    _abandon(task)
    return chosen


def _abandon(task: asyncio.Future[iroh.Connection]) -> None:
    if not task.cancelled() and task.exception() is None:
        task.result().close(ABANDONED, b"another path was faster")


# -- accepting connections -----------------------------------------------------------------------------------


def ip_of(origin: str) -> str:
    """Return the address of a connection's origin without its port, as the key for per-address limits."""
    return origin if origin == RELAYED else origin.rpartition(":")[0]


Answer = Callable[[iroh.Connection, iroh.BiStream, Hello, str], Awaitable[bool]]


class Door:
    """Accepts incoming connections and reads their hello, with a timeout and concurrency limits.

    The limits apply in total and per IP address. The callback `on_hello(connection, control, hello, origin)`
    returns whether the connection is used. `origin` is `ip:port` or `RELAYED`.
    """

    def __init__(self, answer: Answer, chores: Chores, counters: LinkCounters) -> None:
        self._answer = answer
        self._chores = chores
        self._counters = counters
        self._inside: Counter[str] = Counter()

    async def keep(self, endpoint: iroh.Endpoint) -> None:
        """Accept connections until the endpoint is closed."""
        while (incoming := await endpoint.accept_next()) is not None:
            remote = await incoming.remote_addr()
            origin = remote.addr if isinstance(remote, iroh.IncomingAddr.IP) else RELAYED
            ip = ip_of(origin)
            full = self._inside[ip] >= HANDSHAKES_PER_ADDRESS_MAX
            if full or self._inside.total() >= HANDSHAKES_MAX:
                self._counters.drop("handshakes_full")
                await incoming.refuse()
                continue
            self._inside[ip] += 1
            self._chores.spawn(self._receive(incoming, origin))

    async def _receive(self, incoming: iroh.Incoming, origin: str) -> None:
        connection: iroh.Connection | None = None
        used = False
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                connection = await (await incoming.accept()).connect()
                control = await connection.accept_bi()
                hello = decode_hello(await control.recv().read_exact(HELLO_BYTES))
                used = await self._answer(connection, control, hello, origin)
                if not used:
                    # Let the peer close the connection. Closing it here could lose the reply.
                    await connection.closed()
        except (TimeoutError, ValueError, iroh.IrohError) as error:
            self._counters.drop("handshake_failed")
            logger.debug("an incoming connection failed: %s", explain(error))
        finally:
            self._inside -= Counter((ip_of(origin),))
            if connection is not None and not used:
                connection.close(ABANDONED, b"not needed")


# -- the links -----------------------------------------------------------------------------------------------


class IrohLinks:
    """The `Links` implementation over iroh (QUIC). Create it with `bind`."""

    def __init__(
        self,
        endpoint: iroh.Endpoint,
        secret: SecretKey,
        port: int,
        alpn: bytes,
        events: LinkEvents,
        host: str,
    ) -> None:
        self.node_id = NodeId(secret.public)
        self.port = port
        self._endpoint: iroh.Endpoint | None = endpoint
        self._alpn = alpn
        self._events = events
        self._reachability = Reachability(endpoint, host, port, events.addresses_changed)
        self._incarnation = secrets.token_bytes(INCARNATION_BYTES)
        self._next_serial = itertools.count(1).__next__
        self._peers: dict[NodeId, Peer] = {}
        self._quotas = AddressQuotas()
        self._counters = LinkCounters()
        self._chores = Chores()
        self._farewells = Chores()
        """Tasks that are closing links gracefully. `close` waits for them."""
        self._loop = asyncio.get_running_loop()

    @classmethod
    async def bind(
        cls, secret: SecretKey, port: int, group_alpn: bytes, events: LinkEvents, bind_host: str = "0.0.0.0"
    ) -> IrohLinks:
        """Listen on UDP `port`, or on any free port if it is 0, and return the new `IrohLinks`.

        Only nodes that use `group_alpn` can connect. If `bind_host` is `0.0.0.0`, IPv6 is served on the same
        port.

        Raises:
            CollaError: `port_in_use` or `cannot_bind`.
        """
        endpoint, bound = await bind_endpoint(secret, port, group_alpn, bind_host)
        links = cls(endpoint, secret, bound, group_alpn, events, bind_host)
        links._chores.spawn(Door(links._answer, links._chores, links._counters).keep(endpoint))
        return links

    # -- the `Links` interface --------------------------------------------------------------------------

    def send(self, peer: NodeId, frame: bytes, *, datagram: bool) -> None:
        """Queue one frame for `peer`, dialing if needed. See `Links.send`."""
        if len(frame) > FRAME_BYTES_MAX:
            logger.error("a frame of %d bytes for %s is too long and was dropped", len(frame), short(peer))
            self._counters.drop("too_long")
            return
        known = self._peers.get(peer)
        if known is None or self._endpoint is None:
            self._counters.drop("unreachable")
            return
        link = known.link if known.link is not None and not known.link.ending else None
        if datagram and link is not None and link.send_datagram(frame):
            return
        if datagram and link is None:
            self._counters.drop("datagram_stale", int(len(known.datagrams) == known.datagrams.maxlen))
            known.datagrams.append(frame)
        elif not known.queue.put(frame):
            self._counters.drop("queue_full")
            return
        if link is not None:
            link.wake()
        elif known.link is None:
            self._dial_for_waiting(known)

    def note_addresses(self, peer: NodeId, addresses: tuple[str, ...]) -> None:
        """Remember addresses at which `peer` may be reached. See `Links.add_addresses`."""
        known = self._named(peer)
        if known is not None:
            known.hear(addresses, self._loop.time())

    async def dial(self, peer: NodeId, addresses: tuple[str, ...], timeout_s: float = DIAL_TIMEOUT_S) -> bool:
        """Connect to `peer` and return whether a link is up in time. See `Links.dial`."""
        known = self._named(peer)
        if known is None:
            return False
        known.hear(addresses, self._loop.time())
        deadline = self._loop.time() + timeout_s
        while self._endpoint is not None and (remaining := deadline - self._loop.time()) > 0:
            if known.link is not None and not known.link.ending:
                return True
            task = known.dialling or self._start_dial(known)
            done, _ = await asyncio.wait((task,), timeout=remaining)
            if done and not task.cancelled():
                return task.result()
            if done and known.dialling is None:
                # `close_link` ended the dial.
                return False
        return known.link is not None

    async def open_stream(self, peer: NodeId, kind: str) -> IrohStream:
        """Open a bulk stream to `peer`, dialing first if needed. Raises `LinkError`."""
        if not await self.dial(peer, ()):
            raise LinkError(f"node {short(peer)} cannot be reached")
        link = self._peers[peer].link
        if link is None:
            raise LinkError(f"the link to node {short(peer)} closed immediately")
        return await link.open_stream(kind)

    def set_accepted(self, peer: NodeId, accepted: bool) -> None:
        """Set whether `peer` is trusted, which lifts or applies the limits on untrusted peers."""
        known = self._named(peer) if accepted else self._peers.get(peer)
        if known is None or known.accepted == accepted:
            return
        known.accepted = accepted
        self._learn_address(known)
        link = known.link
        if link is None:
            return
        link.accepted = accepted
        if accepted:
            known.stop_timer()
        else:
            self._limit(known, link)
            self._chores.spawn(link.abort_streams())

    def close_link(self, peer: NodeId, reason: str) -> None:
        """Send the queued frames and close the link to `peer`. See `Links.close_link`."""
        known = self._peers.get(peer)
        if known is None:
            return
        if known.dialling is not None:
            known.dialling.cancel()
            known.dialling = None
        link = known.link
        if link is None:
            self._counters.drop("link_closed", known.drop_waiting())
            self._forget_stranger(known)
            return
        last_frames, known.queue = known.queue, FrameQueue()
        link.over = True
        self._farewells.spawn(link.shut(reason, last_frames))
        self._gone(known, reason)

    def my_addresses(self) -> tuple[str, ...]:
        """Return the addresses at which other nodes may reach this node, most promising first."""
        return self._reachability.addresses()

    def reachable(self) -> bool:
        """Return whether this node is known to accept unsolicited connections from the Internet."""
        return self._reachability.reachable()

    def unreached(self) -> tuple[NodeId, ...]:
        """Return the peers that have no link and whose last dial failed."""
        return tuple(sorted(peer.node_id for peer in self._peers.values() if peer.unreached))

    def path(self, peer: NodeId) -> PathInfo | None:
        """Return the network path that the link to `peer` currently uses, or None if there is no link."""
        known = self._peers.get(peer)
        paths = known.link.paths() if known is not None and known.link is not None else ()
        return paths[0] if paths else None

    def counters(self) -> LinkCounters:
        """Return a copy of the current traffic counters."""
        return msgspec.structs.replace(self._counters, drops=dict(sorted(self._counters.drops.items())))

    def close_idle(self, keep: Collection[NodeId]) -> None:
        """Close the links that have been idle for `LINK_IDLE_S` seconds, except those to the peers in
        `keep`.
        """
        idle_since = self._loop.time() - LINK_IDLE_S
        for known in list(self._peers.values()):
            link = known.link
            if link is not None and link.idle and link.used_at < idle_since and known.node_id not in keep:
                self.close_link(known.node_id, "idle")

    def close_all(self, reason: str) -> None:
        """Close every link, but continue to accept new connections."""
        for peer in list(self._peers):
            self.close_link(peer, reason)

    async def close(self) -> None:
        """Flush and close every link, and release the UDP port. See `Links.close`."""
        endpoint, self._endpoint = self._endpoint, None
        if endpoint is None:
            return
        self.close_all("the node has stopped")
        await self._farewells.settle()
        # iroh waits for dials to dead addresses to drain. That is unnecessary, because every link is closed
        # by now.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await endpoint.close()
        await self._chores.end()
        self._peers.clear()
        self._reachability.release()
        # iroh keeps the socket open until the last Python object that holds one of its handles is freed.
        del endpoint

    # -- relays and addresses of this node ---------------------------------------------------------------

    async def use_relay(self, url: str) -> bool:
        """Make this node reachable through a relay, and return whether a relay is connected within 5 s.

        Connection attempts continue until `drop_relay` is called.
        """
        return await self._reachability.use_relay(url)

    async def drop_relay(self, url: str) -> None:
        """Stop using the relay at `url`."""
        await self._reachability.drop_relay(url)

    async def add_external_address(self, address: str) -> None:
        """Advertise an `ip:port` at which a peer has observed this node, so that others can dial it
        directly.
        """
        await self._reachability.add_external_address(address)

    def tell_address(self, address: str) -> None:
        """Set the owner-configured address of this node, as `name` or `name:port`.

        An empty string clears it.
        """
        self._reachability.tell_address(address)

    def tell_opening(self, opening: Opening) -> None:
        """Update the advertised addresses with the router's current port mapping for this node."""
        self._reachability.tell_opening(opening)

    # -- dialing ----------------------------------------------------------------------------------------

    def _dial_for_waiting(self, known: Peer) -> None:
        if known.dialling is not None:
            return
        pausing = self._loop.time() < known.failed_at + REDIAL_PAUSE_S
        if self._endpoint is None or not known.addresses or pausing:
            self._counters.drop("unreachable", known.drop_waiting())
            return
        self._start_dial(known)

    def _start_dial(self, known: Peer) -> asyncio.Task[bool]:
        task = self._chores.spawn(self._dial(known))
        known.dialling = task
        return task

    async def _dial(self, known: Peer) -> bool:
        """Try to establish a link within the dial timeout. On failure, drop the queued frames."""
        why = "no response"
        known.spoken_at = self._loop.time()
        slow = self._loop.call_later(SLOW_DIAL_S, self._events.dial_slow, known.node_id)
        try:
            async with asyncio.timeout(DIAL_TIMEOUT_S):
                if known.link is not None and known.link.ending:
                    await known.link.gone.wait()
                forced = False
                while known.link is None and await self._introduce(known, forced) is Verdict.DUPLICATE:
                    forced = not await self._came_up(known)
        except TimeoutError:
            pass
        except (LinkError, iroh.IrohError, ValueError) as error:
            why = explain(error)
        finally:
            slow.cancel()
            known.spoken_at = self._loop.time()
            known.agreement.withdraw()
            if known.dialling is asyncio.current_task():
                known.dialling = None
        if known.link is None:
            known.failed_at = self._loop.time()
            known.unreached = True
            self._counters.dials_failed += 1
            self._counters.drop("unreachable", known.drop_waiting())
            logger.debug("dialing %s failed: %s", short(known.node_id), why)
        return known.link is not None

    async def _came_up(self, known: Peer) -> bool:
        try:
            async with asyncio.timeout(DUPLICATE_WAIT_S):
                return await known.link_up.wait()
        except TimeoutError:
            return False

    async def _introduce(self, known: Peer, forced: bool) -> Verdict:
        """Connect, send a hello, and adopt the connection as the link if the peer agrees."""
        endpoint = self._endpoint
        if endpoint is None:
            raise LinkError("the links are closed")
        connection = await connect_known(
            endpoint,
            known.node_id,
            lambda: known.addresses,
            known.news,
            self._alpn,
            self._reachability.relays(),
        )
        del endpoint
        used = False
        try:
            control = await connection.open_bi()
            # The peer's own dial may have been granted meanwhile. A hello would now imply that this node lost
            # that link.
            if known.agreement.up:
                return Verdict.DUPLICATE
            await control.send().write_all(known.agreement.hello(forced=forced).encode())
            reply = decode_reply(await control.recv().read_exact(REPLY_BYTES))
            if reply.verdict is Verdict.BUSY:
                raise LinkError("the peer is not accepting more connections from unknown nodes right now")
            used = known.agreement.concluded(reply)
            if used:
                known.sees_me_at = reply.seen
                self._learn_address(known)
                self._adopt(known, connection, control)
            return reply.verdict
        finally:
            if not used:
                connection.close(ABANDONED, b"not needed")

    def _learn_address(self, known: Peer) -> None:
        """Advertise the address at which a member observes this node.

        Behind a NAT, others may reach it there.
        """
        if known.accepted and known.sees_me_at and self._reachability.is_news(known.sees_me_at):
            self._chores.spawn(self._reachability.add_external_address(known.sees_me_at))

    # -- accepting connections --------------------------------------------------------------------------

    async def _answer(
        self, connection: iroh.Connection, control: iroh.BiStream, hello: Hello, origin: str
    ) -> bool:
        """Reply to a hello for `LinkListener`, and return whether the connection became the link."""
        if self._endpoint is None:
            return False
        peer = NodeId(connection.remote_id().to_bytes())
        known = self._peers.get(peer)
        ip = ip_of(origin)
        if known is None or not known.accepted:
            refused = self._why_refused(ip)
            if refused:
                self._counters.drop(refused)
                await control.send().write_all(Reply(Verdict.BUSY, self._incarnation, 0).encode())
                return False
        if known is None:
            known = self._peers[peer] = Peer(self.node_id, peer, self._incarnation, self._next_serial)
        since = self._loop.time() - ROUTER_FORGETS_S
        if not any(peer.spoken_to(ip, since) for peer in self._peers.values()):
            self._reachability.got_through(ip)
        seen = "" if origin == RELAYED else origin
        reply = msgspec.structs.replace(known.agreement.answer(hello), seen=seen)
        if reply.verdict is not Verdict.GRANTED:
            await control.send().write_all(reply.encode())
            return False
        try:
            await control.send().write_all(reply.encode())
        except BaseException:
            if known.link is None:
                known.agreement.lost()
                self._forget_stranger(known)
            raise
        if known.agreement.serial != reply.serial or self._peers.get(peer) is not known:
            # While the reply was being written, a newer link was agreed on or everything was closed.
            return False
        known.ip = ip
        self._adopt(known, connection, control)
        return True

    def _why_refused(self, ip: str) -> str:
        strangers = sum(peer.link is not None and not peer.accepted for peer in self._peers.values())
        if strangers >= STRANGERS_MAX or len(self._peers) >= PEERS_MAX:
            return "too_many_strangers"
        return "" if self._quotas.link(ip, self._loop.time()) else "address_busy"

    # -- link lifecycle ---------------------------------------------------------------------------------

    def _adopt(self, known: Peer, connection: iroh.Connection, control: iroh.BiStream) -> None:
        old = known.link
        link = Link(known.node_id, connection, control, known.queue, self, self._counters)
        link.accepted = known.accepted
        known.link = link
        known.unreached = False
        known.link_up.set()
        known.stop_timer()
        if old is not None:
            replaced = "a newer link took its place"
            old.fail(ABANDONED, replaced)
            self._chores.spawn(old.ended())
            self._counters.links_closed += 1
            self._events.link_closed(known.node_id, replaced)
        link.start()
        if not known.accepted:
            self._limit(known, link)
        addresses = tuple(path.address for path in link.paths())
        known.note(addresses)
        self._counters.links_opened += 1
        self._events.link_opened(known.node_id, addresses)
        while known.datagrams and known.link is link:
            frame = known.datagrams.popleft()
            if not link.send_datagram(frame) and not known.queue.put(frame):
                self._counters.drop("queue_full")
        link.wake()

    def _limit(self, known: Peer, link: Link) -> None:
        """Apply the traffic limits and the acceptance deadline to the link of a peer that is not accepted."""
        known.allowance = Allowance()
        known.stop_timer()
        known.timer = self._loop.call_later(
            STRANGER_SECONDS_MAX, link.fail, NOT_ACCEPTED, "not accepted in time"
        )

    def link_ended(self, link: Link, reason: str) -> None:
        """Handle a link that failed or was closed by the peer. Each `Link` calls this at most once."""
        known = self._peers.get(link.peer)
        if known is None or known.link is not link:
            return
        self._chores.spawn(link.ended())
        self._gone(known, reason)
        if known.waiting():
            self._dial_for_waiting(known)

    def _gone(self, known: Peer, reason: str) -> None:
        known.link = None
        known.spoken_at = self._loop.time()
        known.link_up.clear()
        known.agreement.lost()
        known.stop_timer()
        self._counters.links_closed += 1
        self._forget_stranger(known)
        self._events.link_closed(known.node_id, reason)

    def frame_arrived(self, link: Link, frame: bytes, *, datagram: bool) -> None:
        """Forward a received frame to the node, enforcing the limits on peers that are not accepted."""
        known = self._peers.get(link.peer)
        if known is None or known.link is not link:
            return
        if not known.accepted:
            within = known.allowance.take(len(frame))
            if not within or not self._quotas.received(known.ip, len(frame), self._loop.time()):
                self._counters.drop("stranger_limit")
                link.fail(TOO_MUCH, "traffic limit exceeded before the peer was accepted")
                return
        self._events.frame_received(link.peer, frame)

    def stream_arrived(self, link: Link, kind: str, stream: IrohStream) -> None:
        """Forward a stream that an accepted peer opened to the node."""
        self._events.stream_opened(link.peer, kind, stream)

    # -- helpers ----------------------------------------------------------------------------------------

    def _named(self, peer: NodeId) -> Peer | None:
        """Return the peer's state and remember it from now on.

        Return None for this node or at the peer limit.
        """
        known = self._peers.get(peer)
        if known is None:
            if peer == self.node_id or self._endpoint is None:
                return None
            if len(self._peers) >= PEERS_MAX:
                self._counters.drop("too_many_peers")
                return None
            known = self._peers[peer] = Peer(self.node_id, peer, self._incarnation, self._next_serial)
        known.noted = True
        return known

    def _forget_stranger(self, known: Peer) -> None:
        if not known.noted and not known.accepted and known.link is None and not known.waiting():
            self._peers.pop(known.node_id, None)
