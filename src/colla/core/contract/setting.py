"""What every room of a node is given: who the node is, its randomness and outbox, and what it may read of the others."""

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
    """What this node gives now, and which environments are attached. Written by the node only."""

    def __init__(
        self, contribution: Contribution, environments: tuple[str, ...], disk_full: bool = False
    ) -> None:
        self.disk_full = disk_full
        self.leaving = False
        """It is about to stop or sleep, and hands over data before."""
        self.steady = True
        """Whether this computer is nearly always on (`presence/last_seen.py`)."""
        self.given = contribution
        """What the owner decided, whatever the group lets such a member's computers carry."""
        self.role: Role | None = None
        """The owner's in the group; None for who does not belong to it (yet)."""
        self._attached = environments
        self.isolation: tuple[tuple[str, str], ...] = ()
        """How the attached environments isolate what they run, by kind."""
        self.unbounded: tuple[str, ...] = ()

    @property
    def contribution(self) -> Contribution:
        """What the owner decided, as far as his role goes."""
        return self.given if self.role is None else self.role.lets_give(self.given)

    @property
    def announced(self) -> Contribution:
        """What the group may count on: with a full disk, no agent that has to write down ballots."""
        gives = self.contribution
        if self.leaving:
            # Its successors are placed by a master that stays.
            agents = tuple(agent for agent in gives.agents if agent is not AgentKind.DISPATCHER)
            gives = replace(gives, agents=agents, draining=True)
        if not self.disk_full:
            return gives
        writing = (AgentKind.DISPATCHER, AgentKind.EXECUTOR)
        return replace(gives, agents=tuple(agent for agent in gives.agents if agent not in writing))

    @property
    def environments(self) -> tuple[str, ...]:
        """Attached, and given by the owner."""
        return tuple(kind for kind in self._attached if kind in self.contribution.environments)

    def attach(
        self,
        environments: tuple[str, ...],
        isolation: tuple[tuple[str, str], ...],
        unbounded: tuple[str, ...] = (),
    ) -> None:
        self._attached = environments
        self.isolation = isolation
        self.unbounded = unbounded


class Partners(Protocol):
    """Who wants heartbeats with whom; presence keeps a heartbeat pair with every partner (one per pair)."""

    def set_partners(self, purpose: str, nodes: Sequence[NodeId], now: Instant) -> None:
        """Replace the partners wanted for `purpose` (such as "master" or "executor")."""


@dataclass(frozen=True, slots=True)
class Setting:
    """Everything but the outbox, the randomness and the partners is read-only."""

    identity: Identity
    config: Config
    rng: Random
    outbox: Outbox
    durable: Durable
    """As found at the start, for restoring."""
    membership: MembershipView
    presence: PresenceView
    records: RecordsView
    catalogue: CatalogueView
    own: Own
    partners: Partners

    @property
    def me(self) -> NodeId:
        return self.identity.node

    def others(self) -> list[NodeId]:
        """The present nodes but this one, sorted by id."""
        return [node for node in self.presence.present() if node != self.me]

    def dispatchers(self) -> tuple[NodeId, ...]:
        """The present nodes that carry a task dispatcher, sorted by id."""
        return self.presence.carrying(AgentKind.DISPATCHER)

    def executors(self) -> tuple[NodeId, ...]:
        """The present nodes that carry an executor, sorted by id."""
        return self.presence.carrying(AgentKind.EXECUTOR)

    def entrusted(self, service: ServiceId, node: NodeId) -> bool:
        """Whether the service's owner lets this computer master it, run it, get its keys, and say where it is.

        Of a service that is not known here (yet) nothing is known against anybody: what was heard is judged again then.
        """
        known = self.catalogue.service(service)
        return known is None or known.entrusted_to(node, self.membership.owner_of(node))

    def may_master(self, service: ServiceId, node: NodeId) -> bool:
        """Whether what the node says of itself as the service's master can count, here or not."""
        role = self.membership.role_of(node)
        lets_master = role is not None and role.lets_carry(AgentKind.DISPATCHER)
        return lets_master and self.entrusted(service, node)

    def dispatchers_for(self, service: ServiceId) -> tuple[NodeId, ...]:
        """The present nodes that may master the service, sorted by id."""
        return self._entrusted_of(self.dispatchers(), service)

    def executors_for(self, service: ServiceId) -> tuple[NodeId, ...]:
        """The present nodes that may run the service, as far as its owner goes, sorted by id."""
        return self._entrusted_of(self.executors(), service)

    def _entrusted_of(self, nodes: tuple[NodeId, ...], service: ServiceId) -> tuple[NodeId, ...]:
        known = self.catalogue.service(service)
        if known is None or known.specification.runs_on.anybody:
            return nodes
        return tuple(node for node in nodes if known.entrusted_to(node, self.membership.owner_of(node)))

    def may_run(self, node: NodeId, service: ServiceId | None = None, *, stranded: bool = False) -> bool:
        """Whether the node is here, and may run replicas (of that service): else what ran there is as good as gone.

        Nodes whose disks are full do not count; with `stranded`, only they do.
        """
        if self.disk_full(node) != stranded:
            return False
        role = self.membership.role_of(node)
        lets_run = role is None or role.lets_carry(AgentKind.EXECUTOR)
        entrusted = service is None or self.entrusted(service, node)
        return lets_run and entrusted and self.presence.is_present(node)

    def disk_full(self, node: NodeId) -> bool:
        """Whether the node says that its disk is."""
        entry = self.presence.entry(node)
        return entry is not None and entry.announcement.disk_full

    def repositories_for(self, object_id: ObjectId) -> list[NodeId]:
        """The present repository agents, nearest to the object first, distinct members first."""
        present = self.presence.carrying(AgentKind.REPOSITORY)
        return nearest_spread(object_id, present, self.membership.owner_of)

    def sharer(self, member: MemberId) -> MemberId | None:
        """Whose share of this computer the member takes from; None for its owner, whom no share bounds."""
        owner = self.membership.owner_of(self.me)
        return None if member == owner else self.membership.counts_to(member, owner)

    def start_of(self, node: NodeId) -> int:
        """The node's start number, as it announced itself last; 0 for unknown."""
        entry = self.presence.entry(node)
        return entry.announcement.start if entry is not None else 0

    def hears_me(self, node: NodeId, now: Instant) -> bool:
        """Whether the node proved lately that it hears this one: else what it says of mastership does not count."""
        return self.presence.echo_age_s(node, now.boot_s) <= self.config.presence.echo_s

    def member(self) -> MemberId:
        """Whose node this is. Raises `CollaError("not_a_member")`."""
        owner = self.membership.owner_of(self.me)
        if owner is None:
            raise CollaError("not_a_member", "This computer does not belong to the group.", "Join it first.")
        return owner

    def name(self, node: NodeId) -> str:
        """How people call the node."""
        info = self.membership.node(node)
        return info.name if info is not None else short(node)
