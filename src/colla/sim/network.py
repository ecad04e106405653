"""The simulated network: host connections, NAT routers, injected faults, and the links between nodes.

**Connections.** A `NetworkProfile` gives a connection's delay, loss and bandwidth. Messages and object
transfers share one FIFO upload queue.

**Sites.** Hosts behind one NAT router share its connection and public IP address. There are three router
types (RFC 4787):
- A port-preserving router (endpoint-independent mapping, address- and port-dependent filtering) shows a host
  at the same address to all peers. It admits packets from peers that the host contacted within
  `NAT_MAPPING_TIMEOUT_S`.
- A symmetric router allocates a new port per peer, so an address observed by one peer is useless to another.
- A port-forwarding router admits all packets.

No router supports hairpinning; hosts at one site reach each other at their private addresses. NAT matters
only when a link is set up, because keep-alives then hold the mapping open.

**Rules** inject faults. A rule can block one direction between two hosts, or drop, delay or duplicate single
packets. A packet is delivered only if all rules allow it.

**Links** model what `node/links` builds on iroh's QUIC connections. Both ends agree on a link. It carries
frames reliably and in order while it lives, and datagrams unreliably. `send` dials the known addresses when
needed. As with iroh:
- Lost frames are retransmitted, and a partition shorter than `IDLE_TIMEOUT_S` only delays them.
- An end that receives nothing for that long closes silently. The death of a process or host is not signaled.
- A restarted process replaces its old links. Frames in flight are lost with their link.
- `LinkOpened` and `LinkClosed` alternate for each peer.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Protocol

import msgspec

from colla.core.contract.codec import Message
from colla.model.ids import NodeId
from colla.sim.world import World

RETRANSMIT_FIRST_S = 0.05
RETRANSMIT_MAX_S = 2.0
"""The upper bound of the retransmission timeout, which starts at `RETRANSMIT_FIRST_S` and doubles (QUIC's
probe timeout on a short path).
"""
QUEUE_S_MAX = 1.0
"""A datagram that would wait longer than this in the upload queue is dropped, as a router would drop it."""
PACKET_BYTES = 50
"""The size of the IP, UDP and QUIC headers of one packet."""

MAPPING_S = 30.0
"""How long a router keeps the mapping of an unanswered packet (Linux's default for UDP; RFC 4787 asks for two
minutes).
"""
MAPPINGS_MAX = 1024
"""The size of a router's mapping table. As in small routers, the oldest mapping is evicted first."""
PORT = 4000

IDLE_TIMEOUT_S = 30.0
"""iroh's idle timeout, which is not configurable."""
DIAL_TIMEOUT_S = 5.0
KNOCKS_S = (0.0, 1.0, 3.0)
"""When the handshake packet is sent and retransmitted, in seconds after a dial starts."""
SLOW_DIAL_S = 0.3
"""A dial that takes longer than this is reported to the core, because NAT may be blocking it."""
REDIAL_PAUSE_S = 1.0
LINK_IDLE_S = 30.0
STRANGER_S = 10.0
"""The link to a peer is closed unless the core accepts the peer within this time."""
WINDOW_BYTES = 12_000
"""The initial congestion window (RFC 9002, section 7.2: ten packets).

It also applies after a partition heals.
"""
FRAMES_WAITING_MAX = 4096
DATAGRAMS_WAITING_MAX = 16
ADDRESSES_MAX = 16
RELAY_PREFIX = "relay:"
"""The prefix of an address that is a relay URL, as in `node/links`."""
GO_DIRECT_AFTER_S = 0.3
"""How soon a relayed link becomes direct if hole punching between its hosts is possible."""
REPLACED = "a newer link took its place"


# -- connections and sites
# ------------------------------------------------------------------------------------


class Line(msgspec.Struct, frozen=True):
    """The quality of one host's or site's internet connection.

    `delay_s` (one way), `jitter_s` (a mean) and `loss` (a probability) are summed over the two connections
    that a packet crosses. Bandwidths are in bytes per second.
    """

    delay_s: float = 0.008
    jitter_s: float = 0.002
    loss: float = 0.0
    upload_bytes_s: float = 2_500_000.0
    download_bytes_s: float = 12_500_000.0

    def losing(self, loss: float) -> Line:
        """Return a copy of this profile that loses packets with probability `loss`."""
        return msgspec.structs.replace(self, loss=loss)


LAN = Line(delay_s=0.0002, jitter_s=0.0001, upload_bytes_s=100e6, download_bytes_s=100e6)
HOME = Line()


class Nat(StrEnum):
    """How a NAT router treats inbound packets: port forwarding, port-preserving NAT or symmetric NAT."""

    FORWARDING = "forwarding"
    KEEPING = "keeping"
    SYMMETRIC = "symmetric"


class Home:
    """A LAN behind one NAT router. Create it with `SimNetwork.create_site`."""

    def __init__(self, number: int, nat: Nat, line: Line = HOME) -> None:
        self.number = number
        self.nat = nat
        self.line = line
        self.inner: dict[str, str] = {}
        """The private address of each host at the site, by host name."""
        self.outer: dict[str, str] = {}
        """The public address of each host, by host name. It is "" behind a symmetric router."""
        self._sent_s: dict[tuple[str, str], float] = {}
        self._drawn = 0
        self._moved_in = 0

    def move_in(self, name: str) -> tuple[str, str]:
        """Add a host to the site and return its private and public addresses.

        The public address is "" behind a symmetric router, because each peer sees a different one.
        """
        self._moved_in += 1
        number = self._moved_in
        self.outer[name] = "" if self.nat is Nat.SYMMETRIC else f"{self._public_ip()}:{PORT + number}"
        self.inner[name] = f"192.168.{self.number}.{number}:{PORT}"
        return self.inner[name], self.outer[name]

    def move_out(self, name: str) -> tuple[str, str]:
        """Remove a host from the site and return the private and public addresses that it had."""
        return self.inner.pop(name), self.outer.pop(name)

    def draw_address(self) -> str:
        """Return a public address with a new port, as a symmetric router allocates for each peer."""
        self._drawn += 1
        return f"{self._public_ip()}:{20_000 + self._drawn % 40_000}"

    def sent(self, inner: str, outer: str, now_s: float) -> None:
        """Create or refresh the NAT mapping for a packet from `inside_host` to `outside_host`."""
        self._sent_s.pop((inner, outer), None)
        self._sent_s[inner, outer] = now_s
        if len(self._sent_s) > MAPPINGS_MAX:
            del self._sent_s[next(iter(self._sent_s))]

    def lets_in(self, inner: str, outer: str, outer_port_known: bool, now_s: float) -> bool:
        """Return whether the router lets a packet from `outside_host` through to `inside_host`.

        `source_port_known` says whether the packet comes from the port that `inside_host` sent to.
        """
        if self.nat is Nat.FORWARDING:
            return True
        if self.nat is Nat.SYMMETRIC or not outer_port_known:
            return False
        return now_s - self._sent_s.get((inner, outer), float("-inf")) <= MAPPING_S

    def _public_ip(self) -> str:
        return f"203.0.{self.number // 250}.{self.number % 250 + 1}"


# -- rules ----------------------------------------------------------------------------------------------------


class Verdict(msgspec.Struct, frozen=True):
    """A rule's decision about one packet.

    `copies` of the packet arrive (0 drops it), each with an extra delay of `delay_s` seconds. If `in_order`
    is False, later packets may overtake it, even on the same link.
    """

    copies: int = 1
    delay_s: float = 0.0
    in_order: bool = True


PASS = Verdict()
DROP = Verdict(copies=0)


class Parcel(msgspec.Struct, frozen=True):
    """One frame or datagram in transit. `source` and `target` are host names."""

    source: str
    target: str
    message: Message
    size_bytes: int
    datagram: bool


class Rule:
    """The base class of injected network faults. It lets every packet pass."""

    def cuts(self, source: str, target: str) -> bool:
        """Return whether all packets from host `source` to host `target` are blocked.

        The result is cached, so it may depend only on the two names.
        """
        return False

    def judge(self, parcel: Parcel) -> Verdict:
        """Decide whether to drop, delay or duplicate a packet.

        A frame that a rule drops is not retransmitted, as if its link had broken.
        """
        return PASS


class Partition(Rule):
    """A network partition: hosts on different sides cannot reach each other.

    Unlisted hosts reach every host.
    """

    def __init__(self, *sides: Iterable[str]) -> None:
        self._side_of = {name: number for number, side in enumerate(sides) for name in side}

    def cuts(self, source: str, target: str) -> bool:
        one, other = self._side_of.get(source), self._side_of.get(target)
        return one is not None and other is not None and one != other


class OneWay(Rule):
    """An asymmetric partition: packets from `sources` to `targets` are blocked, and the reverse direction
    works.
    """

    def __init__(self, sources: Iterable[str], targets: Iterable[str]) -> None:
        self._sources = tuple(sources)
        self._targets = tuple(targets)

    def cuts(self, source: str, target: str) -> bool:
        return source in self._sources and target in self._targets


class Losing(Rule):
    """A rule that applies `verdict` (by default a drop) to the first `count` messages of the given types."""

    def __init__(
        self,
        kinds: tuple[type[Message], ...],
        *,
        sources: Sequence[str] = (),
        targets: Sequence[str] = (),
        count: int = 1 << 62,
        verdict: Verdict = DROP,
    ) -> None:
        """Create the rule. If `sources` or `targets` is not empty, only packets from or to those
        hosts match.
        """
        self.left = count
        self._kinds = kinds
        self._sources = tuple(sources)
        self._targets = tuple(targets)
        self._verdict = verdict

    def judge(self, parcel: Parcel) -> Verdict:
        if not self.left or not isinstance(parcel.message, self._kinds):
            return PASS
        if self._sources and parcel.source not in self._sources:
            return PASS
        if self._targets and parcel.target not in self._targets:
            return PASS
        self.left -= 1
        return self._verdict


# -- the network
# ----------------------------------------------------------------------------------------------


class Station(Protocol):
    """The part of a simulated host that the network uses."""

    name: str
    address: str
    line: Line

    @property
    def awake(self) -> bool:
        """Whether the host is powered on and not suspended. Otherwise it receives no packets."""
        ...

    @property
    def links(self) -> SimLinks | None:
        """The links of the host's node process, or None if no process is running."""
        ...


class Uplink:
    """The upload queue of one connection. `free_s` is the virtual time at which it will be empty."""

    __slots__ = ("free_s",)

    def __init__(self) -> None:
        self.free_s = 0.0


@dataclass(slots=True, eq=False)
class Relay:
    """A relay server run by a member's node. `clients` are the nodes that can be reached through it."""

    url: str
    station: Station
    admits: Callable[[NodeId], bool]
    guests: dict[NodeId, Station] = field(default_factory=dict)
    runs: bool = True


class Path(msgspec.Struct):
    """The cached properties of the route from one host to another. `jitter_s` is a mean."""

    cut: bool
    delay_s: float
    jitter_s: float
    loss: float
    uplink: Uplink | None
    """The sender's upload queue, or None on a switched LAN, where packets do not queue."""
    upload_bytes_s: float
    bytes_s: float
    """The bottleneck bandwidth: the lower of the sender's upload rate and the receiver's download rate."""


class Network:
    """The simulated network: the address of every host, NAT sites, relays, fault rules and traffic
    counters.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.frames = 0
        self.datagrams = 0
        self.delivered = 0
        self.bytes = 0
        self._rng = world.random("network")
        self._at: dict[str, Station] = {}
        self._rules: list[Rule] = []
        self._judges: list[Rule] = []
        self._paths: dict[tuple[str, str], Path] = {}
        self._uplinks: dict[str, Uplink] = {}
        self._homes: dict[str, Home] = {}
        self._inside: dict[str, Home] = {}
        self._homes_built = 0
        self.relays: dict[str, Relay] = {}
        """The running relays, by URL."""
        self._links: dict[int, Link] = {}
        self._serial = 0

    # -- hosts ----------------------------------------------------------------------------------------------

    def plug_in(self, address: str, station: Station) -> None:
        """Make a host reachable at `address`."""
        self._at[address] = station

    def unplug(self, address: str) -> None:
        """Release `address`, so that no host is reachable at it."""
        self._at.pop(address, None)

    def at(self, address: str) -> Station | None:
        return self._at.get(address)

    # -- rules ----------------------------------------------------------------------------------------------

    def add(self, rule: Rule) -> Rule:
        """Activate a fault rule and return it."""
        self._rules.append(rule)
        self.changed()
        return rule

    def remove(self, rule: Rule) -> None:
        """Deactivate a fault rule."""
        self._rules.remove(rule)
        self.changed()

    def heal(self) -> None:
        """Deactivate all fault rules."""
        self._rules.clear()
        self.changed()

    def changed(self) -> None:
        """Drop cached paths and recheck every link. Call this after a rule or a host's state has changed."""
        self._paths.clear()
        self._judges = [rule for rule in self._rules if type(rule).judge is not Rule.judge]
        for serial, link in list(self._links.items()):
            if link.over:
                del self._links[serial]
            else:
                link.review()

    # -- packets --------------------------------------------------------------------------------------------

    def path(self, source: Station, target: Station) -> Path:
        """Return the delay, loss, bandwidth and blocked state of the route from `source` to `target`."""
        pair = (source.name, target.name)
        path = self._paths.get(pair)
        if path is None:
            path = self._paths[pair] = self._survey(source, target)
        return path

    def _survey(self, source: Station, target: Station) -> Path:
        cut = any(rule.cuts(source.name, target.name) for rule in self._rules)
        here, there = self._homes.get(source.name), self._homes.get(target.name)
        if here is not None and here is there:
            return Path(
                cut, 2 * LAN.delay_s, 2 * LAN.jitter_s, 0.0, None, LAN.upload_bytes_s, LAN.upload_bytes_s
            )
        one = source.line if here is None else here.line
        other = target.line if there is None else there.line
        name = source.name if here is None else f"home {here.number}"
        return Path(
            cut,
            one.delay_s + other.delay_s,
            one.jitter_s + other.jitter_s,
            one.loss + other.loss,
            self._uplinks.setdefault(name, Uplink()),
            one.upload_bytes_s,
            min(one.upload_bytes_s, other.download_bytes_s),
        )

    def is_open(self, source: Station, target: Station, via: Relay | None = None) -> bool:
        """Return whether packets can get from `source` to `target` now, ignoring random loss and NAT.

        If `via` is given, the packets go through that relay.
        """
        if via is not None:
            relay = via.station
            works = via.runs and relay.links is not None
            return works and self.is_open(source, relay) and self.is_open(relay, target)
        return source.awake and target.awake and not self.path(source, target).cut

    def connected(self, one: Station, other: Station) -> bool:
        """Return whether packets can pass between the two hosts in both directions."""
        return self.is_open(one, other) and self.is_open(other, one)

    def judge(self, parcel: Parcel) -> Verdict:
        """Return the combined verdict of all rules on a packet.

        Any rule can drop the packet. Otherwise the delays add up and the highest number of copies applies.
        """
        copies, delay_s, in_order = 1, 0.0, True
        for rule in self._judges:
            verdict = rule.judge(parcel)
            if not verdict.copies:
                return DROP
            copies = max(copies, verdict.copies)
            delay_s += verdict.delay_s
            in_order = in_order and verdict.in_order
        return Verdict(copies, delay_s, in_order)

    @property
    def judges(self) -> bool:
        """Whether any active rule inspects individual packets."""
        return bool(self._judges)

    def delay_s(self, source: Station, target: Station, via: Relay | None = None) -> float:
        """Return a random one-way latency for one packet, in seconds."""
        if via is not None:
            return self.delay_s(source, via.station) + self.delay_s(via.station, target)
        path = self.path(source, target)
        return path.delay_s + (self._rng.expovariate(1 / path.jitter_s) if path.jitter_s else 0.0)

    def is_lost(self, source: Station, target: Station, via: Relay | None = None) -> bool:
        """Decide at random, using the path's loss rate, whether one packet is lost."""
        if via is not None:
            return self.is_lost(source, via.station) or self.is_lost(via.station, target)
        loss = self.path(source, target).loss
        return loss > 0.0 and self._rng.random() < loss

    def reliable_delay_s(self, source: Station, target: Station, via: Relay | None = None) -> float:
        """Return a random one-way latency for one frame, in seconds, including retransmissions after loss."""
        total_s, again_s = self.delay_s(source, target, via), RETRANSMIT_FIRST_S
        while self.is_lost(source, target, via):
            total_s += again_s + self.delay_s(source, target, via)
            again_s = min(2 * again_s, RETRANSMIT_MAX_S)
        return total_s

    def datagram_s(
        self, source: Station, target: Station, size_bytes: int, via: Relay | None = None
    ) -> float | None:
        """Queue a datagram on the sender's uplink, and return the seconds until it arrives, or None if it is
        lost.
        """
        if via is not None:
            left_s = self.upload_s(source, target, size_bytes, via)
            lost = left_s > QUEUE_S_MAX or self.is_lost(source, target, via)
            open_now = self.is_open(source, target, via)
            return left_s + self.delay_s(source, target, via) if open_now and not lost else None
        path = self._paths.get((source.name, target.name)) or self.path(source, target)
        left_s = self._leave(path, size_bytes)
        if path.cut or left_s > QUEUE_S_MAX or not (source.awake and target.awake):
            return None
        if path.loss and self._rng.random() < path.loss:
            return None
        return left_s + path.delay_s + (self._rng.expovariate(1 / path.jitter_s) if path.jitter_s else 0.0)

    def frame_s(self, source: Station, target: Station, size_bytes: int, via: Relay | None = None) -> float:
        """Queue a frame on an open path, and return the seconds until it arrives, including
        retransmissions.
        """
        if via is None:
            path = self._paths.get((source.name, target.name)) or self.path(source, target)
            if not path.loss:
                jitter_s = self._rng.expovariate(1 / path.jitter_s) if path.jitter_s else 0.0
                return self._leave(path, size_bytes) + path.delay_s + jitter_s
        return self.upload_s(source, target, size_bytes, via) + self.reliable_delay_s(source, target, via)

    def upload_s(self, source: Station, target: Station, size_bytes: int, via: Relay | None = None) -> float:
        """Queue `size_bytes` behind the sender's earlier uploads, and return the seconds until all have been
        sent.
        """
        if via is not None:
            there_s = self.upload_s(source, via.station, size_bytes)
            return there_s + self.upload_s(via.station, target, size_bytes)
        return self._leave(self.path(source, target), size_bytes)

    def _leave(self, path: Path, size_bytes: int) -> float:
        uplink = path.uplink
        if uplink is None:
            return size_bytes / path.upload_bytes_s
        now_s = self.world.now_s
        begin_s = uplink.free_s if uplink.free_s > now_s else now_s
        uplink.free_s = begin_s + (size_bytes + PACKET_BYTES) / path.upload_bytes_s
        return uplink.free_s - now_s

    def random_share(self) -> float:
        """Return a random number in [0, 1) from the network's random stream."""
        return self._rng.random()

    # -- sites and relays -----------------------------------------------------------------------------------

    def build_home(self, nat: Nat, line: Line = HOME) -> Home:
        """Create an empty site behind a NAT router of the given type."""
        self._homes_built += 1
        return Home(self._homes_built, nat, line)

    def move_in(self, home: Home, station: Station) -> tuple[str, str]:
        """Move a host behind the site's router, and return its private and public addresses.

        The public address is "" behind a symmetric router.
        """
        self.move_out(station)
        inner, outer = home.move_in(station.name)
        self._homes[station.name] = home
        self._inside[inner] = home
        for address in filter(None, (inner, outer)):
            self.plug_in(address, station)
        self.changed()
        return inner, outer

    def move_out(self, station: Station) -> None:
        """Remove a host from its site, if it is in one, and release its addresses there."""
        home = self._homes.pop(station.name, None)
        if home is not None:
            for address in filter(None, home.move_out(station.name)):
                self.unplug(address)
            self.changed()

    def home_of(self, station: Station) -> Home | None:
        """Return the host's site, or None if the host is not behind NAT."""
        return self._homes.get(station.name)

    def knocks_in(self, source: Station, target: Station, address: str) -> bool:
        """Send an unsolicited packet to `target` at `address`, and return whether NAT lets it through.

        Fault rules are not considered. Even if it is rejected, the packet opens the sender's router for a
        response.
        """
        here, there, inside = self.home_of(source), self.home_of(target), self._inside.get(address)
        if inside is not None:
            return here is inside
        if here is not None:
            here.sent(source.name, target.name, self.world.now_s)
        if there is None:
            return True
        known = here is None or here.nat is not Nat.SYMMETRIC
        return here is not there and there.lets_in(target.name, source.name, known, self.world.now_s)

    def meets(self, one: Station, other: Station) -> bool:
        """Return whether the hosts' NAT types let them connect by dialing each other simultaneously.

        Fault rules are not considered.
        """
        homes = [home for station in (one, other) if (home := self.home_of(station)) is not None]
        if len(homes) < 2 or homes[0] is homes[1] or any(home.nat is Nat.FORWARDING for home in homes):
            return True
        return all(home.nat is Nat.KEEPING for home in homes)

    def seen_at(self, source: Station, by: Station) -> str:
        """Return the source address that the host `by` sees on packets from `source`."""
        home = self.home_of(source)
        if home is None:
            return source.address
        if self.home_of(by) is home:
            return home.inner[source.name]
        return home.outer.get(source.name) or home.draw_address()

    def open_relay(self, url: str, station: Station, admits: Callable[[NodeId], bool]) -> Relay:
        """Start and return a relay at `url` on the given host.

        It serves the nodes for which `admits` returns True.
        """
        self.relays[url] = relay = Relay(url, station, admits)
        return relay

    def close_relay(self, relay: Relay) -> None:
        """Stop a relay. Links that go through it receive nothing from now on."""
        if self.relays.get(relay.url) is relay:
            del self.relays[relay.url]
        relay.runs = False
        self.changed()

    # -- links ----------------------------------------------------------------------------------------------

    def register(self, link: Link) -> None:
        """Register a link, so that `notify_changed` rechecks it."""
        self._serial += 1
        self._links[self._serial] = link

    def count(self, size_bytes: int, datagram: bool) -> None:
        """Add one frame or datagram to the traffic counters."""
        self.bytes += size_bytes
        if datagram:
            self.datagrams += 1
        else:
            self.frames += 1


# -- links ----------------------------------------------------------------------------------------------------


class LinkListener(Protocol):
    """The callbacks through which links report to their node process."""

    def link_opened(self, peer: NodeId, addresses: tuple[str, ...]) -> None: ...
    def link_closed(self, peer: NodeId, reason: str) -> None: ...
    def frame_received(self, peer: NodeId, frame: bytes) -> None: ...
    def dial_slow(self, peer: NodeId) -> None: ...
    def peer_found(self, peer: NodeId, address: str) -> None: ...


@dataclass(slots=True, eq=False)
class End:
    """One end of a link. `last_arrival_s` is when the last in-order frame in flight to this end will
    arrive.
    """

    links: SimLinks
    up: bool = False
    coming_s: float = 0.0
    numbered: int = 0
    held: list[tuple[int, bytes]] = field(default_factory=list)  # Waiting for the path to this end to open.
    held_since_s: float = 0.0
    silent: int = 0  # Incremented at each change; odd while this end receives nothing.
    used_s: float = 0.0


class Link:
    """A simulated connection between two node processes.

    `pending` is True until the dialer receives the handshake response. `via` is the relay, or None for a
    direct link.
    """

    def __init__(
        self, network: Network, dialler: SimLinks, answerer: SimLinks, via: Relay | None = None
    ) -> None:
        self.via = via
        self._network = network
        self._world = network.world
        self.pending = True
        self.ends = (End(dialler), End(answerer))
        network.register(self)

    @property
    def over(self) -> bool:
        return not (self.pending or self.ends[0].up or self.ends[1].up)

    def end_of(self, links: SimLinks) -> End:
        return self.ends[0] if self.ends[0].links is links else self.ends[1]

    def other(self, end: End) -> End:
        return self.ends[1] if end is self.ends[0] else self.ends[0]

    # -- packets --------------------------------------------------------------------------------------------

    def send(self, source: End, frame: bytes, message: Message, *, datagram: bool) -> None:
        """Send a frame or datagram from the `source` end to the other end, subject to the network's rules."""
        network, ends = self._network, self.ends
        target = ends[1] if source is ends[0] else ends[0]
        one, other = source.links.station, target.links.station
        source.used_s = self._world.now_s
        network.count(len(frame), datagram)
        verdict = PASS
        if network.judges:
            verdict = network.judge(Parcel(one.name, other.name, message, len(frame), datagram))
        for _ in range(verdict.copies):
            if datagram:
                delay_s = network.datagram_s(one, other, len(frame), self.via)
                if delay_s is not None:
                    self._world.after(delay_s + verdict.delay_s, self._arrive, target, frame, -1)
                continue
            target.numbered += 1
            if target.held or not network.is_open(one, other, self.via):
                self._hold(target, frame, target.numbered)
                self._acknowledge(target)
            else:
                self._deliver(target, frame, target.numbered, verdict)

    def _deliver(self, target: End, frame: bytes, number: int, verdict: Verdict = PASS) -> None:
        source, station = self.other(target).links.station, target.links.station
        delay_s = self._network.frame_s(source, station, len(frame), self.via) + verdict.delay_s
        arrives_s = self._world.now_s + delay_s
        if verdict.in_order:
            arrives_s = target.coming_s = max(target.coming_s, arrives_s)
        self._world.at(arrives_s, self._arrive, target, frame, number)

    def _hold(self, target: End, frame: bytes, number: int) -> None:
        if not target.held:
            target.held_since_s = self._world.now_s
        if len(target.held) < FRAMES_WAITING_MAX:
            target.held.append((number, frame))

    def _arrive(self, target: End, frame: bytes, number: int) -> None:
        if not target.up or not target.links.alive:
            return
        if not target.links.station.awake:
            if number >= 0:
                self._hold(target, frame, number)
            return
        target.used_s = self._world.now_s
        if number < 0:
            self._acknowledge(target)
        target.links.arrived(self, frame)

    def _acknowledge(self, target: End) -> None:
        """Retransmit blocked frames once a newer packet has been acknowledged (RFC 9002, section 6.1)."""
        source, waiting_bytes = self.other(target), sum(len(frame) for _, frame in target.held)
        if 0 < waiting_bytes <= WINDOW_BYTES and self.hears(target) and self.hears(source):
            way_s = self._network.reliable_delay_s(source.links.station, target.links.station, self.via)
            self._world.after(2 * way_s, self._release, target)

    def close(self, source: End, reason: str) -> None:
        """Close the link at the `source` end.

        The other end is notified after the frames in flight arrive. If the path is blocked, it times out
        instead.
        """
        source.up = False
        target = self.other(source)
        one, other = source.links.station, target.links.station
        if target.up and self._network.is_open(one, other, self.via):
            delay_s = self._network.reliable_delay_s(one, other, self.via)
            target.coming_s = max(target.coming_s, self._world.now_s + delay_s)
            self._world.at(target.coming_s, self._end, target, reason)
        else:
            self.review()

    def _end(self, target: End, reason: str) -> None:
        if target.up:
            target.up = False
            target.links.ended(self, reason)

    # -- connectivity and idle timeout ----------------------------------------------------------------------

    def hears(self, end: End) -> bool:
        """Return whether packets from the other end can reach `end` now."""
        source = self.other(end)
        speaks = (source.up or self.pending) and source.links.alive
        return speaks and self._network.is_open(source.links.station, end.links.station, self.via)

    def go_direct(self) -> None:
        """Switch a relayed link to a direct path if hole punching between its hosts is possible."""
        one, other = (end.links.station for end in self.ends)
        if not self.over and self._network.meets(one, other) and self._network.connected(one, other):
            self.via = None
            self.review()

    def seen_at(self, by: SimLinks) -> str:
        """Return the address of the other end as the process `by` sees it, or the relay's address if
        relayed.
        """
        if self.via is not None:
            return RELAY_PREFIX + self.via.url
        return self._network.seen_at(self.other(self.end_of(by)).links.station, by.station)

    def review(self) -> None:
        """Start or cancel each end's idle timeout, and resend blocked frames if their path has opened."""
        for end in self.ends:
            if not end.up:
                continue
            silent = not self.hears(end)
            if silent and not end.silent % 2:
                end.silent += 1
                self._world.after(IDLE_TIMEOUT_S, self._time_out, end, end.silent)
            elif not silent and end.silent % 2:
                end.silent += 1
            if end.held and not silent:
                # Retransmissions back off during a partition, so a longer partition is followed by a longer
                # delay.
                gap_s = self._world.now_s - end.held_since_s
                self._world.after(gap_s * self._network.random_share(), self._release, end)

    def _release(self, end: End) -> None:
        if end.up and end.held and self.hears(end):
            held, end.held = sorted(end.held), []
            for number, frame in held:
                self._deliver(end, frame, number)

    def _time_out(self, end: End, silent: int) -> None:
        if not end.up or end.silent != silent or not end.links.alive:
            return
        if not end.links.station.awake:
            # The idle timer does not run while the host is suspended.
            self._world.after(IDLE_TIMEOUT_S, self._time_out, end, silent)
            return
        self._end(end, "timed out")
        self.review()


@dataclass(slots=True, eq=False)
class Dialling:
    """A connection attempt in progress, with the callbacks that wait for its result."""

    waiters: list[Callable[[bool], None]] = field(default_factory=list)
    over: bool = False


@dataclass(slots=True, eq=False)
class Peer:
    """What a process knows about one peer: its addresses, its link, and the messages waiting for a link."""

    addresses: tuple[str, ...] = ()
    accepted: bool = False
    link: Link | None = None
    dialling: Dialling | None = None
    failed_s: float = float("-inf")
    frames: list[tuple[bytes, Message]] = field(default_factory=list)
    datagrams: list[tuple[bytes, Message]] = field(default_factory=list)


class SimLinks:
    """All links of one simulated node process. Each process start creates a new instance."""

    def __init__(
        self, world: World, network: Network, node: NodeId, station: Station, listener: LinkListener
    ) -> None:
        self.alive = True
        self.node = node
        self.station = station
        self.dropped = 0
        self.seen_at: Callable[[str], None] | None = None
        """Called with each address at which an accepted peer sees this host."""
        self._world = world
        self._network = network
        self._listener = listener
        self._peers: dict[NodeId, Peer] = {}

    # -- effects of the core --------------------------------------------------------------------------------

    def send(self, peer: NodeId, frame: bytes, message: Message, *, datagram: bool) -> None:
        """Send a frame to a peer, or queue it and dial if there is no link.

        Frames to unknown peers are dropped.
        """
        known = self._peers.get(peer)
        if known is None:
            self.dropped += 1
        elif known.link is not None:
            known.link.send(known.link.end_of(self), frame, message, datagram=datagram)
        elif datagram:
            del known.datagrams[: 1 - DATAGRAMS_WAITING_MAX]
            known.datagrams.append((frame, message))
            self._dial_for_waiting(peer, known)
        elif len(known.frames) < FRAMES_WAITING_MAX:
            known.frames.append((frame, message))
            self._dial_for_waiting(peer, known)
        else:
            self.dropped += 1

    def note_addresses(self, peer: NodeId, addresses: tuple[str, ...]) -> None:
        """Add addresses at which to dial `peer`, ahead of those already known."""
        if peer != self.node:
            known = self._peers.setdefault(peer, Peer())
            known.addresses = tuple(dict.fromkeys(addresses + known.addresses))[:ADDRESSES_MAX]

    def dial(self, peer: NodeId, addresses: tuple[str, ...], done: Callable[[bool], None]) -> None:
        """Connect to `peer` at these and all known addresses.

        `done` is called within `DIAL_TIMEOUT_S` with whether a link is up.
        """
        self.note_addresses(peer, addresses)
        known = self._peers.get(peer)
        if known is None:
            done(False)
        elif known.link is not None:
            done(True)
        else:
            self._start_dial(peer, known).waiters.append(done)

    def tell_found(self, peer: NodeId, address: str) -> None:
        """Tell the node process that a peer was discovered on its LAN."""
        self._listener.peer_found(peer, address)

    def accept(self, peer: NodeId) -> None:
        """Mark a peer as accepted by the core, so that its link is not closed after `ACCEPT_TIMEOUT_S`."""
        known = self._peers.setdefault(peer, Peer())
        known.accepted = True
        if known.link is not None:
            self._hear_own_address(known.link)

    def _hear_own_address(self, link: Link) -> None:
        """Learn the address at which an accepted peer sees this node."""
        other = link.other(link.end_of(self)).links.station
        if self.seen_at is not None and link.via is None:
            self.seen_at(self._network.seen_at(self.station, other))

    def close_link(self, peer: NodeId, reason: str) -> None:
        """Close the link to `peer`, or abort the dial in progress."""
        known = self._peers.get(peer)
        if known is None:
            return
        if known.dialling is not None:
            self._conclude(known, known.dialling, up=False)
        link, known.link = known.link, None
        if link is None:
            self._drop_waiting(known)
        else:
            link.close(link.end_of(self), reason)
            self._listener.link_closed(peer, reason)

    def close_idle(self, keep: Collection[NodeId]) -> None:
        """Close the links that were unused for `LINK_IDLE_S` seconds, except those to the peers in `keep`."""
        for peer, known in list(self._peers.items()):
            unused_since_s = self._world.now_s - LINK_IDLE_S
            if (
                known.link is not None
                and known.link.end_of(self).used_s < unused_since_s
                and peer not in keep
            ):
                self.close_link(peer, "idle")

    def close_all(self, reason: str) -> None:
        """Close every link and notify the peers, as on a graceful shutdown or a restart of the core."""
        for peer in list(self._peers):
            self.close_link(peer, reason)

    def die(self) -> None:
        """Mark the process as dead without notifying its peers."""
        self.alive = False

    def link_to(self, peer: NodeId) -> Link | None:
        """Return the open link to `peer`, or None."""
        known = self._peers.get(peer)
        return None if known is None else known.link

    def peers(self) -> tuple[NodeId, ...]:
        """Return the peers to which a link is open."""
        return tuple(peer for peer, known in self._peers.items() if known.link is not None)

    # -- dialing --------------------------------------------------------------------------------------------

    def _dial_for_waiting(self, peer: NodeId, known: Peer) -> None:
        if known.dialling is not None:
            return
        if not known.addresses or self._world.now_s < known.failed_s + REDIAL_PAUSE_S:
            self._drop_waiting(known)
        else:
            self._start_dial(peer, known)

    def _drop_waiting(self, known: Peer) -> None:
        self.dropped += len(known.frames) + len(known.datagrams)
        known.frames.clear()
        known.datagrams.clear()

    def _start_dial(self, peer: NodeId, known: Peer) -> Dialling:
        if known.dialling is None:
            dialling = known.dialling = Dialling()
            for pause_s in KNOCKS_S:
                self._world.after(pause_s, self._knock, peer, known, dialling)
            self._world.after(SLOW_DIAL_S, self._slow, peer, dialling)
            self._world.after(DIAL_TIMEOUT_S, self._conclude, known, dialling)
        return known.dialling

    def _slow(self, peer: NodeId, dialling: Dialling) -> None:
        if self.alive and not dialling.over:
            self._listener.dial_slow(peer)

    def _knock(self, peer: NodeId, known: Peer, dialling: Dialling) -> None:
        if dialling.over or not self.alive:
            return
        for address in known.addresses:
            if address.startswith(RELAY_PREFIX):
                if self._knock_at_relay(peer, address.removeprefix(RELAY_PREFIX), dialling):
                    return
                continue
            station = self._network.at(address)
            if station is None or station.links is None or station.links.node != peer:
                continue
            gets_in = self._network.knocks_in(self.station, station, address)
            if gets_in and self._say_hello(station, dialling, None):
                return

    def _knock_at_relay(self, peer: NodeId, url: str, dialling: Dialling) -> bool:
        relay = self._network.relays.get(url)
        guest = None if relay is None else relay.guests.get(peer)
        if relay is None or guest is None or not relay.admits(self.node):
            return False
        return (
            guest.links is not None and guest.links.node == peer and self._say_hello(guest, dialling, relay)
        )

    def _say_hello(self, station: Station, dialling: Dialling, via: Relay | None) -> bool:
        network, here, links = self._network, self.station, station.links
        lost = network.is_lost(here, station, via) or network.is_lost(station, here, via)
        if links is None or lost:
            return False
        if not (network.is_open(here, station, via) and network.is_open(station, here, via)):
            return False
        delay_s = sum(network.delay_s(here, station, via) for _ in range(3))
        self._world.after(delay_s, links.answer, self, dialling, via)
        return True

    def answer(self, dialler: SimLinks, dialling: Dialling, via: Relay | None) -> None:
        """Accept an incoming dial with a new link, unless the dialer already has one or is about to
        get one.
        """
        if not self.alive or dialling.over or not self._network.is_open(dialler.station, self.station, via):
            return
        known = self._peers.setdefault(dialler.node, Peer())
        old = known.link
        if old is not None and old.other(old.end_of(self)).links is dialler:
            theirs = old.other(old.end_of(self))
            if theirs.up or old.pending:
                return
        link = Link(self._network, dialler, self, via)
        delay_s = self._network.reliable_delay_s(self.station, dialler.station, via)
        self._world.after(delay_s, dialler._granted, self.node, dialling, link)
        self._adopt(dialler.node, known, link)

    def _granted(self, peer: NodeId, dialling: Dialling, link: Link) -> None:
        link.pending = False
        known = self._peers.get(peer)
        theirs = link.other(link.ends[0])
        arrives = self._network.is_open(theirs.links.station, self.station, link.via)
        if known is None or not self.alive or dialling.over or not arrives or not theirs.up:
            link.review()
        else:
            self._adopt(peer, known, link)
            if link.via is not None:
                self._world.after(GO_DIRECT_AFTER_S, link.go_direct)

    def _adopt(self, peer: NodeId, known: Peer, link: Link) -> None:
        old, known.link = known.link, link
        end = link.end_of(self)
        end.up, end.used_s = True, self._world.now_s
        if old is not None:
            old.end_of(self).up = False
            self._listener.link_closed(peer, REPLACED)
        address = link.seen_at(self)
        self.note_addresses(peer, (address,))
        self._listener.link_opened(peer, (address,))
        if known.dialling is not None:
            self._conclude(known, known.dialling, up=True)
        while known.link is link and (known.frames or known.datagrams):
            datagram = not known.frames
            frame, message = (known.datagrams if datagram else known.frames).pop(0)
            link.send(end, frame, message, datagram=datagram)
        if known.accepted:
            self._hear_own_address(link)
        else:
            self._world.after(STRANGER_S, self._send_away, peer, known, link)
        link.review()

    def _send_away(self, peer: NodeId, known: Peer, link: Link) -> None:
        if self.alive and known.link is link and not known.accepted:
            self.close_link(peer, "not accepted in time")

    def _conclude(self, known: Peer, dialling: Dialling, up: bool = False) -> None:
        if dialling.over or not self.alive:
            return
        dialling.over = True
        known.dialling = None
        if not up and known.link is None:
            known.failed_s = self._world.now_s
            self._drop_waiting(known)
        for done in dialling.waiters:
            done(known.link is not None)

    # -- callbacks from links -------------------------------------------------------------------------------

    def arrived(self, link: Link, frame: bytes) -> None:
        """Pass a received frame to the node process, unless its link has been closed or replaced."""
        one, other = link.ends
        peer = other.links.node if one.links is self else one.links.node
        if self._peers[peer].link is link:
            self._network.delivered += 1
            self._listener.frame_received(peer, frame)

    def ended(self, link: Link, reason: str) -> None:
        """Handle a link that timed out or that the peer closed, and redial if messages are waiting."""
        peer = link.other(link.end_of(self)).links.node
        known = self._peers[peer]
        if known.link is link and self.alive:
            known.link = None
            self._listener.link_closed(peer, reason)
            if known.frames or known.datagrams:
                self._dial_for_waiting(peer, known)
