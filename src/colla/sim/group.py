"""A simulated group of nodes, with helpers to join hosts, deploy services and inject faults.

    group = SimGroup(seed=3, election=Election.HASHING)
    group.grow(5)
    web = group.deploy("web", replicas=3)
    group.crash(group.get_master(web))
    group.run_until(lambda: group.count_serving(web) == 3, within_s=8)

`grow` runs the real join protocol. `populate_group` skips it by writing the membership records directly to
the disks, which is fast for any group size. Hosts are named `n0`, `n1`, ... in order of creation. All times
are virtual seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NoReturn

import msgspec

from colla.core.contract.bounds import Config
from colla.core.contract.effects import Effect, StoreRecord, Write
from colla.core.contract.events import Event, Request
from colla.core.contract.views import Election, Identity
from colla.core.members.facts import Admitted, Body, Ticket, key_of, sign_claim
from colla.core.members.founding import found
from colla.core.members.requests import InvitePerson, JoinGroup, TicketIssued
from colla.core.members.tickets import read_ticket
from colla.core.objects.requests import ObjectPlaced, PlaceObject
from colla.core.records.book import OwnLog, slot_of
from colla.core.services.requests import CreateService, EliminateService, SetActive, SetReplicas, Written
from colla.model.contribution import AgentKind, Contribution, gives_all
from colla.model.ids import GroupId, LogId, MemberId, NodeId, ObjectId, ServiceId, digest
from colla.model.keys import SecretKey
from colla.model.location import NO_BALLOT
from colla.model.record import TOPIC_MEMBERSHIP, Log, Payload, Stamp, encode_body, parse_record, sign_record
from colla.model.service import Keeps, SignedSpecification
from colla.sim.computer import PRODUCT, Asked, Computer, Observer, Settings
from colla.sim.network import HOME, Home, Line, Network, OneWay, Partition, Rule
from colla.sim.world import Clock, World

KIND = "static"
"""The execution environment that all simulated services use."""
OBJECT_BYTES = 200_000
ANSWER_WITHIN_S = 40.0
STORY_LINE_CHARS_MAX = 240
DRIFT_PPM_MAX = 50.0
WALL_ERROR_S_MAX = 2.0
TICKET_EXPIRY_S = 7 * 24 * 3600.0
PEERS_KNOWN = 4
"""The number of peers whose addresses `populate_group` gives each host. It learns the others from them."""
GIVES = gives_all(cpus=4.0, memory_bytes=8 << 30, disk_bytes=10 << 30, environments=(KIND,))


class Failed(AssertionError):
    """A simulation did not reach the expected state. The message includes the seed and the replay command."""


class Person(msgspec.Struct, frozen=True):
    """A member of a simulated group, with the member's secret key."""

    name: str
    secret: SecretKey

    @property
    def id(self) -> MemberId:
        return MemberId(self.secret.public)


class CrashAtEffect(Observer):
    """An observer that crashes a node between two effects (see `SimGroup.crash_at_effect`).

    `host` is the host that crashed, or None until the crash has happened.
    """

    def __init__(
        self, number: int, power: bool, begin: Callable[[Event], bool], effect: Callable[[Effect], bool]
    ) -> None:
        self.computer: Computer | None = None
        self._chosen: Computer | None = None
        self._left = number
        self._power = power
        self._begin = begin
        self._effect = effect

    def will_step(self, computer: Computer, event: Event) -> None:
        if self._chosen is None and self._begin(event):
            self._choose(computer)

    def stepped(self, computer: Computer, event: Event, effects: list[Effect]) -> None:
        if self._chosen is None and any(map(self._effect, effects)):
            self._choose(computer)

    def _choose(self, computer: Computer) -> None:
        if computer.process is not None:
            self._chosen = computer
            computer.process.trap = self._trap

    def _trap(self, effect: Effect) -> bool:
        if self._left:
            self._left -= 1
            return False
        computer, self.computer = self._chosen, self._chosen
        if computer is not None:
            if self._power:
                computer.power_off()
            else:
                computer.kill()
        return True


class SimGroup:
    """A simulated group: its virtual time, network, hosts and members.

    It starts with the founding host `n0`.
    """

    def __init__(
        self,
        seed: int = 0,
        election: Election = Election.HASHING,
        config: Config = PRODUCT,
        contribution: Contribution = GIVES,
        line: Line = HOME,
        replay: str = "",
    ) -> None:
        """Create the group and start its founding host.

        `replay_command` is the shell command that reproduces the run. It is printed in failure messages.
        """
        self.world = World(seed)
        self.network = Network(self.world)
        self.config = config
        self.replay = replay
        self.observers: list[Observer] = []
        self.computers: list[Computer] = []
        self.people: list[Person] = []
        self.services: dict[ServiceId, str] = {}
        self._by_node: dict[NodeId, Computer] = {}
        self._owners: dict[str, Person] = {}
        self._line = line
        self._gives = contribution
        self._rng = self.world.random("group")
        self.group = self._found(election)

    # -- adding hosts ---------------------------------------------------------------------------------------

    def _found(self, election: Election) -> GroupId:
        person, node = self._person("m0"), self._key("node/n0")
        clock = self._clock("n0")
        founded = found("friends", election, person.secret, node, person.name, "n0", self._rng, clock.now())
        computer = self._computer("n0", Identity(founded.group, node), self._gives, clock, self._line)
        durable = computer.disk.snapshot()
        durable.apply(founded.writes)
        computer.disk.restore(durable)
        self._owners["n0"] = person
        computer.start()
        self.world.run(1.0)
        return founded.group

    def grow(self, count: int, contributions: Sequence[Contribution] | None = None) -> list[Computer]:
        """Join new hosts, each owned by a new member, until the group has `count`, and return the new ones.

        `contributions` is indexed by host number, so it also has entries for the existing hosts.
        """
        new = []
        while len(self.computers) < count:
            number = len(self.computers)
            gives = contributions[number] if contributions is not None else self._gives
            new.append(self.join(gives))
        return new

    def join(
        self,
        contribution: Contribution | None = None,
        inviter: Computer | None = None,
        line: Line | None = None,
        within_s: float = 30.0,
        home: Home | None = None,
    ) -> Computer:
        """Invite a new member, start a host for it (behind `site`, if given), and run until it has joined."""
        ticket = self.invite(inviter)
        computer = self.prepare_join(ticket, contribution, line)
        if home is not None:
            computer.live_in(home)
        computer.start()
        self.until(lambda: self.joined(computer), within_s, what=f"{computer.name} joined")
        return computer

    def join_own(self, first: Computer, within_s: float = 30.0) -> Computer:
        """Add another host for the member who owns `first`, and run until it has joined."""
        computer = self.prepare_join(self.invite(first, own_computer=True), person=self.owner(first))
        computer.start()
        self.until(lambda: self.joined(computer), within_s, what=f"{computer.name} joined")
        return computer

    def invite(self, inviter: Computer | None = None, *, own_computer: bool = False) -> str:
        """Create an invite on `inviter` (by default the first host that is up) and return its join token."""
        issued = self.answer(inviter or self.first_up(), InvitePerson(own_computer))
        assert isinstance(issued, TicketIssued), issued
        return issued.text

    def prepare_join(
        self,
        ticket: str,
        contribution: Contribution | None = None,
        line: Line | None = None,
        person: Person | None = None,
        name: str = "",
    ) -> Computer:
        """Create a host that will join with the given token when it is started.

        The host belongs to `member`, or to a new member if that is None.
        """
        text = read_ticket(ticket)
        number = len(self.computers)
        name = name or f"n{number}"
        if person is None:
            person = self._person(f"m{number}")
        identity = Identity(text.group, self._key(f"node/{name}"))
        gives = self._gives if contribution is None else contribution
        computer = self._computer(name, identity, gives, self._clock(name), line or self._line)
        computer.settings.peers = tuple((contact.node, contact.addresses) for contact in text.contacts)
        computer.settings.join = JoinGroup(ticket, person.secret.seed, person.name, name)
        self._owners[name] = person
        return computer

    def newcomer(self) -> Computer:
        """Create a host for a new member without starting or admitting it. `populate_group` admits it."""
        number = len(self.computers)
        name = f"n{number}"
        person = self._person(f"m{number}")
        identity = Identity(self.group, self._key(f"node/{name}"))
        computer = self._computer(name, identity, self._gives, self._clock(name), self._line)
        self._owners[name] = person
        return computer

    def joined(self, computer: Computer) -> bool:
        """Return whether the host's node is running and its own records list it as part of the group."""
        return computer.runs and computer.core.membership.node(computer.node) is not None

    def _person(self, name: str) -> Person:
        person = Person(name, self._key(f"member/{name}"))
        self.people.append(person)
        return person

    def _key(self, name: str) -> SecretKey:
        return SecretKey(self.world.random(f"key/{name}").randbytes(32))

    def _clock(self, name: str) -> Clock:
        rng = self.world.random(f"clock/{name}")
        drift_ppm = rng.uniform(-DRIFT_PPM_MAX, DRIFT_PPM_MAX)
        return Clock(self.world, drift_ppm, rng.uniform(-WALL_ERROR_S_MAX, WALL_ERROR_S_MAX))

    def _computer(
        self, name: str, identity: Identity, gives: Contribution, clock: Clock, line: Line
    ) -> Computer:
        address = f"10.0.{len(self.computers) // 250}.{len(self.computers) % 250 + 1}:4000"
        settings = Settings(identity, gives)
        computer = Computer(
            self.world,
            self.network,
            name,
            address,
            settings,
            self._by_node.get,
            self.observers,
            self.config,
            line,
            clock,
        )
        self.computers.append(computer)
        self._by_node[identity.node] = computer
        return computer

    # -- looking up hosts -----------------------------------------------------------------------------------

    def __getitem__(self, number: int) -> Computer:
        return self.computers[number]

    def of(self, node: NodeId) -> Computer:
        """Return the host of the node with this ID."""
        return self._by_node[node]

    def up(self) -> list[Computer]:
        """Return the hosts whose node process is running and neither stalled nor suspended."""
        return [computer for computer in self.computers if computer.up]

    def first_up(self) -> Computer:
        """Return the first host that is up and has joined the group."""
        return next(computer for computer in self.up() if self.joined(computer))

    def owner(self, computer: Computer) -> Person:
        return self._owners[computer.name]

    # -- time -----------------------------------------------------------------------------------------------

    def run(self, seconds: float) -> None:
        """Advance virtual time by `seconds`."""
        self.world.run(seconds)

    def until(self, condition: Callable[[], bool], within_s: float, what: str = "the condition") -> float:
        """Advance virtual time until `condition` returns True, and return the seconds that passed.

        Raises:
            SimulationFailedError: The condition did not hold within `within_s` seconds. The message quotes
                `description`.
        """
        took_s = self.world.run_until(condition, within_s)
        if took_s is None:
            self.fail(f"not within {within_s:g} s: {what}")
        return took_s

    def fail(self, why: str, computers: Iterable[Computer] | None = None) -> NoReturn:
        """Raise `SimulationFailedError` with the seed, the replay command and the history of `hosts`
        (default: all).
        """
        raise Failed(self.describe(why, list(self.computers if computers is None else computers)))

    def describe(self, why: str, computers: Sequence[Computer], lines_max: int = 60) -> str:
        """Return a failure report with `reason`, the seed, the replay command and each host's recent node
        events.

        For the first three hosts, the report includes the last `lines_max` lines of the core's history.
        """
        parts = [f"{why}\nat {self.world.now_s:.3f} s, seed {self.world.seed}; replay: {self.replay or '-'}"]
        for computer in computers:
            how = "up" if computer.up else ("asleep" if computer.asleep else "down")
            parts.append(f"--- {computer.name} {computer.node.hex()[:10]}: {how}")
            for at_s, notice in list(computer.notices)[-15:]:
                parts.append(f"    {at_s:9.3f} {notice.kind}: {notice.text}")
        for computer in computers[:3]:
            if computer.runs:
                story = computer.core.story.tell().splitlines()
                parts.append(f"--- story of {computer.name}, its last {lines_max} lines")
                parts += [self._readable(line) for line in story[-lines_max:]]
        return "\n".join(parts)

    def _readable(self, line: str) -> str:
        """Return a history line with node and service IDs replaced by names, truncated to the maximum
        length.
        """
        for computer in self.computers:
            line = line.replace(repr(computer.node), computer.name)
        for service, name in self.services.items():
            line = line.replace(repr(service), name)
        return line[:STORY_LINE_CHARS_MAX]

    # -- requests -------------------------------------------------------------------------------------------

    def answer(self, computer: Computer, request: Request, within_s: float = ANSWER_WITHIN_S) -> object:
        """Submit a request to a host, run until it responds, and return the response, which may be an error.

        Raises:
            SimulationFailedError: There was no response within `within_s` virtual seconds.
        """
        asked = computer.ask(request)
        self.until(lambda: asked.answered, within_s, what=f"{computer.name} answers {type(request).__name__}")
        return asked.result

    def specification(
        self, name: str, computer: Computer, object_bytes: int = OBJECT_BYTES
    ) -> SignedSpecification:
        """Return a minimal specification for a service called `name` that belongs to the host's owner."""
        return SignedSpecification(
            name=name,
            owner=self.owner(computer).id,
            version=1,
            object=ObjectId(digest(name.encode())),
            object_bytes=object_bytes,
            environment=KIND,
        )

    def creation(
        self,
        name: str,
        computer: Computer,
        replicas: int = 1,
        object_bytes: int = OBJECT_BYTES,
        active: bool = True,
    ) -> CreateService:
        """Return a request that creates a minimal service called `name` for the host's owner."""
        return CreateService(self.specification(name, computer, object_bytes), replicas, active)

    def deploy(
        self,
        name: str,
        replicas: int = 3,
        at: Computer | None = None,
        object_bytes: int = OBJECT_BYTES,
        active: bool = True,
        keeps: Keeps | None = None,
    ) -> ServiceId:
        """Store and replicate a service's object, create the service, and return its ID once acknowledged.

        The request is made on the host `at`, by default the first one that is up. Replicas may not be running
        yet when this returns.
        """
        computer = at or self.first_up()
        specification = msgspec.structs.replace(self.specification(name, computer, object_bytes), keeps=keeps)
        creation = CreateService(specification, replicas, active)
        computer.put_object(specification.object, object_bytes)
        placed = self.answer(computer, PlaceObject(specification.object, object_bytes))
        assert isinstance(placed, ObjectPlaced), placed
        written = self.answer(computer, creation)
        assert isinstance(written, Written), written
        self.services[written.service] = name
        return written.service

    def set_active(self, service: ServiceId, active: bool, at: Computer | None = None) -> Asked:
        return (at or self.first_up()).ask(SetActive(service, active))

    def scale(self, service: ServiceId, replicas: int, at: Computer | None = None) -> Asked:
        return (at or self.first_up()).ask(SetReplicas(service, replicas))

    def eliminate(self, service: ServiceId, at: Computer | None = None) -> Asked:
        return (at or self.first_up()).ask(EliminateService(service))

    # -- faults ---------------------------------------------------------------------------------------------

    def crash(self, *computers: Computer) -> None:
        """Power off the hosts."""
        for computer in computers:
            computer.power_off()

    def restart(self, *computers: Computer) -> None:
        """Power on the hosts if necessary, and start their node processes."""
        for computer in computers:
            computer.start()

    def crash_at_effect(
        self,
        number: int,
        *,
        power: bool,
        begin: Callable[[Event], bool] | None = None,
        effect: Callable[[Effect], bool] | None = None,
    ) -> CrashAtEffect:
        """Arrange for one node to crash between two effects, and return the trigger.

        The victim is the first node that receives an event matching `on_event` or emits an effect matching
        `effect`.

        Args:
            number: How many effects the victim still performs before it crashes.
            power: Whether the host loses power. Otherwise only the node process is killed.
        """
        crash = CrashAtEffect(number, power, begin or (lambda event: False), effect or (lambda effect: False))
        self.observers.append(crash)
        return crash

    def partition(self, *sides: Iterable[Computer]) -> Rule:
        """Partition the network between the sides and return the rule.

        Unlisted hosts still reach every host.
        """
        return self.network.add(Partition(*([computer.name for computer in side] for side in sides)))

    def one_way(self, sources: Iterable[Computer], targets: Iterable[Computer]) -> Rule:
        """Drop all packets from `sources` to `targets`, but not the reverse, and return the rule."""
        return self.network.add(OneWay([one.name for one in sources], [one.name for one in targets]))

    def heal(self) -> None:
        """Remove all network fault rules."""
        self.network.heal()

    # -- ground truth ---------------------------------------------------------------------------------------

    def running_on(self, service: ServiceId) -> list[Computer]:
        """Return the hosts on which a replica of the service can answer requests now."""
        return [computer for computer in self.computers if computer.serves(service)]

    def running(self, service: ServiceId) -> int:
        """Return the number of hosts on which a replica of the service can answer requests now."""
        return len(self.running_on(service))

    def masters(self, service: ServiceId) -> list[Computer]:
        """Return the hosts that are up and whose dispatchers consider themselves master of the service."""
        return [
            computer
            for computer in self.up()
            if AgentKind.DISPATCHER in computer.settings.contribution.agents
            and service in computer.core.dispatcher.masters()
        ]

    def master_of(self, service: ServiceId) -> Computer:
        """Return the service's master with the highest ballot.

        Raises `SimulationFailedError` if it has none.
        """
        masters = self.masters(service)
        if not masters:
            self.fail(f"nobody masters {self.services.get(service, service.hex())}")
        return max(masters, key=lambda one: one.core.dispatcher.ballot_of(service) or NO_BALLOT)

    def catalogues(self) -> list[bytes]:
        """Return the distinct catalog fingerprints of the hosts that are up.

        A single one means that they agree.
        """
        found = [computer.core.catalogue.fingerprint() for computer in self.up()]
        return list(dict.fromkeys(found))


def gather(group: SimGroup, count: int) -> None:
    """Grow a one-host group to `count` hosts without simulating the join protocol.

    Each new host belongs to a new member. The signed records that joining through the founder would have
    produced are written directly to every disk, and each host gets the addresses of a few peers. No node is
    running when this returns.
    """
    founder = group.computers[0]
    founder.power_off()
    while len(group.computers) < count:
        group.newcomer()
    admissions = Admissions(group, founder)
    for computer in group.computers[1:]:
        admissions.admit(computer)
    for number, computer in enumerate(group.computers):
        durable = computer.disk.snapshot()
        durable.apply(admissions.writes())
        if computer is founder:
            durable.apply((admissions.own_log(),))
        computer.disk.restore(durable)
        others = [group.computers[(number + step) % count] for step in range(1, min(PEERS_KNOWN + 1, count))]
        computer.settings.peers = tuple((other.node, (other.address,)) for other in others)


class Admissions:
    """Builds the membership records that the founder's node would write when admitting hosts."""

    def __init__(self, group: SimGroup, founder: Computer) -> None:
        self._group = group
        self._founder = founder
        self._wall_s = founder.clock.now().wall_s
        found = founder.disk.snapshot().records.items()
        self._signed = [signed for (topic, _), signed in found if topic == TOPIC_MEMBERSHIP]
        records = [parse_record(signed) for signed in self._signed]
        self._log: Log = records[0].log
        self._number = max(record.number for record in records)

    def admit(self, computer: Computer) -> None:
        """Append the records that invite the host's owner and admit the host."""
        founder, group = self._founder, self._group
        ticket = SecretKey(group.world.random(f"ticket/{computer.name}").randbytes(32))
        person = group.owner(computer)
        expires_s = self._wall_s + TICKET_EXPIRY_S
        self._write(Ticket(ticket.public, group.owner(founder).id, expires_s, False))
        claim = sign_claim(
            group.group, ticket, founder.node, computer.node, computer.name, person.secret, person.name
        )
        self._write(Admitted(claim, self._wall_s))

    def _write(self, body: Body) -> None:
        self._number += 1
        stamp = Stamp(int(self._wall_s * 1000), self._number)
        payload = Payload(self._log, self._number, key_of(body), stamp, (), encode_body(body))
        secret = self._founder.settings.identity.secret
        self._signed.append(sign_record(self._group.group, secret, payload).signed)

    def writes(self) -> tuple[Write, ...]:
        """Return the writes that store all membership records on a disk."""
        return tuple(StoreRecord(TOPIC_MEMBERSHIP, slot_of(signed), signed) for signed in self._signed)

    def own_log(self) -> Write:
        """Return the write that lets the founder's node continue its log after the appended records."""
        own = OwnLog(LogId(self._log.id), number=self._number, confirmed=self._number)
        return own.cell(TOPIC_MEMBERSHIP)
