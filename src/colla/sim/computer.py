"""A simulated host: its clocks, disk, execution environments, network connection and node process.

`SimHost` is the simulator's counterpart of `node/daemon.py`. It starts the core from the disk's contents,
performs the core's effects, and posts the events that the daemon would post. Its public methods inject faults
such as a kill, a power loss, a suspend or a wiped disk.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

import msgspec

from colla.core.contract.bounds import Config
from colla.core.contract.effects import (
    AcceptPeer,
    Answer,
    CloseLink,
    Dial,
    Durable,
    Effect,
    FetchObject,
    ForgetObject,
    KeepLinks,
    LaunchReplica,
    NoteAddresses,
    Notice,
    Notify,
    Persist,
    Refusal,
    SeatEffect,
    Send,
    StopReplica,
    SurveyReplicas,
)
from colla.core.contract.events import (
    AddressesChanged,
    DialFailed,
    Dialled,
    DialSlow,
    EnvironmentsChanged,
    Event,
    LaunchFailed,
    LinkClosed,
    LinkOpened,
    MessageReceived,
    ObjectForgotten,
    ObjectStored,
    PeerFound,
    Request,
    Requested,
    StopRequested,
)
from colla.core.contract.views import Identity
from colla.core.members.admission import PASSING_CODES
from colla.core.members.requests import JoinGroup
from colla.core.node import Contribute, Core
from colla.core.services.keeping.requests import HandOverData
from colla.model.contribution import Contribution
from colla.model.ids import NodeId, ObjectId, ServiceId
from colla.sim.disk import Disk, Outcome
from colla.sim.environment import Environment
from colla.sim.network import HOME, RELAY_PREFIX, Home, Line, Nat, Network, Relay, SimLinks
from colla.sim.node_process import Process
from colla.sim.objects import Objects
from colla.sim.seats import Kept, Seats
from colla.sim.world import Clock, World

PRODUCT = Config()
"""The configuration that real nodes use."""
VERSION = "sim"
NOTICES_MAX = 256
ENVIRONMENTS_ATTACH_S = 0.1
"""How long execution environments take to attach after the node starts, in seconds."""
JOIN_AGAIN_S = 5.0
ROOM_CHECK_S = 2.0
CONTACT_S = 10.0
"""The pause before the configured peers are tried again, in seconds.

This and the two intervals above match the daemon's.
"""
LOOK_S = 2.0
RELAYS_MAX = 4
"""The most relays that a node uses at once. This and `RELAY_REFRESH_S` match the daemon's values."""
EXTERNAL_MAX = 4
"""The most public addresses, as observed by peers, that a host remembers. The oldest is dropped first."""


class Whereabouts:
    """Tracks a host's addresses and relays, like `reachability` and `relays` in `node/links`.

    A host behind NAT announces its private address, the public addresses that peers observed, and one relay.
    Peers at the same site discover each other as they would by zeroconf. A relay that the owner contributes
    runs as long as the node does and admits only group members.
    """

    def __init__(self, computer: Computer) -> None:
        self.home: Home | None = None
        self._computer = computer
        self._network = computer.network
        self._external: dict[str, None] = {}
        self._relay: Relay | None = None
        """The relay that runs on this host, if any."""
        self._used: dict[str, Relay] = {}

    def live_in(self, home: Home) -> None:
        """Move the host behind the NAT router of `site`, and tell the core its new addresses."""
        computer, network = self._computer, self._network
        self.home = home
        network.unplug(computer.address)
        inner, outer = network.move_in(home, computer)
        computer.address = outer or inner
        self._external.clear()
        self._tell()

    def move(self, address: str) -> None:
        """Move the host out of its site to a public `address`, and tell the core."""
        computer, network = self._computer, self._network
        network.unplug(computer.address)
        network.move_out(computer)
        self.home = None
        self._external.clear()
        computer.address = address
        network.plug_in(address, computer)
        self._tell()

    def addresses(self) -> tuple[str, ...]:
        """Return the addresses that the node announces to its peers."""
        computer, home = self._computer, self.home
        if home is None:
            return (computer.address,)
        told = (home.outer[computer.name],) if home.nat is Nat.FORWARDING else ()
        relayed = tuple(RELAY_PREFIX + url for url in list(self._used)[:1])
        return tuple(dict.fromkeys((*told, *self._external, home.inner[computer.name], *relayed)))

    def event(self) -> AddressesChanged:
        """Return the event that tells the core its addresses and whether it is directly reachable."""
        reachable = self.home is None or self.home.nat is Nat.FORWARDING
        return AddressesChanged(self.addresses(), reachable=reachable)

    def _tell(self) -> None:
        self._computer.post(self.event())

    def seen_at(self, address: str) -> None:
        """Record that a peer sees this host at `address`, and tell the core if the address is new."""
        home = self.home
        if home is None or address in self._external or address == home.inner[self._computer.name]:
            return
        if len(self._external) >= EXTERNAL_MAX:
            del self._external[next(iter(self._external))]
        self._external[address] = None
        self._tell()

    # -- process lifecycle ----------------------------------------------------------------------------------

    def began(self, process: Process) -> None:
        """Tell a new process its addresses, discover the peers on its LAN, and set up relays."""
        process.post(self.event())
        home = self.home
        if home is not None:
            for name in home.inner:
                other = self._network.at(home.inner[name])
                if other is not None and other is not self._computer and other.links is not None:
                    process.post(PeerFound(other.links.node, (home.inner[name],)))
                    other.links.tell_found(self._computer.node, home.inner[self._computer.name])
        self.contributes()
        self._look(process)

    def ended(self) -> None:
        """Close the host's own relay and leave all others, because the node process has ended."""
        if self._relay is not None:
            self._network.close_relay(self._relay)
            self._relay = None
        self._leave(dict(self._used))

    def contributes(self) -> None:
        """Start or stop the host's own relay to match its contribution settings."""
        computer = self._computer
        url = computer.settings.contribution.relay if computer.runs else ""
        if self._relay is not None and self._relay.url != url:
            self._network.close_relay(self._relay)
            self._relay = None
        if url and self._relay is None:
            self._relay = self._network.open_relay(
                url, computer, lambda node: computer.runs and computer.core.membership.node(node) is not None
            )

    def _leave(self, relays: dict[str, Relay]) -> None:
        for url, relay in relays.items():
            del self._used[url]
            relay.guests.pop(self._computer.node, None)

    def _look(self, process: Process) -> None:
        computer = self._computer
        if computer.process is not process:
            return
        computer.world.after(LOOK_S, self._look, process)
        if not (self._network.relays or self._used) or self.home is None or not computer.up:
            return
        before = list(self._used)
        self._leave({url: relay for url, relay in self._used.items() if not self._usable(relay)})
        for url in self._offered():
            relay = self._network.relays.get(url)
            if relay is not None and url not in self._used and self._usable(relay):
                self._used[url] = relay
                relay.guests[computer.node] = computer
        if list(self._used) != before:
            self._tell()

    def _usable(self, relay: Relay) -> bool:
        station, computer = relay.station, self._computer
        return relay.runs and relay.admits(computer.node) and self._network.connected(computer, station)

    def _offered(self) -> list[str]:
        presence = self._computer.core.presence
        entries = [presence.entry(node) for node in presence.present()]
        urls = [entry.announcement.contribution.relay for entry in entries if entry is not None]
        return sorted(dict.fromkeys(filter(None, urls)))[:RELAYS_MAX]


class Observer:
    """The base class of checkers and measurements that observe hosts. Every hook does nothing by default."""

    def will_step(self, computer: Computer, event: Event) -> None: ...
    def stepped(self, computer: Computer, event: Event, effects: list[Effect]) -> None: ...
    def performed(self, computer: Computer, effect: Effect) -> None: ...
    def seat_changed(
        self, computer: Computer, service: ServiceId, before: Kept, *, by_fault: bool
    ) -> None: ...


class Settings(msgspec.Struct):
    """The contents of a simulated node's settings file. They survive crashes and disk replacement."""

    identity: Identity
    contribution: Contribution
    peers: tuple[tuple[NodeId, tuple[str, ...]], ...] = ()
    join: JoinGroup | None = None


class Asked:
    """An API request submitted to a simulated node.

    Once `answered` is True, `result` holds the response. `refusal` is the response if it was an error, and
    otherwise None.
    """

    def __init__(self, request: Request) -> None:
        self.request = request
        self.answered = False
        self.result: Any = None

    @property
    def refusal(self) -> Refusal | None:
        return self.result if isinstance(self.result, Refusal) else None


class Computer:
    """A simulated machine that can run one node process, with methods to inject faults."""

    def __init__(
        self,
        world: World,
        network: Network,
        name: str,
        address: str,
        settings: Settings,
        find: Callable[[NodeId], Computer | None],
        observers: list[Observer],
        config: Config = PRODUCT,
        line: Line = HOME,
        clock: Clock | None = None,
    ) -> None:
        self.world = world
        self.network = network
        self.name = name
        self.address = address
        self.settings = settings
        self.node = settings.identity.node
        self.config = config
        self._line = line
        self.clock = clock if clock is not None else Clock(world)
        self.powered = True
        self.asleep = False
        self.starts = 0
        self.wiped = 0
        self.process: Process | None = None
        self.links: SimLinks | None = None
        self.notices: deque[tuple[float, Notice]] = deque(maxlen=NOTICES_MAX)
        self.disk = Disk(world, world.random(f"disk/{name}"))
        self.seats = Seats(self, find)
        tell = partial(self.seats.after_last_cut, self.post)
        self.environment = Environment(world, world.random(f"environment/{name}"), tell)
        self.objects = Objects(world, network, self.disk, self, find, self.post)
        self.whereabouts = Whereabouts(self)
        self.observers = observers
        self._asked: dict[int, Asked] = {}
        self._requests = 0
        network.plug_in(address, self)

    # -- state ----------------------------------------------------------------------------------------------

    @property
    def line(self) -> Line:
        """The delay, loss and bandwidth of the host's connection.

        Inside a site, the site's profile applies instead.
        """
        return self._line

    @line.setter
    def line(self, line: Line) -> None:
        self._line = line
        self.network.changed()

    @property
    def awake(self) -> bool:
        return self.powered and not self.asleep

    @property
    def runs(self) -> bool:
        """Whether the node process exists, even if it is stalled or suspended."""
        return self.process is not None

    @property
    def up(self) -> bool:
        """Whether the node process exists and is neither stalled nor suspended."""
        return self.process is not None and not self.process.still and self.awake

    @property
    def core(self) -> Core:
        """The core of the running node process. Raises `LookupError` if no process is running."""
        if self.process is None:
            raise LookupError(f"no node runs on {self.name}")
        return self.process.core

    @property
    def gives(self) -> Contribution:
        """The resources that the owner contributes, limited by the owner's role in the group.

        Raises `LookupError` if no node process is running.
        """
        role = self.core.membership.role_of(self.node)
        return self.settings.contribution if role is None else role.lets_give(self.settings.contribution)

    def serves(self, service: ServiceId) -> bool:
        """Return whether a replica of the service on this host can answer requests now."""
        return self.awake and any(replica.serves for replica in self.environment.of(service))

    # -- lifecycle and faults -------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the node process as `colla up` does, first powering on or resuming the host if necessary."""
        self.resume()
        if self.process is not None:
            return
        if not self.powered:
            self.powered = True
            self.clock.reboot()
        self.starts += 1
        self.links = SimLinks(self.world, self.network, self.node, self, self)
        self.links.seen_at = self.whereabouts.seen_at
        rng = self.world.random(f"process/{self.name}/{self.starts}")
        process = self.process = Process(self.world, self.clock, rng, self)
        self.network.changed()
        process.start()
        self._told_after_start(process)

    def _told_after_start(self, process: Process) -> None:
        """Post the events that the daemon posts to a newly started core."""
        self._meet_contacts(process)
        self.whereabouts.began(process)
        self.world.after(ENVIRONMENTS_ATTACH_S, self._tell_environments)
        if self.settings.join is not None:
            self.ask(self.settings.join)

    def _meet_contacts(self, process: Process) -> None:
        """Post the peers from the settings, and repeat until the node has records that prove its
        membership.
        """
        for node, addresses in self.settings.peers:
            process.post(PeerFound(node, addresses))
        if self.process is process and self.settings.peers and not process.core.joined:
            self.world.after(CONTACT_S, self._meet_contacts, process)

    def kill(self) -> None:
        """Kill the node process as SIGKILL would. Replicas keep running, and unflushed writes may be lost."""
        if self.process is None or self.links is None:
            return
        self.process.die()
        self.links.die()
        self.disk.crash()
        self.objects.crash()
        self.seats.crash()
        self.process = self.links = None
        self.whereabouts.ended()
        for asked in list(self._asked.values()):
            asked.answered, asked.result = True, Refusal("killed", "The node died.")
        self._asked.clear()
        self.network.changed()

    def power_off(self) -> None:
        """Cut the power: the node process and all replicas end at once, and no peer is notified."""
        self.kill()
        if self.disk.crash(power=True):
            # The disk lost flushed writes, which to the group is the same as restoring an older disk.
            self.wiped += 1
        self.environment.power_off()
        self.seats.programs.clear()
        self.powered = self.asleep = False
        self.network.changed()

    def stop(self, keep_replicas: bool = False) -> None:
        """Begin a graceful shutdown: hand off volumes, notify peers, and exit `goodbye_s` seconds later.

        With `keep_replicas`, replicas keep running and volumes are not handed off.
        """
        if self.process is not None:
            handed = (
                self.ask(HandOverData())
                if self.up and self.core.keeping.keepers and not keep_replicas
                else None
            )
            self._goodbye(self.process, keep_replicas, handed, self.config.keeping.hand_over_s)

    def _goodbye(self, process: Process, keep_replicas: bool, handed: Asked | None, left_s: float) -> None:
        if handed is not None and not handed.answered and left_s > 0:
            self.world.after(0.05, self._goodbye, process, keep_replicas, handed, left_s - 0.05)
        elif self.process is process:
            process.post(StopRequested())
            self.world.after(self.config.goodbye_s, self._stopped, process, keep_replicas)

    def _stopped(self, process: Process, keep_replicas: bool) -> None:
        if self.process is process and self.links is not None:
            self.links.close_all("the node has stopped")
            self.kill()
            if not keep_replicas:
                self.environment.power_off()
                self.seats.programs.clear()

    def stall(self, seconds: float) -> None:
        """Pause the node process for `seconds`, as CPU starvation would. Incoming packets are queued."""
        if self.process is not None:
            self.process.stand_still()
            self.world.after(seconds, self.process.go_on)

    def suspend(self) -> None:
        """Suspend the host like a closed laptop: the node pauses and no packets arrive, but clocks keep
        running.
        """
        if not self.asleep:
            self.asleep = True
            if self.process is not None:
                self.process.stand_still()
            self.network.changed()

    def resume(self) -> None:
        """Wake the host if it is suspended."""
        if self.asleep:
            self.asleep = False
            self.network.changed()
            if self.process is not None:
                self.process.go_on()

    def wipe(self) -> None:
        """Power off the host and replace its disk with an empty one.

        The settings and the node key are kept.
        """
        self.restore_disk(Durable({}, {}), {})

    def restore_disk(
        self, durable: Durable, objects: dict[ObjectId, int], seats: dict[ServiceId, Kept] | None = None
    ) -> None:
        """Power off the host and replace its disk with the given contents, as if restoring a backup.

        Args:
            durable: The records and local entries.
            objects: The size in bytes of each stored object.
            volumes: The state of each service's volume replica.
        """
        self.power_off()
        self.wiped += 1
        self.disk.restore(durable)
        self.seats.restore(seats or {})
        self.objects.wipe()
        for object_id, size_bytes in objects.items():
            self.objects.put(object_id, size_bytes)

    def live_in(self, home: Home) -> None:
        """Move the host behind the NAT router of `site`.

        Open links survive, as with QUIC connection migration.
        """
        self.whereabouts.live_in(home)

    def move(self, address: str) -> None:
        """Move the host out of its site, if it is in one, to a public `address`."""
        self.whereabouts.move(address)

    # -- requests from the owner and from programs ----------------------------------------------------------

    def ask(self, request: Request) -> Asked:
        """Submit an API request to the core without waiting, and return a handle that will hold the
        response.
        """
        asked = Asked(request)
        if self.process is None:
            asked.answered, asked.result = True, Refusal("not_running", "No node runs here.")
            return asked
        self._requests += 1
        self._asked[self._requests] = asked
        self.post(Requested(self._requests, request))
        return asked

    def contribute(self, contribution: Contribution) -> Asked:
        """Change the host's contribution in its settings, core and environments, and return the pending
        request.
        """
        self.settings.contribution = contribution
        self.whereabouts.contributes()
        asked = self.ask(Contribute(contribution))
        self.world.after(ENVIRONMENTS_ATTACH_S, self._tell_environments)
        return asked

    def put_object(self, object_id: ObjectId, size_bytes: int) -> None:
        """Store an object on this host, as if its owner had uploaded it, and tell the core."""
        self.objects.put(object_id, size_bytes)
        self.post(ObjectStored(object_id, size_bytes))

    def seat_changed(self, service: ServiceId, before: Kept, *, by_fault: bool) -> None:
        for observer in self.observers:
            observer.seat_changed(self, service, before, by_fault=by_fault)

    def post(self, event: Event) -> None:
        """Deliver an event to the core, or drop it if no node process is running."""
        if self.process is not None:
            self.process.post(event)

    def detach_environments(self, seconds: float) -> None:
        """Simulate a crash of the environment programs, which reattach after `seconds`.

        Replicas keep running.
        """
        self.environment.attached = False
        self._tell_environments()
        self.world.after(seconds, self._attach_environments)

    def _attach_environments(self) -> None:
        self.environment.attached = True
        self._tell_environments()

    def _tell_environments(self) -> None:
        self.post(EnvironmentsChanged(self._kinds()))

    def _kinds(self) -> tuple[str, ...]:
        return tuple(sorted(self.settings.contribution.environments)) if self.environment.attached else ()

    # -- ProcessHost ----------------------------------------------------------------------------------------

    def make_core(self) -> Core:
        rng = Random(f"{self.world.seed}/agents/{self.name}/{self.starts}/{self.world.now_s}")
        core = Core(
            self.settings.identity,
            self.config,
            rng,
            self.disk.load(),
            self.objects.held(),
            self.settings.contribution,
            (),
            VERSION,
            self.objects.remnants(),
            disk_full=self.runs and self.disk.room_bytes is not None,
            start_before=self.core.outbox.start_number if self.runs else 0,
        )
        if core.own.disk_full:
            self.world.after(ROOM_CHECK_S, self._watch_room, core)
        # Nodes with the same membership records share the resolved result, which saves CPU time.
        core.membership.rosters = self.world.rosters
        return core

    def _watch_room(self, reading: Core) -> None:
        """Restart a read-only core once the disk has free space again, as the daemon does."""
        if self.process is None or self.core is not reading:
            return
        if self.up and self.disk.room_bytes is None:
            self.process.restart("the disk has room again", pause=False)
        else:
            self.world.after(ROOM_CHECK_S, self._watch_room, reading)

    def persist(self, effect: Persist, done: Callable[[Outcome], None]) -> None:
        for observer in self.observers:
            observer.performed(self, effect)
        names = b",".join(str(type(write).__name__).encode() for write in effect.writes)
        self.world.trace.record(self.world.now_s, b"p", self.node, names)
        self.disk.persist(effect, done)

    def will_step(self, event: Event) -> None:
        for observer in self.observers:
            observer.will_step(self, event)

    def stepped(self, event: Event, effects: list[Effect]) -> None:
        for observer in self.observers:
            observer.stepped(self, event, effects)

    def restarted(self, why: str) -> None:
        """Fail pending requests, close all links, and tell the new core its addresses and environments."""
        for asked in list(self._asked.values()):
            asked.answered, asked.result = True, Refusal("disk_failed", why)
        self._asked.clear()
        if self.links is not None:
            self.links.close_all("the node starts again")
        self.post(self.whereabouts.event())
        self.post(EnvironmentsChanged(self._kinds()))

    def perform(self, effect: Effect) -> None:
        for observer in self.observers:
            observer.performed(self, effect)
        links, process = self.links, self.process
        if links is None or process is None:
            return
        match effect:
            case Send(to=to, message=message, datagram=datagram, proof=proof):
                frame = process.core.codec.frame(message, proof)
                self.world.trace.record(self.world.now_s, b"s", self.node, to, frame)
                links.send(to, frame, message, datagram=datagram)
            case AcceptPeer(peer=peer):
                links.accept(peer)
            case CloseLink(peer=peer, reason=reason):
                links.close_link(peer, reason)
            case NoteAddresses(node=node, addresses=addresses):
                links.note_addresses(node, addresses)
            case KeepLinks(nodes=nodes):
                links.close_idle(nodes)
            case Answer(id=request, result=result):
                self._answered(request, result)
            case Notify(notice=notice):
                self.world.trace.record(self.world.now_s, b"n", self.node, notice.kind.encode())
                self.notices.append((self.world.now_s, notice))
            case Dial(id=request, node=node, addresses=addresses):
                self._dial(process, request, node, addresses)
            case _:
                self._long(process, effect)

    def _long(self, process: Process, effect: Effect) -> None:
        self.world.trace.record(self.world.now_s, b"l", self.node, type(effect).__name__.encode())
        match effect:
            case SeatEffect(service=service):
                self.seats.of(service).perform(effect)
            case LaunchReplica() if effect.specification.keeps is not None and not self.seats.lay(effect):
                process.post(LaunchFailed(effect.id, effect.replica, "this computer does not hold the pen"))
            case LaunchReplica():
                has_object = self.objects.read(effect.specification.object)
                self.environment.launch(effect, has_object, process.post)
            case StopReplica():
                self.environment.stop(effect, partial(self.seats.after_last_cut, process.post))
            case SurveyReplicas():
                self.environment.survey(effect, process.post)
            case FetchObject():
                self.objects.fetch(effect, process.post)
            case ForgetObject(id=request, object=object_id):
                self.objects.forget(object_id)
                process.post(ObjectForgotten(request, object_id))
            case _:
                raise TypeError(f"no performer for {effect!r}")

    def _dial(self, process: Process, request: int, node: NodeId, addresses: tuple[str, ...]) -> None:
        def done(up: bool) -> None:
            outcome = Dialled(request, node) if up else DialFailed(request, node, "nobody answered in time")
            process.post(outcome)

        if self.links is not None:
            self.links.dial(node, addresses, done)

    def _answered(self, request: int, result: Any) -> None:
        asked = self._asked.pop(request, None)
        if asked is not None:
            asked.answered, asked.result = True, result
            if asked.request is self.settings.join:
                self._join_answered(asked)

    def _join_answered(self, asked: Asked) -> None:
        """Retry a join that failed with a temporary error, as the daemon does."""
        if asked.refusal is None:
            self.settings.join = None
        elif asked.refusal.code in PASSING_CODES:
            self.world.after(JOIN_AGAIN_S, self._join_again, self.process)

    def _join_again(self, process: Process | None) -> None:
        if process is not None and self.process is process and self.settings.join is not None:
            self.ask(self.settings.join)

    # -- SimLinkListener ------------------------------------------------------------------------------------

    def link_opened(self, peer: NodeId, addresses: tuple[str, ...]) -> None:
        self.post(LinkOpened(peer, addresses))

    def link_closed(self, peer: NodeId, reason: str) -> None:
        self.post(LinkClosed(peer, reason))

    def dial_slow(self, peer: NodeId) -> None:
        self.post(DialSlow(peer))

    def peer_found(self, peer: NodeId, address: str) -> None:
        self.post(PeerFound(peer, (address,)))

    def frame_received(self, peer: NodeId, frame: bytes) -> None:
        # All simulated nodes run the same version, so an undecodable frame is a bug and must end the
        # simulation.
        if self.process is not None:
            self.process.post(MessageReceived(peer, *self.process.core.codec.open(frame)))
