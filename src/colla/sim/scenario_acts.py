"""The actions of a scenario: faults and user operations, each scheduled at a virtual time.

An action is an immutable value, so a scenario can be written to a file, read back, and shrunk one action at a
time.

Invariants:
- An action that cannot be performed, for example because its host is off, does nothing and returns False.
- An action's randomness derives only from the simulation's seed and the action's own fields.
- An action never advances virtual time.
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
"""How often a pending request is checked for a response, in virtual seconds."""

Seconds = Annotated[float, Meta(ge=0.0, le=86_400.0)]
Share = Annotated[float, Meta(ge=0.0, le=1.0)]
NodeName = Annotated[str, Meta(pattern=r"^[a-z][a-z0-9]{0,15}$")]
"""A host name: `n0`, `n1`, ... for the initial hosts, and any other name for a host that joins later."""
PARTS = ("writer", "second", "third")
"""Aliases that actions can use as host names.

`writer` is the latest primary of the first stateful service, and the others follow from newest to oldest
data.
"""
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
    """Return an action class's tag in scenario files: `PowerOff` becomes `power-off`."""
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
    """The base class of scenario actions.

    `at_s` is when it happens, in virtual seconds after the group formed.
    """

    at_s: Seconds

    def do(self, stage: Stage) -> bool:
        """Perform the action, and return False if it did not apply, for example because its host is off."""
        raise NotImplementedError

    def nodes(self) -> tuple[str, ...]:
        """Return the names of the hosts that the action refers to."""
        return ()

    def services(self) -> tuple[str, ...]:
        """Return the names of the services that the action refers to."""
        return ()

    @property
    def kind(self) -> str:
        """The action's tag in scenario files and result tables, such as `power-off`."""
        return str(self.__struct_config__.tag)


class NodeAct(Act, frozen=True, kw_only=True):
    """An action that targets the host named `node`."""

    node: NodeName

    def nodes(self) -> tuple[str, ...]:
        return (self.node,)

    def do(self, stage: Stage) -> bool:
        computer = stage.computer(self.node)
        return computer is not None and self.upon(computer, stage)

    def upon(self, computer: Computer, stage: Stage) -> bool:
        """Perform the action on `host`, and return False if it did not apply."""
        raise NotImplementedError


class Fault(NodeAct, frozen=True, kw_only=True):
    """A fault on one host that ends after `lasts_s` seconds, or when the scenario ends all faults."""

    lasts_s: Seconds | None = None


class MemberAct(NodeAct, frozen=True, kw_only=True):
    """An operation by a host's owner. It applies only while the node is up and has joined the group."""

    def do(self, stage: Stage) -> bool:
        computer = stage.member(self.node)
        return computer is not None and self.upon(computer, stage)


class Gives(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Changes to a node's contribution settings. A field that is None leaves its setting unchanged."""

    agents: tuple[AgentKind, ...] | None = None
    environments: tuple[str, ...] | None = None
    replicas_max: ReplicaCount | None = None
    cpus: Annotated[float, Meta(ge=0.0, le=65_536.0)] | None = None
    disk_bytes: Annotated[int, Meta(ge=0)] | None = None
    own_only: bool | None = None
    draining: bool | None = None
    paused: bool | None = None

    def applied_to(self, contribution: Contribution) -> Contribution:
        """Return `contribution` with every field replaced that is set here."""
        said = {name: value for name, value in msgspec.structs.asdict(self).items() if value is not None}
        return msgspec.structs.replace(contribution, **said)


class Stage:
    """The state that scenario actions work on: the group, hosts and services by name, and the active faults.

    `end_all_faults` undoes everything that actions did to the network, hosts, disks, environments and
    contributions. It cannot undo wiped disks, clock changes, departures or changes to services.
    """

    def __init__(self, group: SimGroup) -> None:
        self.group = group
        self.services: dict[str, ServiceId] = {}
        self.owners: dict[str, str] = {}
        """The name of the host on which each service was created, by service name."""
        self.clients: dict[str, Clients] = {}
        """The simulated clients of each stateful service, by service name."""
        self.stopping: dict[Computer, int] = {}
        """The hosts that were asked to stop, each with its start count at that time."""
        self.write_every_s = 0.5
        self.creating: dict[str, None] = {}
        self.left: dict[str, None] = {}
        """The names of the hosts that left the group permanently."""
        self.invited_by: dict[str, str] = {}
        """The name of the inviting host, for each host that joined during the scenario."""
        self.tickets: dict[str, TicketText] = {}
        """The join token of each host that joined during the scenario."""
        self.made_guests: dict[MemberId, None] = {}
        """The members for whom the guest role was requested."""
        self.out_of_the_group = False
        """Whether any action requested the removal of a node or a member."""
        self.acts: dict[str, int] = {}
        """The number of actions of each kind that had an effect."""
        self.log: list[str] = []
        self.over = False
        """Whether `end_all_faults` has been called."""
        self._gave: dict[str, Contribution] = {}
        self._lines: dict[str, Line] = {}
        self._rules: list[Rule] = []
        self._versions = 0

    # -- actions --------------------------------------------------------------------------------------------

    def perform(self, act: Act) -> None:
        """Perform an action now, count it if it had an effect, and log it."""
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
        """Return the action with each of the `ROLE_ALIASES` replaced by the host that has the role now."""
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
        """Schedule `call(*arguments)` after `seconds`, unless all faults have been ended by then.

        With None, nothing is scheduled, which leaves the fault to `end_all_faults`.
        """
        if seconds is not None:
            self.group.world.after(seconds, self._unless_over, call, arguments)

    def _unless_over(self, call: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        if not self.over:
            call(*arguments)

    # -- hosts ----------------------------------------------------------------------------------------------

    def computer(self, name: str) -> Computer | None:
        """Return the host with this name, or None if it does not exist or has left the group."""
        if name in self.left:
            return None
        return next((one for one in self.group.computers if one.name == name), None)

    def member(self, name: str) -> Computer | None:
        """Return the host with this name if its node is up and has joined the group, and otherwise None."""
        computer = self.computer(name)
        return computer if computer is not None and computer.up and self.group.joined(computer) else None

    def others(self, names: Sequence[str]) -> tuple[str, ...]:
        """Return the names of all hosts that are not in `names`."""
        return tuple(one.name for one in self.group.computers if one.name not in names)

    def start(self, computer: Computer) -> bool:
        """Start the host's node and return True, or return False if the host has left the group."""
        if computer.name in self.left:
            return False
        computer.start()
        return True

    def restart_stopped(self) -> bool:
        """Restart the hosts whose graceful shutdown finished after the faults ended.

        Returns:
            Whether no host is still shutting down or paused.
        """
        going = all(one.up or not one.runs for one in self.group.computers)
        return going and all(
            not self.start(one) or one.starts > start for one, start in self.stopping.items()
        )

    def introduce(self, computer: Computer) -> None:
        """Put the addresses of all other hosts into the host's settings, as a long-time member would have
        them.
        """
        others = [one for one in self.group.computers if one is not computer and one.name not in self.left]
        computer.settings.peers = tuple((one.node, (one.address,)) for one in others)

    def set_line(self, computer: Computer, line: Line) -> None:
        """Change the delay, loss and bandwidth of the host's connection."""
        computer.line = line
        self.group.network.changed()

    def restore_line(self, computer: Computer) -> None:
        self.set_line(computer, self._lines.get(computer.name, computer.line))

    def mend_environment(self, computer: Computer) -> None:
        """Make future replicas on the host well-behaved, and crash flapping ones, which would never stop
        flapping.
        """
        environment = computer.environment
        if environment.behaviour.flap_s is not None:
            for service in self.group.services:
                environment.crash(service)
        environment.behaviour = WELL_BEHAVED

    def gave(self, computer: Computer) -> Contribution:
        """Return the host's contribution as it was before any action changed it."""
        return self._gave.get(computer.name, computer.settings.contribution)

    def give_again(self, computer: Computer) -> None:
        """Restore the host's initial contribution, unless the host has left the group."""
        if computer.name not in self.left and computer.settings.contribution != self.gave(computer):
            computer.contribute(self.gave(computer))

    def note(self, computer: Computer) -> None:
        """Save the host's contribution and network profile, so that they can be restored after faults."""
        self._gave[computer.name] = computer.settings.contribution
        self._lines[computer.name] = computer.line

    # -- network --------------------------------------------------------------------------------------------

    def impose(self, rule: Rule, lasts_s: float | None) -> None:
        """Activate a network rule for `lasts_s` seconds, or until all faults end if that is None."""
        self._rules.append(self.group.network.add(rule))
        self.after(lasts_s, self._lift, rule)

    def _lift(self, rule: Rule) -> None:
        if rule in self._rules:
            self._rules.remove(rule)
            self.group.network.remove(rule)

    # -- services -------------------------------------------------------------------------------------------

    def with_replicas(self, name: str, node: str | None) -> list[tuple[Computer, ServiceId]]:
        """Return the host and service ID wherever the named service runs, or only on the host `node` if
        given.
        """
        service = self.services.get(name)
        if service is None:
            return []
        return [
            (one, service)
            for one in self.group.computers
            if node in (None, one.name) and one.environment.of(service)
        ]

    def created(self, name: str, service: ServiceId, computer: Computer, keeps: Keeps | None = None) -> None:
        """Record that a service was created on `host`, and start simulated clients if it has a volume."""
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
        """Begin to store and replicate a service's object and then create the service, without waiting."""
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
        """Store a new object and request a new version of the service that uses it, without waiting."""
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
        """Call `call(pending, *arguments)` once the request has a response."""
        if asked.answered:
            call(asked, *arguments)
        else:
            self.group.world.after(POLL_S, self.when_answered, asked, call, *arguments)

    # -- members --------------------------------------------------------------------------------------------

    def let_join(self, asked: Asked, name: str, inviter: Computer, own: bool, gives: Gives) -> None:
        """Create and start the host `name` with the join token that `pending` returned, if it
        returned one.
        """
        if not isinstance(asked.result, TicketIssued) or self.computer(name) is not None:
            return
        person = self.group.owner(inviter) if own else None
        contribution = gives.applied_to(self.gave(inviter))
        joiner = self.group.prepare_join(asked.result.text, contribution, person=person, name=name)
        self.invited_by[name], self.tickets[name] = inviter.name, read_ticket(asked.result.text)
        self.note(joiner)
        joiner.start()

    def is_void(self, name: str, members: Sequence[Computer]) -> bool:
        """Return whether the join token of the host `name` can no longer be redeemed.

        That is the case if its inviter left, became a guest and may not invite new members, or lost the disk
        with the only record of the token.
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
        """Drain the host for `drain_s` seconds, and then leave the group, stop the node and wipe the disk."""
        computer.contribute(msgspec.structs.replace(computer.settings.contribution, draining=True))
        self.after(drain_s, self._depart, computer)

    def _depart(self, computer: Computer) -> None:
        self.left[computer.name] = None
        self.when_answered(computer.ask(Depart()), self._stop_for_good, computer)

    def _stop_for_good(self, asked: Asked, computer: Computer) -> None:
        computer.stop()
        # The data directory is deleted only after the graceful shutdown has finished.
        self.group.world.after(computer.config.goodbye_s + POLL_S, computer.wipe)

    # -- recovery -------------------------------------------------------------------------------------------

    def peace(self) -> None:
        """End every fault, and start every remaining host with its initial contribution."""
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


# -- host faults
# ----------------------------------------------------------------------------------------------


class PowerOff(Fault, frozen=True, kw_only=True):
    """An action that cuts a host's power and restarts it after `lasts_s` seconds."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if not computer.powered:
            return False
        computer.power_off()
        stage.after(self.lasts_s, stage.start, computer)
        return True


class Kill(Fault, frozen=True, kw_only=True):
    """An action that kills the node process and restarts it after `lasts_s` seconds.

    Replicas keep running.
    """

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if not computer.runs:
            return False
        computer.kill()
        stage.after(self.lasts_s, stage.start, computer)
        return True


class CrashAtEffect(Fault, frozen=True, kw_only=True):
    """An action that crashes a node just before an effect of the kind `effect`, after letting `number` pass.

    With `power`, the host loses power. Otherwise only the node process is killed.
    """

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
    """An action that shuts a node down gracefully and restarts it after `lasts_s` seconds."""

    keep_replicas: bool = False

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if not computer.up:
            return False
        stage.stopping[computer] = computer.starts
        computer.stop(keep_replicas=self.keep_replicas)
        stage.after(self.lasts_s, stage.start, computer)
        return True


class Start(NodeAct, frozen=True, kw_only=True):
    """An action that starts a node, powering on or resuming its host if necessary."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        return not computer.up and stage.start(computer)


class Suspend(Fault, frozen=True, kw_only=True):
    """An action that suspends a host, like closing a laptop, and resumes it after `lasts_s` seconds."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if not computer.awake:
            return False
        computer.suspend()
        stage.after(self.lasts_s, computer.resume)
        return True


class Stall(NodeAct, frozen=True, kw_only=True):
    """An action that pauses the node process once, for `seconds`."""

    seconds: Seconds

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if not computer.up:
            return False
        computer.stall(self.seconds)
        return True


class Slow(Fault, frozen=True, kw_only=True):
    """An action that repeatedly pauses the node process for `stall_s` seconds, with `between_s` between
    pauses.
    """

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
    """An action that replaces a host's disk with an empty one. The node key and peer addresses are kept."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        stage.introduce(computer)
        computer.wipe()
        stage.after(self.lasts_s, stage.start, computer)
        return True


class OldDisk(NodeAct, frozen=True, kw_only=True):
    """An action that backs up a host's disk now and restarts from the backup after `restore_after_s` seconds.

    The node's logs fork as a result. Volumes are then allowed to diverge, unless `detected` says that the
    scenario keeps a node online that can detect the rollback.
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
    """An action that fills a host's disk for `lasts_s` seconds."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        computer.disk.fill()
        stage.after(self.lasts_s, computer.disk.free)
        return True


class SlowDisk(Fault, frozen=True, kw_only=True):
    """An action that slows disk flushes to at least `flush_s` seconds, so that a crash loses more writes."""

    flush_s: Annotated[float, Meta(ge=0.0, le=30.0)] = 0.5

    def upon(self, computer: Computer, stage: Stage) -> bool:
        computer.disk.speed = DiskSpeed(flush_s=self.flush_s, slow_share=0.2, slow_s=2 * self.flush_s)
        stage.after(self.lasts_s, setattr, computer.disk, "speed", USUAL)
        return True


class LyingDisk(Fault, frozen=True, kw_only=True):
    """An action that makes a disk acknowledge flushes early: a power loss drops the last `window_s`
    seconds.
    """

    lies_s: Annotated[float, Meta(ge=0.0, le=3600.0)] = 2.0

    def upon(self, computer: Computer, stage: Stage) -> bool:
        computer.disk.lies_s = self.lies_s
        stage.after(self.lasts_s, setattr, computer.disk, "lies_s", 0.0)
        return True


class DamageObjects(NodeAct, frozen=True, kw_only=True):
    """An action that silently corrupts every object on a host. The corruption is detected on read."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        for object_id in list(computer.objects.sizes):
            computer.objects.damage(object_id)
        return bool(computer.objects.sizes)


class Drift(NodeAct, frozen=True, kw_only=True):
    """An action that sets the error of a host's clock rate to `ppm` parts per million."""

    ppm: Annotated[float, Meta(ge=-100_000.0, le=100_000.0)]

    def upon(self, computer: Computer, stage: Stage) -> bool:
        computer.clock.drift(self.ppm)
        return True


class Jump(NodeAct, frozen=True, kw_only=True):
    """An action that steps a host's wall clock by `seconds`, backward if negative."""

    seconds: Annotated[float, Meta(ge=-1e9, le=1e9)]

    def upon(self, computer: Computer, stage: Stage) -> bool:
        computer.clock.jump(self.seconds)
        return True


class Move(NodeAct, frozen=True, kw_only=True):
    """An action that moves a host to a new address, as a new DHCP lease would."""

    address: Annotated[str, Meta(pattern=r"^[0-9.]+:[0-9]+$")]

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if stage.group.network.at(self.address) is not None:
            return False
        computer.move(self.address)
        return True


# -- network faults
# -------------------------------------------------------------------------------------------


class WireAct(Act, frozen=True, kw_only=True):
    """An action that applies a network rule for `lasts_s` seconds, or until the scenario ends all faults."""

    lasts_s: Seconds | None = None

    def rule(self, stage: Stage) -> Rule:
        """Return the network rule that implements this fault."""
        raise NotImplementedError

    def do(self, stage: Stage) -> bool:
        stage.impose(self.rule(stage), self.lasts_s)
        return True


class CutInTwo(WireAct, frozen=True, kw_only=True):
    """An action that partitions the hosts in `side` from all other hosts."""

    side: tuple[NodeName, ...]

    def nodes(self) -> tuple[str, ...]:
        return self.side

    def rule(self, stage: Stage) -> Rule:
        return Partition(self.side, stage.others(self.side))


class Bridge(WireAct, frozen=True, kw_only=True):
    """An action that partitions the hosts in `one` from those in `other`. The remaining hosts reach both."""

    one: tuple[NodeName, ...]
    other: tuple[NodeName, ...]

    def nodes(self) -> tuple[str, ...]:
        return self.one + self.other

    def rule(self, stage: Stage) -> Rule:
        return Partition(self.one, self.other)


class OneWay(WireAct, frozen=True, kw_only=True):
    """An action that blocks packets from `sources` to `targets` (all others if empty), but not the
    reverse.
    """

    sources: tuple[NodeName, ...]
    targets: tuple[NodeName, ...] = ()

    def nodes(self) -> tuple[str, ...]:
        return self.sources + self.targets

    def rule(self, stage: Stage) -> Rule:
        return network.OneWay(self.sources, self.targets or stage.others(self.sources))


class Deaf(WireAct, frozen=True, kw_only=True):
    """An action that blocks all packets to a host, which can still send."""

    node: NodeName

    def nodes(self) -> tuple[str, ...]:
        return (self.node,)

    def rule(self, stage: Stage) -> Rule:
        return network.OneWay(stage.others((self.node,)), (self.node,))


class Disturbance(Rule):
    """A network rule that duplicates and delays random packets.

    Later datagrams can overtake a delayed one. So can later frames, if `in_order` is False.
    """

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
    """An action that duplicates and delays random packets in the whole network.

    `duplicated` and `late` are probabilities, and a late packet is delayed by up to `late_s` seconds, which
    reorders datagrams. If `in_order` is False, frames on links are reordered too, as if the links had
    reconnected.
    """

    repeated: Share = 0.0
    late: Share = 0.0
    late_s: Annotated[float, Meta(ge=0.0, le=60.0)] = 0.5
    in_order: bool = True

    def rule(self, stage: Stage) -> Rule:
        rng = stage.group.world.random(f"act/disturb/{self.at_s}")
        return Disturbance(rng, self.repeated, self.late, self.late_s, in_order=self.in_order)


class BadLine(Fault, frozen=True, kw_only=True):
    """An action that degrades a host's connection. Fields that are None keep their current value."""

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
    """An action that closes all of a node's links at once. The node can reconnect immediately."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if computer.links is None or not computer.up:
            return False
        computer.links.close_all("the link broke")
        return True


# -- environment and replica faults
# ---------------------------------------------------------------------------


class ServiceAct(Act, frozen=True, kw_only=True):
    """An action that targets a service or its replicas, optionally on one host."""

    service: ServiceName
    node: NodeName | None = None

    def nodes(self) -> tuple[str, ...]:
        return () if self.node is None else (self.node,)

    def services(self) -> tuple[str, ...]:
        return (self.service,)


class CrashReplicas(ServiceAct, frozen=True, kw_only=True):
    """An action that makes a service's replicas exit with an error, on all hosts or only on `node`."""

    def do(self, stage: Stage) -> bool:
        found = stage.with_replicas(self.service, self.node)
        for computer, service in found:
            computer.environment.crash(service)
        return bool(found)


class HangReplicas(ServiceAct, frozen=True, kw_only=True):
    """An action that makes a service's replicas stop responding for `lasts_s` seconds, without exiting."""

    lasts_s: Seconds | None = None

    def do(self, stage: Stage) -> bool:
        found = stage.with_replicas(self.service, self.node)
        for computer, service in found:
            computer.environment.hang(service)
            stage.after(self.lasts_s, computer.environment.recover, service)
        return bool(found)


class BadEnvironment(Fault, frozen=True, kw_only=True):
    """An action that makes the replicas started on a host slow or faulty. The fields are those of
    `ReplicaBehavior`.

    `crash_after_s` and `hang_after_s` count from when a replica becomes ready. `flap_s` gives the seconds of
    serving and of hanging, which alternate.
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
    """An action that crashes a host's environment programs for `seconds`. Replicas keep running."""

    seconds: Seconds

    def upon(self, computer: Computer, stage: Stage) -> bool:
        if not computer.environment.attached:
            return False
        computer.detach_environments(self.seconds)
        return True


# -- service operations
# ---------------------------------------------------------------------------------------


class Create(MemberAct, frozen=True, kw_only=True):
    """An action in which a host's owner stores an object and creates a service from it."""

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
    """An action that requests a change to a service on the host `node`, by default the one that
    created it.
    """

    def do(self, stage: Stage) -> bool:
        service = stage.services.get(self.service)
        computer = stage.member(self.node or stage.owners.get(self.service, ""))
        return service is not None and computer is not None and self.change(service, computer, stage)

    def change(self, service: ServiceId, computer: Computer, stage: Stage) -> bool:
        """Submit the change on `host`, and return False if it did not apply."""
        computer.ask(self.request(service))
        return True

    def request(self, service: ServiceId) -> Request:
        """Return the request that makes this change."""
        raise NotImplementedError


class Modify(Change, frozen=True, kw_only=True):
    """An action that deploys a new version of a service with a new object."""

    def change(self, service: ServiceId, computer: Computer, stage: Stage) -> bool:
        if computer.core.catalogue.service(service) is None:
            return False
        stage.modify(self.service, service, computer)
        return True


class Scale(Change, frozen=True, kw_only=True):
    """An action that sets a service's number of replicas."""

    replicas: ReplicaCount

    def request(self, service: ServiceId) -> Request:
        return SetReplicas(service, self.replicas)


class Activate(Change, frozen=True, kw_only=True):
    """An action that activates a service."""

    def request(self, service: ServiceId) -> Request:
        return SetActive(service, True)


class Deactivate(Change, frozen=True, kw_only=True):
    """An action that deactivates a service."""

    def request(self, service: ServiceId) -> Request:
        return SetActive(service, False)


class Eliminate(Change, frozen=True, kw_only=True):
    """An action that removes a service permanently."""

    def request(self, service: ServiceId) -> Request:
        return EliminateService(service)


# -- volume operations and faults
# -----------------------------------------------------------------------------


class Write(Act, frozen=True, kw_only=True):
    """An action that sends one write to every host that runs a stateful service."""

    def do(self, stage: Stage) -> bool:
        for clients in stage.clients.values():
            clients.write()
        return bool(stage.clients)


class Keep(Change, frozen=True, kw_only=True):
    """An action that changes a service's number of volume replicas, its consistency mode, or both."""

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
    """An action that forces a failover, so that the service continues from the data on the host `to`."""

    to: NodeName

    def nodes(self) -> tuple[str, ...]:
        return (self.to,) if self.node is None else (self.to, self.node)

    def change(self, service: ServiceId, computer: Computer, stage: Stage) -> bool:
        heir = stage.computer(self.to)
        if heir is not None:
            computer.ask(keeping.TakeOver(service, heir.node))
        return heir is not None


class HoldProgram(Change, frozen=True, kw_only=True):
    """An action that stops a service's program for `seconds` while its host stays primary, as a
    restore does.
    """

    seconds: Seconds

    def request(self, service: ServiceId) -> Request:
        return keeping.HoldProgram(service, self.seconds)


class DamageSeat(MemberAct, frozen=True, kw_only=True):
    """An action that makes a host detect corruption in all of its volume replicas."""

    def upon(self, computer: Computer, stage: Stage) -> bool:
        for service in computer.seats.disk:
            computer.seats.of(service).damage()
        return bool(computer.seats.disk)


class LoseSegments(WireAct, frozen=True, kw_only=True):
    """An action that drops volume replication data and acknowledgments sent to a host.

    Other traffic passes.
    """

    node: NodeName

    def nodes(self) -> tuple[str, ...]:
        return (self.node,)

    def rule(self, stage: Stage) -> Rule:
        return network.Losing((Segment,), targets=(self.node,))


class HangFreezes(Fault, frozen=True, kw_only=True):
    """An action that makes every change capture on a host hang while the program is frozen."""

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
    """An action that injects a fault when some host reaches a given step of a volume failover.

    The first `number` occurrences of `step` are skipped. `after_s` seconds after the next one, `fault` hits
    that host for `lasts_s` seconds. The step `vote` is any write of a voter's promise or configuration.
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
    """Return the action that injects a fault of this kind on the host `node` at `at_s`, for `lasts_s`
    seconds.
    """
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
    """The observer that waits for the step of a `TriggeredFault` and then injects the fault."""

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


# -- membership, contribution and messaging
# -------------------------------------------------------------------


class Contribute(Fault, frozen=True, kw_only=True):
    """An action that changes a host's contribution for `lasts_s` seconds, or until all faults end."""

    gives: Gives

    def upon(self, computer: Computer, stage: Stage) -> bool:
        computer.contribute(self.gives.applied_to(stage.gave(computer)))
        stage.after(self.lasts_s, stage.give_again, computer)
        return True


class Leave(MemberAct, frozen=True, kw_only=True):
    """An action that runs `colla group leave`: drain for `drain_s` seconds, shut down, and delete all
    data.
    """

    drain_s: Annotated[float, Meta(ge=0.0, le=3600.0)] = 5.0

    def upon(self, computer: Computer, stage: Stage) -> bool:
        stage.leave(computer, self.drain_s)
        return True


class Join(Act, frozen=True, kw_only=True):
    """An action that creates an invite on the host `via` and joins a new host called `node` with it.

    The new host belongs to a new member, or with `own` to the owner of `via`.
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
    """An action that sends a message to the owners of the hosts in `to`, or to all members if `to` is
    empty.
    """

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
    """An action in which a program on a host publishes an event."""

    topic: Annotated[str, Meta(pattern=r"^[a-z]{1,20}$")] = "news"

    def upon(self, computer: Computer, stage: Stage) -> bool:
        computer.ask(PublishEvent(self.topic, b'{"at":%d}' % round(self.at_s)))
        return True


class NameAnObject(MemberAct, frozen=True, kw_only=True):
    """An action that stores an object and gives it a path in the group's shared files."""

    path: Annotated[str, Meta(pattern=r"^[a-z0-9/]{1,60}$")]
    size_bytes: Annotated[int, Meta(ge=1, le=1 << 30)] = 5000

    def upon(self, computer: Computer, stage: Stage) -> bool:
        object_id, size = ObjectId(digest(f"{self.path} at {self.at_s}".encode())), self.size_bytes
        computer.put_object(object_id, size)
        computer.ask(NameObject(Named(self.path, object_id, size, size, 1, False), replace=True))
        return True


class Administer(NodeAct, frozen=True, kw_only=True):
    """An administrative request about the host `node` or its owner, made on the host `by`."""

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
        """Return the administrative request about `host`."""
        raise NotImplementedError


class Rename(Administer, frozen=True, kw_only=True):
    """An action that renames a node."""

    name: Annotated[str, Meta(pattern=r"^[a-z][a-z0-9-]{0,30}$")]

    def request(self, computer: Computer, stage: Stage) -> Request:
        return RenameComputer(computer.node, self.name)


class Appoint(Administer, frozen=True, kw_only=True):
    """An action that changes the role of a host's owner."""

    role: Role

    def upon(self, computer: Computer, stage: Stage) -> bool:
        asked = super().upon(computer, stage)
        if asked and self.role is Role.GUEST:
            stage.made_guests[stage.group.owner(computer).id] = None
        return asked

    def request(self, computer: Computer, stage: Stage) -> Request:
        return GiveRole(stage.group.owner(computer).id, self.role)


class Retire(Administer, frozen=True, kw_only=True):
    """An action that removes a node from the group. Its owner remains a member."""

    def request(self, computer: Computer, stage: Stage) -> Request:
        return RetireComputer(computer.node)


class Remove(Administer, frozen=True, kw_only=True):
    """An action that removes a host's owner from the group, with all of that member's nodes."""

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
