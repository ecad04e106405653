"""The context passed to every subsystem: identity, randomness, the outbox, and views of other subsystems."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from typing import Protocol

from msgspec.structs import replace

from colla.core.contract.bounds import Config
from colla.core.contract.effects import Durable
from colla.core.contract.outbox import Outbox
from colla.core.contract.roles import Role
from colla.core.contract.time import Instant
from colla.core.contract.views import CatalogueView, Identity, MembershipView, PresenceView, RecordsView
from colla.model.contribution import AgentKind, Contribution
from colla.model.errors import CollaError
from colla.model.ids import MemberId, NodeId, ObjectId, ServiceId, short
from colla.model.rendezvous import nearest_spread


class Own:
    """This node's current contribution, role and attached environments.

    Only the core's top level writes it.
    """

    def __init__(
        self, contribution: Contribution, environments: tuple[str, ...], disk_full: bool = False
    ) -> None:
        self.disk_full = disk_full
        self.leaving = False
        """Whether the node is about to stop or sleep and is handing over its volumes."""
        self.steady = True
        """Whether this node is online nearly all the time (see `presence/last_seen.py`)."""
        self.given = contribution
        """The contribution as the owner configured it, before the owner's role restricts it."""
        self.role: Role | None = None
        """The owner's role in the group, or None if this node is not a member's node (yet)."""
        self._attached = environments
        self.isolation: tuple[tuple[str, str], ...] = ()
        """The isolation level of each attached environment, as (kind, level) pairs."""
        self.unbounded: tuple[str, ...] = ()

    @property
    def contribution(self) -> Contribution:
        """The configured contribution, restricted to what the owner's role allows."""
        return self.given if self.role is None else self.role.lets_give(self.given)

    @property
    def announced(self) -> Contribution:
        """The contribution that this node advertises to the group.

        A leaving node is draining and has no dispatcher. A node with a full disk has neither dispatcher nor
        executor, because both must persist ballots.
        """
        gives = self.contribution
        if self.leaving:
            # A master that stays online should place the replacements for this node's replicas.
            agents = tuple(agent for agent in gives.agents if agent is not AgentKind.DISPATCHER)
            gives = replace(gives, agents=agents, draining=True)
        if not self.disk_full:
            return gives
        writing = (AgentKind.DISPATCHER, AgentKind.EXECUTOR)
        return replace(gives, agents=tuple(agent for agent in gives.agents if agent not in writing))

    @property
    def environments(self) -> tuple[str, ...]:
        """The kinds of environment that are both attached and contributed by the owner."""
        return tuple(kind for kind in self._attached if kind in self.contribution.environments)

    def attach(
        self,
        environments: tuple[str, ...],
        isolation: tuple[tuple[str, str], ...],
        unbounded: tuple[str, ...] = (),
    ) -> None:
        """Replace the attached environments, their isolation levels, and the kinds without resource
        limits.
        """
        self._attached = environments
        self.isolation = isolation
        self.unbounded = unbounded


class Partners(Protocol):
    """Lets subsystems request heartbeats with specific nodes. Each pair of nodes shares one heartbeat."""

    def set_partners(self, purpose: str, nodes: Sequence[NodeId], now: Instant) -> None:
        """Replace the nodes with which to exchange heartbeats for `purpose`, such as "master" or
        "executor".
        """


@dataclass(frozen=True, slots=True)
class Setting:
    """The dependencies shared by all subsystems. All but `outbox`, `rng` and `partners` are read-only."""

    identity: Identity
    config: Config
    rng: Random
    outbox: Outbox
    durable: Durable
    """The disk state as loaded at start, from which subsystems restore themselves."""
    membership: MembershipView
    presence: PresenceView
    records: RecordsView
    catalogue: CatalogueView
    own: Own
    partners: Partners

    @property
    def me(self) -> NodeId:
        """This node's id."""
        return self.identity.node

    def others(self) -> list[NodeId]:
        """Return the online nodes other than this one, sorted by id."""
        return [node for node in self.presence.present() if node != self.me]

    def dispatchers(self) -> tuple[NodeId, ...]:
        """Return the online nodes that run a task dispatcher, sorted by id."""
        return self.presence.carrying(AgentKind.DISPATCHER)

    def executors(self) -> tuple[NodeId, ...]:
        """Return the online nodes that run an executor, sorted by id."""
        return self.presence.carrying(AgentKind.EXECUTOR)

    def entrusted(self, service: ServiceId, node: NodeId) -> bool:
        """Return whether the service's owner allows the node to master, run and locate it, and get its keys.

        Returns True if the service is not known here yet; callers check again when it becomes known.
        """
        known = self.catalogue.service(service)
        return known is None or known.entrusted_to(node, self.membership.owner_of(node))

    def may_master(self, service: ServiceId, node: NodeId) -> bool:
        """Return whether the node, online or not, is authorized to act as the service's master."""
        role = self.membership.role_of(node)
        lets_master = role is not None and role.lets_carry(AgentKind.DISPATCHER)
        return lets_master and self.entrusted(service, node)

    def dispatchers_for(self, service: ServiceId) -> tuple[NodeId, ...]:
        """Return the online dispatchers that may master the service, sorted by id."""
        return self._entrusted_of(self.dispatchers(), service)

    def executors_for(self, service: ServiceId) -> tuple[NodeId, ...]:
        """Return the online executors that the service's owner allows to run it, sorted by id."""
        return self._entrusted_of(self.executors(), service)

    def _entrusted_of(self, nodes: tuple[NodeId, ...], service: ServiceId) -> tuple[NodeId, ...]:
        known = self.catalogue.service(service)
        if known is None or known.specification.runs_on.anybody:
            return nodes
        return tuple(node for node in nodes if known.entrusted_to(node, self.membership.owner_of(node)))

    def may_run(self, node: NodeId, service: ServiceId | None = None, *, stranded: bool = False) -> bool:
        """Return whether the node is online and may run replicas (of `service`, if given).

        Replicas on any other node count as lost. Nodes with a full disk are excluded; with `stranded`, only
        those nodes are included.
        """
        if self.disk_full(node) != stranded:
            return False
        role = self.membership.role_of(node)
        lets_run = role is None or role.lets_carry(AgentKind.EXECUTOR)
        entrusted = service is None or self.entrusted(service, node)
        return lets_run and entrusted and self.presence.is_present(node)

    def disk_full(self, node: NodeId) -> bool:
        """Return whether the node has announced that its disk is full."""
        entry = self.presence.entry(node)
        return entry is not None and entry.announcement.disk_full

    def repositories_for(self, object_id: ObjectId) -> list[NodeId]:
        """Return the online repository agents in rendezvous order for the object, distinct members first."""
        present = self.presence.carrying(AgentKind.REPOSITORY)
        return nearest_spread(object_id, present, self.membership.owner_of)

    def sharer(self, member: MemberId) -> MemberId | None:
        """Return the member whose share of this node is charged for the resources that `member` uses.

        Returns None for the node's owner, who has no share limit.
        """
        owner = self.membership.owner_of(self.me)
        return None if member == owner else self.membership.counts_to(member, owner)

    def start_of(self, node: NodeId) -> int:
        """Return the node's start number from its latest announcement, or 0 if it is unknown."""
        entry = self.presence.entry(node)
        return entry.announcement.start if entry is not None else 0

    def hears_me(self, node: NodeId, now: Instant) -> bool:
        """Return whether the node recently proved that it receives this node's messages.

        Without that proof, the node's mastership claims and orders are ignored.
        """
        return self.presence.echo_age_s(node, now.boot_s) <= self.config.presence.echo_s

    def member(self) -> MemberId:
        """Return the member who owns this node.

        Raises:
            CollaError: `not_a_member` if this node has not joined the group.
        """
        owner = self.membership.owner_of(self.me)
        if owner is None:
            raise CollaError("not_a_member", "This computer does not belong to the group.", "Join it first.")
        return owner

    def name(self, node: NodeId) -> str:
        """Return the node's name, or a prefix of its id if the node is unknown."""
        info = self.membership.node(node)
        return info.name if info is not None else short(node)
