"""What can happen in a scenario: something fails, or somebody does something, at a moment.

An act is a value: all it needs is in its fields, so that a scenario can be written to a file, read again, and reduced act
by act. Invariants: an act that cannot be done when its time comes (its computer is off, its service does not exist) does
nothing and says so; it draws no randomness but what derives from the world's seed and its own fields; it never waits.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from random import Random
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from colla.core.contract.effects import (
    Effect,
    FeedSeats,
    FenceSeat,
    FetchState,
    FollowPen,
    HoldPen,
    LaunchReplica,
    Persist,
    PutAside,
    Send,
    StoreCell,
)
from colla.core.contract.events import Request
from colla.core.contract.roles import Role
from colla.core.members.requests import (
    Depart,
    GiveRole,
    InvitePerson,
    RemoveMember,
    RenameComputer,
    RetireComputer,
    TicketIssued,
)
from colla.core.members.tickets import TicketText, read_ticket
from colla.core.objects.names import Named
from colla.core.objects.requests import NameObject, PlaceObject
from colla.core.services.keeping import requests as keeping
from colla.core.services.requests import EliminateService, ModifyService, SetActive, SetReplicas, Written
from colla.core.talk.happenings import PublishEvent
from colla.core.talk.letters import SendMessage
from colla.model.contribution import AgentKind, Contribution
from colla.model.ids import MemberId, ObjectId, ServiceId, digest
from colla.model.keeping import Writes
from colla.model.keys import SecretKey
from colla.model.service import Keeps
from colla.sim import network
from colla.sim.computer import Asked, Computer, Observer
from colla.sim.disk import USUAL, DiskSpeed
from colla.sim.environment import WELL_BEHAVED, Behaviour
from colla.sim.group import SimGroup
from colla.sim.network import PASS, Line, Parcel, Partition, Rule, Verdict
from colla.sim.notes import Clients
from colla.sim.seats import Segment

POLL_S = 0.05
"""How often it is looked whether a request was answered."""

Seconds = Annotated[float, Meta(ge=0.0, le=86_400.0)]
Share = Annotated[float, Meta(ge=0.0, le=1.0)]
NodeName = Annotated[str, Meta(pattern=r"^[a-z][a-z0-9]{0,15}$")]
"""`n0`, `n1`, … for those who are there from the beginning; any other name for one who joins."""
PARTS = ("writer", "second", "third")
"""Stand in acts for who had the pen of the first service that keeps data last, and for the others, the newest data first."""
SeatCount = Annotated[int, Meta(ge=1, le=7)]
ServiceName = Annotated[str, Meta(pattern=r"^[a-z][a-z0-9]{0,30}$")]
ReplicaCount = Annotated[int, Meta(ge=0, le=64)]
EffectNumber = Annotated[int, Meta(ge=0, le=100_000)]
EffectKind = Literal["any", "persist", "launch", "send"]
CRASH_EFFECTS: dict[EffectKind, type[Effect]] = {
    "any": Effect,
    "persist": Persist,
    "launch": LaunchReplica,
    "send": Send,
}


def act_name(class_name: str) -> str:
    """`PowerOff` is written `power-off`."""
    return re.sub(r"(?<!^)(?=[A-Z])", "-", class_name).lower()


class Act(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    tag_field="act",
    tag=act_name,
    forbid_unknown_fields=True,
    omit_defaults=True,
):
    """The base of all acts. `at_s`: seconds after the group was formed."""

    at_s: Seconds

    def do(self, stage: Stage) -> bool:
        """Do it; whether there was anything to do."""
        raise NotImplementedError

    def nodes(self) -> tuple[str, ...]:
        """The computers that it names."""
        return ()

    def services(self) -> tuple[str, ...]:
        """The services that it names."""
        return ()

    @property
    def kind(self) -> str:
        """What it is called in files and tables."""
        return str(self.__struct_config__.tag)


class NodeAct(Act, frozen=True, kw_only=True):
    """An act upon one computer."""

    node: NodeName

    def nodes(self) -> tuple[str, ...]:
        return (self.node,)

    def do(self, stage: Stage) -> bool:
        computer = stage.computer(self.node)
        return computer is not None and self.upon(computer, stage)

    def upon(self, computer: Computer, stage: Stage) -> bool:
        """Do it to this computer; whether there was anything to do."""
        raise NotImplementedError


class Fault(NodeAct, frozen=True, kw_only=True):
    """One that ends by itself after `lasts_s`, or else with all others when peace comes."""

    lasts_s: Seconds | None = None


class MemberAct(NodeAct, frozen=True, kw_only=True):
    """Something that the computer's owner does there, while its node is up and belongs to the group."""

    def do(self, stage: Stage) -> bool:
        computer = stage.member(self.node)
        return computer is not None and self.upon(computer, stage)


class Gives(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """What a computer gives, where it differs from giving everything. `agents` are names of `AgentKind`."""

    agents: tuple[AgentKind, ...] | None = None
    environments: tuple[str, ...] | None = None
    replicas_max: ReplicaCount | None = None
    cpus: Annotated[float, Meta(ge=0.0, le=65_536.0)] | None = None
    disk_bytes: Annotated[int, Meta(ge=0)] | None = None
    own_only: bool | None = None
    draining: bool | None = None
    paused: bool | None = None

    def applied_to(self, contribution: Contribution) -> Contribution:
        """The contribution with what is said here."""
        said = {name: value for name, value in msgspec.structs.asdict(self).items() if value is not None}
        return msgspec.structs.replace(contribution, **said)


class Stage:
    """What acts work on: a simulated group, its computers and services by name, and taking faults back.

    Invariant: `peace` takes back everything that acts did to wires, computers, disks, environments and contributions, except
    what the world cannot take back (a wiped disk, a clock that was set, who left, what was asked of services).
    """

    def __init__(self, group: SimGroup) -> None:
        self.group = group
        self.services: dict[str, ServiceId] = {}
        self.owners: dict[str, str] = {}
        """The computer at which each service was created, by name."""
        self.clients: dict[str, Clients] = {}
        """Of each service that keeps data."""
        self.stopping: dict[Computer, int] = {}
        """Who was asked to stop, and in which of its starts."""
        self.write_every_s = 0.5
        self.creating: dict[str, None] = {}
        self.left: dict[str, None] = {}
        """The computers that left for good."""
        self.invited_by: dict[str, str] = {}
        """By whose computer those that joined later were invited."""
        self.tickets: dict[str, TicketText] = {}
        """With which ticket they came."""
        self.made_guests: dict[MemberId, None] = {}
        """Of whom somebody asked that they be guests."""
        self.out_of_the_group = False
        """Whether somebody asked for a computer or a member to be taken out."""
        self.acts: dict[str, int] = {}
        """How many acts of each kind found something to do."""
        self.log: list[str] = []
        self.over = False
        """Whether peace has come."""
        self._gave: dict[str, Contribution] = {}
        self._lines: dict[str, Line] = {}
        self._rules: list[Rule] = []
        self._versions = 0

    # -- acts -----------------------------------------------------------------------------------------------

    def perform(self, act: Act) -> None:
        """Its time has come."""
        act = self._cast(act)
        done = act.do(self)
        if done:
            self.acts[act.kind] = self.acts.get(act.kind, 0) + 1
        said = ", ".join(
            f"{name}={value}"
            for name, value in msgspec.to_builtins(act).items()
            if name not in ("at_s", "act") and value is not None
        )
        self.log.append(f"{self.now_s:9.3f} {act.kind} {said}{'' if done else ' (nothing to do)'}")

    def _cast(self, act: Act) -> Act:
        """The act with the computers that play its `PARTS` now."""
        clients = next(iter(self.clients.values()), None)
        if clients is None:
            return act
        cast = dict(zip(PARTS, (one.name for one in clients.ranked()), strict=False))
        named = {
            field: tuple(cast.get(one, one) for one in value)
            if isinstance(value, tuple)
            else cast.get(value, value)
            for field, value in msgspec.structs.asdict(act).items()
            if field in ("node", "via", "by", "to", "side", "one", "other", "sources", "targets")
        }
        return msgspec.structs.replace(act, **named)

    @property
    def now_s(self) -> float:
        return self.group.world.now_s

    def after(self, seconds: float | None, call: Callable[..., Any], *arguments: Any) -> None:
        """Do that later, unless peace comes before; with None, peace will see to it."""
        if seconds is not None:
            self.group.world.after(seconds, self._unless_over, call, arguments)

    def _unless_over(self, call: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        if not self.over:
            call(*arguments)

    # -- computers ------------------------------------------------------------------------------------------

    def computer(self, name: str) -> Computer | None:
        """The computer of that name, unless there is none or it left."""
        if name in self.left:
            return None
        return next((one for one in self.group.computers if one.name == name), None)

    def member(self, name: str) -> Computer | None:
        """The computer of that name, if its node is up and belongs to the group."""
        computer = self.computer(name)
        return computer if computer is not None and computer.up and self.group.joined(computer) else None

    def others(self, names: Sequence[str]) -> tuple[str, ...]:
        """The names of all other computers."""
        return tuple(one.name for one in self.group.computers if one.name not in names)

    def start(self, computer: Computer) -> bool:
        """Start its node, unless it left."""
        if computer.name in self.left:
            return False
        computer.start()
        return True

    def restart_stopped(self) -> bool:
        """Start those whose goodbye has outlasted the faults; whether nobody stops or stands still any more."""
        going = all(one.up or not one.runs for one in self.group.computers)
        return going and all(
            not self.start(one) or one.starts > start for one, start in self.stopping.items()
        )

    def introduce(self, computer: Computer) -> None:
        """Its settings name all others, as after a time in the group."""
        others = [one for one in self.group.computers if one is not computer and one.name not in self.left]
        computer.settings.peers = tuple((one.node, (one.address,)) for one in others)

    def set_line(self, computer: Computer, line: Line) -> None:
        """Its line is such from now on."""
        computer.line = line
        self.group.network.changed()

    def restore_line(self, computer: Computer) -> None:
        self.set_line(computer, self._lines.get(computer.name, computer.line))

    def mend_environment(self, computer: Computer) -> None:
        """What is started from now on behaves. What flaps would do so for ever: it ends."""
        environment = computer.environment
        if environment.behaviour.flap_s is not None:
            for service in self.group.services:
                environment.crash(service)
        environment.behaviour = WELL_BEHAVED

    def gave(self, computer: Computer) -> Contribution:
        """What it gave at first."""
        return self._gave.get(computer.name, computer.settings.contribution)

    def give_again(self, computer: Computer) -> None:
        """The owner gives again what was given at first."""
        if computer.name not in self.left and computer.settings.contribution != self.gave(computer):
            computer.contribute(self.gave(computer))

    def note(self, computer: Computer) -> None:
        """Remember how it was before anything happened to it."""
        self._gave[computer.name] = computer.settings.contribution
        self._lines[computer.name] = computer.line

    # -- wires ----------------------------------------------------------------------------------------------

    def impose(self, rule: Rule, lasts_s: float | None) -> None:
        """The rule holds for so long, or until peace."""
        self._rules.append(self.group.network.add(rule))
        self.after(lasts_s, self._lift, rule)

    def _lift(self, rule: Rule) -> None:
        if rule in self._rules:
            self._rules.remove(rule)
            self.group.network.remove(rule)

    # -- services -------------------------------------------------------------------------------------------

    def with_replicas(self, name: str, node: str | None) -> list[tuple[Computer, ServiceId]]:
        """Where replicas of the service run, or only whether one runs there."""
        service = self.services.get(name)
        if service is None:
            return []
        return [
            (one, service)
            for one in self.group.computers
            if node in (None, one.name) and one.environment.of(service)
        ]

    def created(self, name: str, service: ServiceId, computer: Computer, keeps: Keeps | None = None) -> None:
        """The service exists."""
        self.services[name] = self.services.get(name, service)
        self.group.services[service] = name
        self.owners[name] = computer.name
        if keeps is not None:
            self.clients[name] = Clients(
                self.group, service, consistent=keeps.writes == "consistent", every_s=self.write_every_s
            )

    def create(
        self, name: str, computer: Computer, replicas: int, object_bytes: int, *, active: bool
    ) -> None:
        """Put the object, have it copied, create the service."""
        self.creating[name] = None
        creation = self.group.creation(name, computer, replicas, object_bytes, active)

        def placed(_: Asked) -> None:
            self.when_answered(computer.ask(creation), written)

        def written(asked: Asked) -> None:
            self.creating.pop(name, None)
            if isinstance(asked.result, Written):
                self.created(name, asked.result.service, computer)

        object_id = creation.specification.object
        computer.put_object(object_id, object_bytes)
        self.when_answered(computer.ask(PlaceObject(object_id, object_bytes)), placed)

    def modify(self, name: str, service: ServiceId, computer: Computer) -> None:
        """Put another object and ask for a new version with it."""
        found = computer.core.catalogue.service(service)
        assert found is not None, "the act looked"
        self._versions += 1
        object_id = ObjectId(digest(f"{name}/{self._versions}".encode()))
        object_bytes = found.specification.object_bytes
        changed = msgspec.structs.replace(found.specification, object=object_id)
        computer.put_object(object_id, object_bytes)
        placing = computer.ask(PlaceObject(object_id, object_bytes))
        self.when_answered(placing, lambda _: computer.ask(ModifyService(service, changed)))

    def when_answered(self, asked: Asked, call: Callable[..., Any], *arguments: Any) -> None:
        """Call with what was asked (and the arguments) once it is answered."""
        if asked.answered:
            call(asked, *arguments)
        else:
            self.group.world.after(POLL_S, self.when_answered, asked, call, *arguments)

    # -- people ---------------------------------------------------------------------------------------------

    def let_join(self, asked: Asked, name: str, inviter: Computer, own: bool, gives: Gives) -> None:
        """Somebody got a ticket: the new computer is started with it."""
        if not isinstance(asked.result, TicketIssued) or self.computer(name) is not None:
            return
        person = self.group.owner(inviter) if own else None
        contribution = gives.applied_to(self.gave(inviter))
        joiner = self.group.prepare_join(asked.result.text, contribution, person=person, name=name)
        self.invited_by[name], self.tickets[name] = inviter.name, read_ticket(asked.result.text)
        self.note(joiner)
        joiner.start()

    def is_void(self, name: str, members: Sequence[Computer]) -> bool:
        """Whether nobody can let that joiner in: its inviter left, was made a guest and may bring no new people, or lost
        its disk and with it the only record of the ticket.
        """
        inviter, ticket = self.invited_by.get(name), self.tickets.get(name)
        if inviter is None or ticket is None:
            return False
        author = self.computer(inviter)
        if author is not None and not ticket.own_computer and self.group.owner(author).id in self.made_guests:
            return True
        key = SecretKey(ticket.seed).public
        unknown = all(one.core.membership.ticket(ticket.author, key) is None for one in members)
        return inviter in self.left or (unknown and any(one.wiped for one in members if one.name == inviter))

    def leave(self, computer: Computer, drain_s: float) -> None:
        """Drain, depart, say goodbye, delete."""
        computer.contribute(msgspec.structs.replace(computer.settings.contribution, draining=True))
        self.after(drain_s, self._depart, computer)

    def _depart(self, computer: Computer) -> None:
        self.left[computer.name] = None
        self.when_answered(computer.ask(Depart()), self._stop_for_good, computer)

    def _stop_for_good(self, asked: Asked, computer: Computer) -> None:
        computer.stop()
        # Goodbye takes a moment of its own; then the folder is deleted.
        self.group.world.after(computer.config.goodbye_s + POLL_S, computer.wipe)

    # -- peace ----------------------------------------------------------------------------------------------

    def peace(self) -> None:
        """Every fault ends, every computer that did not leave runs, and gives what it gave at first."""
        group = self.group
        self.over = True
        group.heal()
        self._rules.clear()
        for computer in group.computers:
            if computer.name in self.left:
                continue
            self.restore_line(computer)
            computer.disk.speed = USUAL
            computer.disk.lies_s = 0.0
            computer.disk.free()
            computer.seats.freezes_hang = False
            self.mend_environment(computer)
            for service in group.services:
                computer.environment.recover(service)
            computer.start()
            if computer.process is not None:
                computer.process.trap = None
            self.give_again(computer)


# -- what happens to computers --------------------------------------------------------------------------------


class PowerOff(Fault, frozen=True, kw_only=True):
    """The plug is pulled; after `lasts_s` the computer is switched on."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if not computer.powered:
            return False
        computer.power_off()
        stage.after(self.lasts_s, stage.start, computer)
        return True


class Kill(Fault, frozen=True, kw_only=True):
    """The node's process is killed, replicas go on; after `lasts_s` it is started."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if not computer.runs:
            return False
        computer.kill()
        stage.after(self.lasts_s, stage.start, computer)
        return True


class CrashAtEffect(Fault, frozen=True, kw_only=True):
    """The node dies just before its `number`-th effect of that kind from now on, as by `kill` or `power-off`."""

    number: EffectNumber
    effect: EffectKind = "any"
    power: bool = False

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if computer.process is None or computer.process.trap is not None:
            return False
        left, counted = self.number, CRASH_EFFECTS[self.effect]

        def trap(effect: Effect) -> bool:
            nonlocal left
            if not isinstance(effect, counted):
                return False
            left -= 1
            if left >= 0:
                return False
            if self.power:
                computer.power_off()
            else:
                computer.kill()
            stage.after(self.lasts_s, stage.start, computer)
            return True

        computer.process.trap = trap
        return True


class Stop(Fault, frozen=True, kw_only=True):
    """The node is ended in order and says goodbye; after `lasts_s` it is started."""

    keep_replicas: bool = False

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if not computer.up:
            return False
        stage.stopping[computer] = computer.starts
        computer.stop(keep_replicas=self.keep_replicas)
        stage.after(self.lasts_s, stage.start, computer)
        return True


class Start(NodeAct, frozen=True, kw_only=True):
    """The node is started, its computer switched on or woken up for it."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        return not computer.up and stage.start(computer)


class Suspend(Fault, frozen=True, kw_only=True):
    """The lid closes, and opens after `lasts_s`."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if not computer.awake:
            return False
        computer.suspend()
        stage.after(self.lasts_s, computer.resume)
        return True


class Stall(NodeAct, frozen=True, kw_only=True):
    """The node's process gets no time for so many seconds."""

    seconds: Seconds

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if not computer.up:
            return False
        computer.stall(self.seconds)
        return True


class Slow(Fault, frozen=True, kw_only=True):
    """A starved computer: again and again its process stands still for `stall_s`, with `between_s` in between."""

    stall_s: Seconds = 0.8
    between_s: Annotated[float, Meta(ge=0.05, le=3600.0)] = 0.4

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if not computer.up:
            return False
        self._stall(stage, computer, float("inf") if self.lasts_s is None else stage.now_s + self.lasts_s)
        return True

    def _stall(self, stage: Stage, computer: Computer, until_s: float) -> None:
        if stage.now_s < until_s:
            computer.stall(self.stall_s)
            stage.after(self.stall_s + self.between_s, self._stall, stage, computer, until_s)


class Wipe(Fault, frozen=True, kw_only=True):
    """The disk breaks and is replaced by an empty one; the node's key and the others' addresses are kept."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        stage.introduce(computer)
        computer.wipe()
        stage.after(self.lasts_s, stage.start, computer)
        return True


class OldDisk(NodeAct, frozen=True, kw_only=True):
    """A backup of the disk is taken now; after `returns_s` the node is started with it, and forks its logs.

    Kept data may then part into two histories, unless it is `noticed`: the scenario sees to it that somebody is there who knows better.
    """

    returns_s: Seconds
    noticed: bool = False

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if not computer.runs:
            return False
        durable, objects = computer.disk.snapshot(), dict(computer.objects.sizes)
        seats = dict(computer.seats.disk)

        def restore() -> None:
            for clients in () if self.noticed else stage.clients.values():
                clients.relax()
            stage.introduce(computer)
            computer.restore_disk(durable, objects, seats)
            stage.start(computer)

        stage.after(self.returns_s, restore)
        return True


class FullDisk(Fault, frozen=True, kw_only=True):
    """The disk takes no more; after `lasts_s` there is room again."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        computer.disk.fill()
        stage.after(self.lasts_s, computer.disk.free)
        return True


class SlowDisk(Fault, frozen=True, kw_only=True):
    """Flushing takes `flush_s` at least and twice that on average: a crash then loses more."""

    flush_s: Annotated[float, Meta(ge=0.0, le=30.0)] = 0.5

    def upon(self, computer: Computer, stage: Stage) -> bool:
        computer.disk.speed = DiskSpeed(flush_s=self.flush_s, slow_share=0.2, slow_s=2 * self.flush_s)
        stage.after(self.lasts_s, setattr, computer.disk, "speed", USUAL)
        return True


class LyingDisk(Fault, frozen=True, kw_only=True):
    """The disk says that it flushed when it did not: without power it loses the transactions of the last `lies_s`."""

    lies_s: Annotated[float, Meta(ge=0.0, le=3600.0)] = 2.0

    def upon(self, computer: Computer, stage: Stage) -> bool:
        computer.disk.lies_s = self.lies_s
        stage.after(self.lasts_s, setattr, computer.disk, "lies_s", 0.0)
        return True


class DamageObjects(NodeAct, frozen=True, kw_only=True):
    """Bits rot in every object on the disk; nobody knows until somebody reads them."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        for object_id in list(computer.objects.sizes):
            computer.objects.damage(object_id)
        return bool(computer.objects.sizes)


class Drift(NodeAct, frozen=True, kw_only=True):
    """The computer's oscillator is wrong by `ppm` from now on."""

    ppm: Annotated[float, Meta(ge=-100_000.0, le=100_000.0)]

    def upon(self, computer: Computer, stage: Stage) -> bool:
        computer.clock.drift(self.ppm)
        return True


class Jump(NodeAct, frozen=True, kw_only=True):
    """Somebody sets the wall clock forward by so many seconds, or back."""

    seconds: Annotated[float, Meta(ge=-1e9, le=1e9)]

    def upon(self, computer: Computer, stage: Stage) -> bool:
        computer.clock.jump(self.seconds)
        return True


class Move(NodeAct, frozen=True, kw_only=True):
    """The computer is at another address from now on, as when a router gives it a new one."""

    address: Annotated[str, Meta(pattern=r"^[0-9.]+:[0-9]+$")]

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if stage.group.network.at(self.address) is not None:
            return False
        computer.move(self.address)
        return True


# -- what happens on the wires --------------------------------------------------------------------------------


class WireAct(Act, frozen=True, kw_only=True):
    """A rule for the wires that ends after `lasts_s`, or else when peace comes."""

    lasts_s: Seconds | None = None

    def rule(self, stage: Stage) -> Rule:
        """The rule that holds meanwhile."""
        raise NotImplementedError

    def do(self, stage: Stage) -> bool:
        stage.impose(self.rule(stage), self.lasts_s)
        return True


class CutInTwo(WireAct, frozen=True, kw_only=True):
    """`side` and all the others do not reach each other."""

    side: tuple[NodeName, ...]

    def nodes(self) -> tuple[str, ...]:
        return self.side

    def rule(self, stage: Stage) -> Rule:
        return Partition(self.side, stage.others(self.side))


class Bridge(WireAct, frozen=True, kw_only=True):
    """`one` and `other` do not reach each other, but everybody else reaches both."""

    one: tuple[NodeName, ...]
    other: tuple[NodeName, ...]

    def nodes(self) -> tuple[str, ...]:
        return self.one + self.other

    def rule(self, stage: Stage) -> Rule:
        return Partition(self.one, self.other)


class OneWay(WireAct, frozen=True, kw_only=True):
    """Nothing gets from the sources to the targets (empty: to anybody else); the other direction works."""

    sources: tuple[NodeName, ...]
    targets: tuple[NodeName, ...] = ()

    def nodes(self) -> tuple[str, ...]:
        return self.sources + self.targets

    def rule(self, stage: Stage) -> Rule:
        return network.OneWay(self.sources, self.targets or stage.others(self.sources))


class Deaf(WireAct, frozen=True, kw_only=True):
    """The computer can send but not hear."""

    node: NodeName

    def nodes(self) -> tuple[str, ...]:
        return (self.node,)

    def rule(self, stage: Stage) -> Rule:
        return network.OneWay(stage.others((self.node,)), (self.node,))


class Disturbance(Rule):
    """Random parcels are repeated or late. Late datagrams are overtaken by later ones; frames too, if `in_order` is not."""

    def __init__(self, rng: Random, repeated: float, late: float, late_s: float, *, in_order: bool) -> None:
        self._rng = rng
        self._repeated = repeated
        self._late = late
        self._late_s = late_s
        self._in_order = in_order

    def judge(self, parcel: Parcel) -> Verdict:
        repeated, late = self._rng.random() < self._repeated, self._rng.random() < self._late
        if not repeated and not late:
            return PASS
        return Verdict(1 + repeated, self._rng.random() * self._late_s if late else 0.0, self._in_order)


class Disturb(WireAct, frozen=True, kw_only=True):
    """A share of all messages is `repeated`; a share is `late` by up to `late_s`, so that datagrams change order.

    Unless `in_order`, so do messages on links, as if links had broken and been made again in between.
    """

    repeated: Share = 0.0
    late: Share = 0.0
    late_s: Annotated[float, Meta(ge=0.0, le=60.0)] = 0.5
    in_order: bool = True

    def rule(self, stage: Stage) -> Rule:
        rng = stage.group.world.random(f"act/disturb/{self.at_s}")
        return Disturbance(rng, self.repeated, self.late, self.late_s, in_order=self.in_order)


class BadLine(Fault, frozen=True, kw_only=True):
    """The computer's line loses a share of its packets, is slow, or both. What is not said stays as it is."""

    loss: Annotated[float, Meta(ge=0.0, le=0.9)] | None = None
    delay_s: Annotated[float, Meta(ge=0.0, le=10.0)] | None = None
    jitter_s: Annotated[float, Meta(ge=0.0, le=10.0)] | None = None
    upload_bytes_s: Annotated[float, Meta(ge=100.0, le=1e12)] | None = None

    def upon(self, computer: Computer, stage: Stage) -> bool:
        names = ("loss", "delay_s", "jitter_s", "upload_bytes_s")
        said = {name: value for name in names if (value := getattr(self, name)) is not None}
        stage.set_line(computer, msgspec.structs.replace(computer.line, **said))
        stage.after(self.lasts_s, stage.restore_line, computer)
        return True


class BreakLinks(NodeAct, frozen=True, kw_only=True):
    """All links of the node break at once, with what was under way; new ones can be made."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if computer.links is None or not computer.up:
            return False
        computer.links.close_all("the link broke")
        return True


# -- what environments and replicas do wrong ------------------------------------------------------------------


class ServiceAct(Act, frozen=True, kw_only=True):
    """An act upon a service, or upon its replicas."""

    service: ServiceName
    node: NodeName | None = None

    def nodes(self) -> tuple[str, ...]:
        return () if self.node is None else (self.node,)

    def services(self) -> tuple[str, ...]:
        return (self.service,)


class CrashReplicas(ServiceAct, frozen=True, kw_only=True):
    """They end by themselves."""

    def do(self, stage: Stage) -> bool:
        found = stage.with_replicas(self.service, self.node)
        for computer, service in found:
            computer.environment.crash(service)
        return bool(found)


class HangReplicas(ServiceAct, frozen=True, kw_only=True):
    """They still run but answer nobody, for `lasts_s` or until peace."""

    lasts_s: Seconds | None = None

    def do(self, stage: Stage) -> bool:
        found = stage.with_replicas(self.service, self.node)
        for computer, service in found:
            computer.environment.hang(service)
            stage.after(self.lasts_s, computer.environment.recover, service)
        return bool(found)


class BadEnvironment(Fault, frozen=True, kw_only=True):
    """Whatever is started on this computer behaves so. It crashes or hangs so long after it was ready, each time anew, or
    `flap_s`: answers for so long, then hangs for so long, and so on.
    """

    prepare_s: Annotated[float, Meta(ge=0.0, le=600.0)] = 0.05
    ready_s: Annotated[float, Meta(ge=0.0, le=600.0)] = 0.25
    stop_s: Annotated[float, Meta(ge=0.0, le=600.0)] = 0.05
    fails_to_launch: str = ""
    fails_share: Share = 1.0
    never_listens: bool = False
    ignores_stop: bool = False
    crash_after_s: Seconds | None = None
    hang_after_s: Seconds | None = None
    flap_s: tuple[Seconds, Seconds] | None = None

    def upon(self, computer: Computer, stage: Stage) -> bool:
        names = {field.name for field in msgspec.structs.fields(Behaviour)}
        said = {name: value for name, value in msgspec.structs.asdict(self).items() if name in names}
        stage.mend_environment(computer)
        computer.environment.behaviour = Behaviour(**said)
        stage.after(self.lasts_s, stage.mend_environment, computer)
        return True


class DetachEnvironments(NodeAct, frozen=True, kw_only=True):
    """The environments' own programs die and are attached again after `seconds`; replicas go on meanwhile."""

    seconds: Seconds

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if not computer.environment.attached:
            return False
        computer.detach_environments(self.seconds)
        return True


# -- what members do with services ----------------------------------------------------------------------------


class Create(MemberAct, frozen=True, kw_only=True):
    """The owner of the computer puts an object and creates a service with it."""

    service: ServiceName
    replicas: ReplicaCount = 1
    active: bool = True
    object_bytes: Annotated[int, Meta(ge=1, le=1 << 32)] = 200_000

    def services(self) -> tuple[str, ...]:
        return (self.service,)

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if self.service in stage.services or self.service in stage.creating:
            return False
        stage.create(self.service, computer, self.replicas, self.object_bytes, active=self.active)
        return True


class Change(ServiceAct, frozen=True, kw_only=True):
    """A change of a service, asked for at a node: its owner's, unless another is named."""

    def do(self, stage: Stage) -> bool:
        service = stage.services.get(self.service)
        computer = stage.member(self.node or stage.owners.get(self.service, ""))
        return service is not None and computer is not None and self.change(service, computer, stage)

    def change(self, service: ServiceId, computer: Computer, stage: Stage) -> bool:
        """Ask for it."""
        computer.ask(self.request(service))
        return True

    def request(self, service: ServiceId) -> Request:
        """What is asked."""
        raise NotImplementedError


class Modify(Change, frozen=True, kw_only=True):
    """A new version of the service, with another object."""

    def change(self, service: ServiceId, computer: Computer, stage: Stage) -> bool:
        if computer.core.catalogue.service(service) is None:
            return False
        stage.modify(self.service, service, computer)
        return True


class Scale(Change, frozen=True, kw_only=True):
    """Another number of replicas."""

    replicas: ReplicaCount

    def request(self, service: ServiceId) -> Request:
        return SetReplicas(service, self.replicas)


class Activate(Change, frozen=True, kw_only=True):
    """The service shall run."""

    def request(self, service: ServiceId) -> Request:
        return SetActive(service, True)


class Deactivate(Change, frozen=True, kw_only=True):
    """The service shall not run."""

    def request(self, service: ServiceId) -> Request:
        return SetActive(service, False)


class Eliminate(Change, frozen=True, kw_only=True):
    """The service is removed for good."""

    def request(self, service: ServiceId) -> Request:
        return EliminateService(service)


# -- what happens to kept data --------------------------------------------------------------------------------


class Write(Act, frozen=True, kw_only=True):
    """Somebody adds a note just now, wherever a program runs that keeps data."""

    def do(self, stage: Stage) -> bool:
        for clients in stage.clients.values():
            clients.write()
        return bool(stage.clients)


class Keep(Change, frozen=True, kw_only=True):
    """A new version of a service that keeps data, with so many `seats` or such `writes`."""

    seats: SeatCount | None = None
    writes: Writes | None = None

    def change(self, service: ServiceId, computer: Computer, stage: Stage) -> bool:
        found = computer.core.catalogue.service(service)
        if found is None or (keeps := found.specification.keeps) is None:
            return False
        if self.writes == "available":
            stage.clients[self.service].relax()
        keeps = msgspec.structs.replace(
            keeps, seats=self.seats or keeps.seats, writes=self.writes or keeps.writes
        )
        computer.ask(ModifyService(service, msgspec.structs.replace(found.specification, keeps=keeps)))
        return True


class TakeOver(Change, frozen=True, kw_only=True):
    """A person decides that the service goes on from what the computer `to` has."""

    to: NodeName

    def nodes(self) -> tuple[str, ...]:
        return (self.to,) if self.node is None else (self.to, self.node)

    def change(self, service: ServiceId, computer: Computer, stage: Stage) -> bool:
        heir = stage.computer(self.to)
        if heir is not None:
            computer.ask(keeping.TakeOver(service, heir.node))
        return heir is not None


class HoldProgram(Change, frozen=True, kw_only=True):
    """The program is stopped for so many seconds while its computer keeps the pen, as for a restore."""

    seconds: Seconds

    def request(self, service: ServiceId) -> Request:
        return keeping.HoldProgram(service, self.seconds)


class DamageSeat(MemberAct, frozen=True, kw_only=True):
    """The computer finds that the data which it keeps are damaged."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        for service in computer.seats.disk:
            computer.seats.of(service).damage()
        return bool(computer.seats.disk)


class LoseSegments(WireAct, frozen=True, kw_only=True):
    """No data of other seats reach the computer, and no word that they kept any; all else does."""

    node: NodeName

    def nodes(self) -> tuple[str, ...]:
        return (self.node,)

    def rule(self, stage: Stage) -> Rule:
        return network.Losing((Segment,), targets=(self.node,))


class HangFreezes(Fault, frozen=True, kw_only=True):
    """No cut of a frozen program comes to its end on this computer."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        computer.seats.freezes_hang = True
        stage.after(self.lasts_s, setattr, computer.seats, "freezes_hang", False)
        return True


Moment = Literal["vote", "fence", "fetch", "hold", "follow", "feed", "aside", "launch"]
Blow = Literal["power-off", "kill", "suspend", "cut", "mute", "deaf", "full-disk"]
MOMENTS: dict[type[Effect], Moment] = {
    FenceSeat: "fence",
    FetchState: "fetch",
    HoldPen: "hold",
    FollowPen: "follow",
    FeedSeats: "feed",
    PutAside: "aside",
    LaunchReplica: "launch",
}
PEN_CELLS = "pen/"


class Ambush(Act, frozen=True, kw_only=True):
    """Lies in wait for a `moment` in the passing of a pen, and lets `number` of them go by. `after_s` later the `blow` falls on
    the computer where it came, for `lasts_s`. A `vote` is any write of what a seat has promised, or of its list of seats.
    """

    moment: Moment
    blow: Blow
    number: EffectNumber = 0
    after_s: Seconds = 0.0
    lasts_s: Seconds | None = None

    def do(self, stage: Stage) -> bool:
        stage.group.observers.append(Lurking(self, stage))
        return True


def blow(kind: Blow, node: str, at_s: float, lasts_s: float | None) -> AnyAct:
    """The act by which that blow falls on one computer."""
    blows: dict[Blow, AnyAct] = {
        "power-off": PowerOff(at_s=at_s, node=node, lasts_s=lasts_s),
        "kill": Kill(at_s=at_s, node=node, lasts_s=lasts_s),
        "suspend": Suspend(at_s=at_s, node=node, lasts_s=lasts_s),
        "cut": CutInTwo(at_s=at_s, side=(node,), lasts_s=lasts_s),
        "mute": OneWay(at_s=at_s, sources=(node,), lasts_s=lasts_s),
        "deaf": Deaf(at_s=at_s, node=node, lasts_s=lasts_s),
        "full-disk": FullDisk(at_s=at_s, node=node, lasts_s=lasts_s),
    }
    return blows[kind]


class Lurking(Observer):
    """An `Ambush` that waits."""

    def __init__(self, ambush: Ambush, stage: Stage) -> None:
        self._ambush = ambush
        self._stage = stage
        self._left = ambush.number

    def performed(self, computer: Computer, effect: Effect) -> None:
        ambush, stage, moment = self._ambush, self._stage, MOMENTS.get(type(effect))
        if type(effect) is Persist and any(
            isinstance(write, StoreCell) and write.name.startswith(PEN_CELLS) for write in effect.writes
        ):
            moment = "vote"
        if moment != ambush.moment:
            return
        if self._left == 0:
            stage.after(0.0, stage.group.observers.remove, self)
            stage.after(ambush.after_s, stage.perform, blow(ambush.blow, computer.name, 0.0, ambush.lasts_s))
        self._left -= 1


# -- what members do with their computers, and with each other ------------------------------------------------


class Contribute(Fault, frozen=True, kw_only=True):
    """The owner decides anew what the computer gives, for `lasts_s` or until peace."""

    gives: Gives

    def upon(self, computer: Computer, stage: Stage) -> bool:
        computer.contribute(self.gives.applied_to(stage.gave(computer)))
        stage.after(self.lasts_s, stage.give_again, computer)
        return True


class Leave(MemberAct, frozen=True, kw_only=True):
    """The computer leaves as `colla group leave` lets it: it drains for `drain_s`, says goodbye, and its files are deleted."""

    drain_s: Annotated[float, Meta(ge=0.0, le=3600.0)] = 5.0

    def upon(self, computer: Computer, stage: Stage) -> bool:
        stage.leave(computer, self.drain_s)
        return True


class Join(Act, frozen=True, kw_only=True):
    """A new member gets a ticket from `via` and starts `node`, which is a new computer.

    With `own`, it is one more computer of the member who owns `via`.
    """

    node: NodeName
    via: NodeName
    own: bool = False
    gives: Gives = Gives()

    def nodes(self) -> tuple[str, ...]:
        return (self.node, self.via)

    def do(self, stage: Stage) -> bool:
        inviter = stage.member(self.via)
        if inviter is None or stage.computer(self.node) is not None:
            return False
        asked = inviter.ask(InvitePerson(self.own))
        stage.when_answered(asked, stage.let_join, self.node, inviter, self.own, self.gives)
        return True


class Say(MemberAct, frozen=True, kw_only=True):
    """The computer's owner sends a message to the owners of others, or to everybody (`to` empty)."""

    to: tuple[NodeName, ...] = ()
    text: Annotated[str, Meta(min_length=1, max_length=200)] = "hello"

    def nodes(self) -> tuple[str, ...]:
        return (self.node, *self.to)

    def upon(self, computer: Computer, stage: Stage) -> bool:
        readers = [found for name in self.to if (found := stage.computer(name)) is not None]
        if len(readers) < len(self.to):
            return False
        computer.ask(SendMessage(tuple(stage.group.owner(one).id for one in readers), self.text))
        return True


class Publish(MemberAct, frozen=True, kw_only=True):
    """A program on the computer publishes an event."""

    topic: Annotated[str, Meta(pattern=r"^[a-z]{1,20}$")] = "news"

    def upon(self, computer: Computer, stage: Stage) -> bool:
        computer.ask(PublishEvent(self.topic, b'{"at":%d}' % round(self.at_s)))
        return True


class NameAnObject(MemberAct, frozen=True, kw_only=True):
    """The owner puts a file of the group's: an object and a path to it."""

    path: Annotated[str, Meta(pattern=r"^[a-z0-9/]{1,60}$")]
    size_bytes: Annotated[int, Meta(ge=1, le=1 << 30)] = 5000

    def upon(self, computer: Computer, stage: Stage) -> bool:
        object_id, size = ObjectId(digest(f"{self.path} at {self.at_s}".encode())), self.size_bytes
        computer.put_object(object_id, size)
        computer.ask(NameObject(Named(self.path, object_id, size, size, 1, False), replace=True))
        return True


class Administer(NodeAct, frozen=True, kw_only=True):
    """Something that `by` decides about a computer or its owner."""

    by: NodeName

    def nodes(self) -> tuple[str, ...]:
        return (self.node, self.by)

    def upon(self, computer: Computer, stage: Stage) -> bool:
        by = stage.member(self.by)
        if by is None:
            return False
        by.ask(self.request(computer, stage))
        stage.out_of_the_group |= isinstance(self, Retire | Remove)
        return True

    def request(self, computer: Computer, stage: Stage) -> Request:
        """What is asked."""
        raise NotImplementedError


class Rename(Administer, frozen=True, kw_only=True):
    """The computer is called otherwise."""

    name: Annotated[str, Meta(pattern=r"^[a-z][a-z0-9-]{0,30}$")]

    def request(self, computer: Computer, stage: Stage) -> Request:
        return RenameComputer(computer.node, self.name)


class Appoint(Administer, frozen=True, kw_only=True):
    """The computer's owner has another role from now on."""

    role: Role

    def upon(self, computer: Computer, stage: Stage) -> bool:
        asked = super().upon(computer, stage)
        if asked and self.role is Role.GUEST:
            stage.made_guests[stage.group.owner(computer).id] = None
        return asked

    def request(self, computer: Computer, stage: Stage) -> Request:
        return GiveRole(stage.group.owner(computer).id, self.role)


class Retire(Administer, frozen=True, kw_only=True):
    """The computer is taken out of the group, its owner stays."""

    def request(self, computer: Computer, stage: Stage) -> Request:
        return RetireComputer(computer.node)


class Remove(Administer, frozen=True, kw_only=True):
    """The computer's owner is removed from the group, with all computers."""

    def request(self, computer: Computer, stage: Stage) -> Request:
        return RemoveMember(stage.group.owner(computer).id)


AnyAct = (
    PowerOff
    | Kill
    | CrashAtEffect
    | Stop
    | Start
    | Suspend
    | Stall
    | Slow
    | Wipe
    | OldDisk
    | FullDisk
    | SlowDisk
    | LyingDisk
    | DamageObjects
    | Drift
    | Jump
    | Move
    | CutInTwo
    | Bridge
    | OneWay
    | Deaf
    | Disturb
    | BadLine
    | BreakLinks
    | CrashReplicas
    | HangReplicas
    | BadEnvironment
    | DetachEnvironments
    | Create
    | Modify
    | Scale
    | Activate
    | Deactivate
    | Eliminate
    | Write
    | Keep
    | TakeOver
    | HoldProgram
    | DamageSeat
    | LoseSegments
    | HangFreezes
    | Ambush
    | Contribute
    | Leave
    | Join
    | Say
    | Publish
    | NameAnObject
    | Rename
    | Appoint
    | Retire
    | Remove
)
